"""How many traces the cluster's own Jaeger keeps in memory."""

STORE_BYTES = 220 * 2**20
TRANSACTION_SPANS = 13
SPAN_BYTES = 1500  # estimated from the Go types of a span with seven attributes and a link
TRACES_KEPT = STORE_BYTES // (TRANSACTION_SPANS * SPAN_BYTES)  # a block counts as several (`jaeger_padding.py`)
