"""Metrics of the rpc-node's driver, under the upstream Flashblocks node's names where it has an equivalent."""

import math
from collections.abc import Callable

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from flashblocks.rpc_node.pending_snapshot import PendingSnapshot
from flashblocks.tracing.upstream_metrics import UpstreamMetrics

PREFIX = "reth_flashblocks_"
RPC_COUNTERS = {
    "eth_getTransactionCount": "rpc_get_transaction_count",
    "eth_getTransactionReceipt": "rpc_get_transaction_receipt",
    "eth_getTransactionByHash": "rpc_get_transaction_by_hash",
    "eth_getBalance": "rpc_get_balance",
    "eth_getBlockByNumber": "rpc_get_block_by_number",
    "eth_call": "rpc_call",
    "eth_estimateGas": "rpc_estimate_gas",
    "eth_simulateV1": "rpc_simulate_v1",
    "eth_getLogs": "rpc_get_logs",
    "eth_getBlockTransactionCountByNumber": "rpc_get_block_transaction_count_by_number",
}
COUNTERS = (
    "upstream_messages",
    "upstream_errors",
    "unexpected_block_order",
    "block_processing_error",
    "pending_clear_catchup",
    "pending_clear_reorg",
    *RPC_COUNTERS.values(),
)


class DriverMetrics:
    """Counters and gauges of one driver. `upstream` holds those named exactly as in the upstream node.

    The gauges call the given functions on each scrape. `snapshot` returns the newest pending block.
    """

    def __init__(
        self,
        registry: CollectorRegistry,
        *,
        snapshot: Callable[[], PendingSnapshot | None],
        stream_age_s: Callable[[], float | None],
        reconnects: Callable[[], int],
        pending_is_latest: Callable[[], bool],
        unconfirmed_blocks: Callable[[], int],
    ) -> None:
        self.upstream = UpstreamMetrics(PREFIX)
        self.upstream.declare(counters=COUNTERS, summaries=("flashblocks_in_block",))
        registry.register(self.upstream)
        self.processing_duration = Histogram(
            PREFIX + "block_processing_duration",
            "Seconds to execute a flashblock",
            buckets=(0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0),
            registry=registry,
        )
        self.divergences = Counter(
            "flashblocks_divergence", "Sealed blocks that differ from their streamed flashblocks", registry=registry
        )
        self.lost_preconfirmations = Counter(
            "flashblocks_preconfirmations_lost",
            "Preconfirmed transactions missing from the sealed block",
            registry=registry,
        )
        self.resends = Counter("flashblocks_resends", "Requests to resend missing flashblocks", registry=registry)
        age = Gauge("flashblocks_stream_age_seconds", "Seconds since the last flashblock", registry=registry)
        age.set_function(lambda: math.nan if (age_s := stream_age_s()) is None else age_s)
        index = Gauge(PREFIX + "pending_snapshot_fb_index", "Index of the pending flashblock", registry=registry)
        index.set_function(lambda: pending.index if (pending := snapshot()) else -1)
        height = Gauge(PREFIX + "pending_snapshot_height", "Height of the pending block", registry=registry)
        height.set_function(lambda: pending.number if (pending := snapshot()) else -1)
        reconnect_attempts = Gauge(PREFIX + "reconnect_attempts", "Attempts to reconnect to a proxy", registry=registry)
        reconnect_attempts.set_function(reconnects)
        latest = Gauge(
            "flashblocks_pending_is_latest", "1 if the stream is stale or there is no pending block", registry=registry
        )
        latest.set_function(pending_is_latest)
        unconfirmed = Gauge(
            "flashblocks_unconfirmed_blocks", "Sealed blocks that no execution client has confirmed", registry=registry
        )
        unconfirmed.set_function(unconfirmed_blocks)

    def count_call(self, method: str) -> None:
        """Count an RPC call, if the upstream node has a counter for its method."""
        name = RPC_COUNTERS.get(method)
        if name is not None:
            self.upstream.count(name)
