"""rollup-boost's metrics, which use upstream's names and are all exported from startup."""

from flashblocks.tracing.upstream_metrics import UpstreamMetrics

METRICS_PREFIX = "rollup_boost_"

SERVICE_PREFIX = "flashblocks_service_"
COUNTERS = (
    *(
        SERVICE_PREFIX + name
        for name in (
            "current_payload_id_mismatch",
            "extend_payload_errors",
            "flashblocks_counter",
            "flashblocks_missing_counter",
            "messages_processed",
            "pending_flashblocks_buffered",
            "pending_flashblocks_dropped",
        )
    ),
    "flashblocks_ws_inbound_messages_received",
    "flashblocks_ws_inbound_reconnect_attempts",
)
GAUGES = (
    SERVICE_PREFIX + "flashblocks_gauge",
    SERVICE_PREFIX + "flashblocks_missing_gauge",
    "execution_mode",
    "flashblocks_ws_inbound_connection_status",
)
SPANS = (
    "exchange_capabilities",
    "flashblocks_fork_choice_updated_v3",
    "fork_choice_updated_v3",
    "forward",
    "get_payload_v3",
    "get_payload_v4",
    "get_payload_v5",
    "new_payload_v3",
    "new_payload_v4",
)
SUMMARIES = (
    SERVICE_PREFIX + "flashblocks_missing_histogram",
    "block_building_gas_delta",
    "block_building_tx_count_delta",
    *(f"{span}_duration" for span in SPANS),
)
BLOCK_SOURCES = ("builder", "l2")


def create_metrics() -> UpstreamMetrics:
    """Create rollup-boost's metrics with every name declared."""
    metrics = UpstreamMetrics(METRICS_PREFIX)
    metrics.declare(counters=COUNTERS, gauges=GAUGES, summaries=SUMMARIES)
    for source in BLOCK_SOURCES:
        metrics.count("rpc_blocks_created", 0, source=source)
    return metrics


class MissingFlashblocksMeter:
    """Upstream's missing-flashblocks metrics: how many fewer flashblocks a block has than the largest so far."""

    def __init__(self, metrics: UpstreamMetrics) -> None:
        self._metrics = metrics
        self._max_flashblocks = 0

    def record(self, flashblocks: int) -> None:
        """Record the number of flashblocks in a block that getPayload returned."""
        self._max_flashblocks = max(self._max_flashblocks, flashblocks)
        missing = self._max_flashblocks - flashblocks
        self._metrics.observe(SERVICE_PREFIX + "flashblocks_missing_histogram", missing)
        self._metrics.gauge(SERVICE_PREFIX + "flashblocks_missing_gauge", missing)
        self._metrics.count(SERVICE_PREFIX + "flashblocks_missing_counter", missing)
