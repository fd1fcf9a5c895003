"""How large a block upstream's programs can pass on. Their limits are on JSON bodies, and no flag changes them."""

from collections.abc import Sequence
from itertools import accumulate
from typing import Final

ROLLUP_BOOST_BODY_BYTES_MAX: Final = 10 * 1024 * 1024
"""The limit of rollup-boost 0.7.17 for each request and response of the Engine API, which is jsonrpsee's default."""
OP_NODE_BODY_BYTES_MAX: Final = 5 * 1024 * 1024
"""The limit of op-node for a request, which is go-ethereum's default. Only gossip brings it a larger block."""
FRAMING_BYTES_MAX: Final = 2048
"""All of a call but its transactions: the header's fields take about 1,500 bytes."""
TRANSACTION_FRAMING_BYTES: Final = len('"0x",')


def count_fitting(transactions: Sequence[bytes], body_bytes_max: int) -> int:
    """Return how many of a block's first transactions fit into every call that carries the block."""
    sizes = accumulate(2 * len(raw) + TRANSACTION_FRAMING_BYTES for raw in transactions)
    return sum(FRAMING_BYTES_MAX + size <= body_bytes_max for size in sizes)


def fits(transactions: Sequence[bytes], body_bytes_max: int) -> bool:
    """Return whether a block with these transactions fits into every call that carries it."""
    return count_fitting(transactions, body_bytes_max) == len(transactions)
