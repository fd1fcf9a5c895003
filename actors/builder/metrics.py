"""The builder's metrics, under op-rbuilder's names. All are declared at startup."""

from collections.abc import Mapping

from flashblocks.builder.actions import CancelReason, PublishAction
from flashblocks.builder.flashblock_builder import BuiltFlashblock, ExecutionStats
from flashblocks.tracing.upstream_metrics import UpstreamMetrics

METRICS_PREFIX = "op_rbuilder_"

COUNTERS = (
    "block_built_success",
    "block_synced_success",
    "block_da_size_exceeded_total",
    "block_gas_limit_exceeded_total",
    "block_uncompressed_size_exceeded_total",
    "bundle_requests",
    "bundles_reverted",
    "continuous_candidates_evaluated",
    "continuous_candidates_improved",
    "continuous_trigger_miss_total",
    "continuous_trigger_ready_total",
    "da_footprint_exceeded_total",
    "engine_feedback_lagged",
    "failed_bundles",
    "fanout_no_subscribers",
    "flashblock_publish_suppressed_total",
    "invalid_built_blocks_count",
    "invalid_synced_blocks_count",
    "messages_sent_count",
    "missing_flashblocks_count",
    "p2p_forward_lagged",
    "tx_da_size_exceeded_total",
    "valid_bundles",
    "ws_publish_lagged",
    *(f"payload_job_cancellation_{reason.value}" for reason in CancelReason),
)
SUMMARIES = (
    "block_uncompressed_size",
    "bundle_receive_duration",
    "continuous_build_duration",
    "continuous_fee_improvement",
    "continuous_trigger_fallback_wait_duration",
    "fcu_arrival_delay",
    "flashblock_build_duration",
    "flashblock_byte_size_histogram",
    "flashblock_count",
    "flashblock_num_tx_histogram",
    "flashblock_sync_duration",
    "reverted_tx_gas_used",
    "successful_tx_gas_used",
    "tx_byte_size",
    "tx_simulation_duration",
)
GAUGES = ("payload_reverted_tx_gas_used", "reduced_flashblocks_number", "ws_connections_active")
SUMMARIES_WITH_GAUGE = (
    "backrun_transaction_processing_duration",
    "payload_byte_size",
    "payload_num_backruns_considered",
    "payload_num_backruns_successful",
    "payload_num_tx",
    "payload_num_tx_considered",
    "payload_num_tx_simulated",
    "payload_num_tx_simulated_fail",
    "payload_num_tx_simulated_success",
    "payload_transaction_simulation_duration",
    "sequencer_tx_duration",
    "state_root_calculation_duration",
    "state_transition_merge_duration",
    "total_block_built_duration",
    "transaction_pool_fetch_duration",
)
"""Summaries that also export their last value as a gauge."""
# `engine_feedback_lagged`, `p2p_forward_lagged` and the backrun metrics stay at zero: those features do not exist here.


def builder_metrics(flags: Mapping[str, float]) -> UpstreamMetrics:
    """Create the metrics with every name declared. ``flags`` are exported as ``op_rbuilder_flags_…``."""
    metrics = UpstreamMetrics(METRICS_PREFIX)
    gauges = (*GAUGES, *(f"{name}_gauge" for name in SUMMARIES_WITH_GAUGE))
    metrics.declare(counters=COUNTERS, gauges=gauges, summaries=(*SUMMARIES, *SUMMARIES_WITH_GAUGE))
    for name, value in flags.items():
        metrics.gauge(f"flags_{name}", value)
    return metrics


def observe_with_gauge(metrics: UpstreamMetrics, name: str, value: float) -> None:
    """Observe a value in a summary and set the summary's gauge."""
    metrics.observe(name, value)
    metrics.gauge(f"{name}_gauge", value)


def record_candidate(metrics: UpstreamMetrics, took_s: float, fee_improvement: int | None) -> None:
    """Record a candidate. `fee_improvement` is its gain in wei over the previous one, or None for the first."""
    metrics.observe("continuous_build_duration", took_s)
    metrics.count("continuous_candidates_evaluated")
    if fee_improvement is not None:
        metrics.count("continuous_candidates_improved")
        metrics.observe("continuous_fee_improvement", fee_improvement)


def record_trigger(metrics: UpstreamMetrics, publish: PublishAction) -> None:
    """Record whether a flashblock was ready at its trigger, and how late it was published."""
    metrics.count("continuous_trigger_miss_total" if publish.waited else "continuous_trigger_ready_total")
    if publish.waited:
        metrics.observe("continuous_trigger_fallback_wait_duration", publish.late_s)
    metrics.observe(
        "flashblock_publish_timing_milliseconds", publish.late_s * 1000, flashblock_index=str(publish.index)
    )


def record_flashblock(
    metrics: UpstreamMetrics,
    built: BuiltFlashblock,
    executions: list[ExecutionStats],
    took_s: float,
    execution_s: float,
) -> None:
    """Record a published flashblock: its transaction executions, and its build and execution times in seconds."""
    metrics.observe("flashblock_build_duration", took_s)
    observe_with_gauge(metrics, "payload_transaction_simulation_duration", execution_s)
    for name, amount in built.counts.items():
        if name in SUMMARIES_WITH_GAUGE:
            observe_with_gauge(metrics, name, amount)
        else:
            metrics.count(name, amount)
    reverted = 0
    for one in executions:
        reverted += one.gas_used if one.reverted else 0
        metrics.observe("reverted_tx_gas_used" if one.reverted else "successful_tx_gas_used", one.gas_used)
        metrics.observe("tx_simulation_duration", one.took_s)
        metrics.observe("tx_byte_size", one.size_bytes)
    metrics.gauge("payload_reverted_tx_gas_used", reverted)


def record_block(
    metrics: UpstreamMetrics,
    transactions: tuple[bytes, ...],
    flashblocks: int,
    scheduled: int,
    usual: int,
    took_s: float,
) -> None:
    """Record a block returned by getPayload.

    Args:
        flashblocks: The number of flashblocks published after index 0.
        scheduled: The number of triggers scheduled for this block.
        usual: The number of flashblocks in an on-time block.
    """
    size = sum(len(raw) for raw in transactions)
    metrics.count("block_built_success")
    observe_with_gauge(metrics, "total_block_built_duration", took_s)
    metrics.observe("flashblock_count", flashblocks)
    metrics.gauge("reduced_flashblocks_number", usual - scheduled)
    metrics.count("missing_flashblocks_count", max(0, scheduled - flashblocks))
    observe_with_gauge(metrics, "payload_num_tx", len(transactions))
    observe_with_gauge(metrics, "payload_byte_size", size)
    metrics.observe("block_uncompressed_size", size)
