"""The conductor's Prometheus metrics: op-conductor's names and labels, plus a few additional ones."""

from collections.abc import Callable, Iterable

from prometheus_client import CollectorRegistry, Gauge, Histogram
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from flashblocks._version import package_version
from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.conductor.health import Health
from flashblocks.raft.node import RaftNode
from flashblocks.tracing.upstream_metrics import UpstreamMetrics
from flashblocks.wire.urls import redact_secrets

PREFIX = "op_conductor_"
LOOP_BUCKETS_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""op-conductor's histogram buckets, which are the Go client's defaults."""


class ConductorMetrics(Collector):
    """The metrics of one conductor. Values owned by other objects are read at scrape time."""

    def __init__(
        self,
        registry: CollectorRegistry,
        rollup_boost: FrameClient,
        stream_server: FrameServer,
        raft: RaftNode,
        host: str,
        published: Callable[[], int],
        publishing: Callable[[], bool],
        overridden: Callable[[], bool],
        can_lead: Callable[[], bool],
        clock_offset_s: Callable[[], float | None],
    ) -> None:
        self._rollup_boost = rollup_boost
        self._stream_server = stream_server
        self._state: tuple[bool, bool, bool] | None = None
        self._upstream = UpstreamMetrics(PREFIX)
        self._upstream.gauge("info", 1, version=package_version())
        self._upstream.gauge("up", 1)
        for name in ("leader_transfers_count", "sequencer_starts_count", "sequencer_stops_count"):
            for success in (True, False):
                self._upstream.count(name, 0, success=_bool_label(success))
        self._upstream.count("healthchecks_count", 0, success="true", error="")
        self._loop_duration = Histogram(
            f"{PREFIX}loop_execution_time",
            "Duration of a control loop operation, in seconds",
            buckets=LOOP_BUCKETS_S,
            registry=registry,
        )
        registry.register(self)
        for name, text, value in (
            (f"{PREFIX}flashblocks_published", "Flashblocks published", published),
            (f"{PREFIX}epoch", "Newest claimed leader epoch", lambda: raft.replicated_state.epoch),
            (f"{PREFIX}leader_overridden", "1 while the leader override is set on this node", overridden),
            ("flashblocks_conductor_leader", "1 while this node is the Raft leader", lambda: raft.is_leader),
            ("flashblocks_conductor_publishing", "1 while this node publishes the public stream", publishing),
            (
                "flashblocks_conductor_can_lead",
                "1 while this group could take over as leader",
                can_lead,
            ),
            (
                "flashblocks_ledger_head",
                "Number of the newest sealed block in this node's replicated state",
                lambda: raft.replicated_state.head_number,
            ),
            (
                "flashblocks_ledger_rewinds",
                "Number of committed chain rewinds",
                lambda: raft.replicated_state.rewind_count,
            ),
            (
                "flashblocks_ledger_epoch",
                "Newest leader epoch in this node's replicated state",
                lambda: raft.replicated_state.epoch,
            ),
        ):
            Gauge(name, text, registry=registry).set_function(value)
        text = "How far the host's clock is ahead of the majority's; 0 until that is known"
        offset = Gauge("flashblocks_clock_offset_seconds", text, ["host"], registry=registry)
        offset.labels(host).set_function(lambda: clock_offset_s() or 0.0)

    def record_transfer(self, ok: bool) -> None:
        """Count a leadership transfer attempt."""
        self._upstream.count("leader_transfers_count", success=_bool_label(ok))

    def record_sequencer_start(self, ok: bool) -> None:
        """Count an attempt to start the sequencer."""
        self._upstream.count("sequencer_starts_count", success=_bool_label(ok))

    def record_sequencer_stop(self, ok: bool) -> None:
        """Count an attempt to stop the sequencer."""
        self._upstream.count("sequencer_stops_count", success=_bool_label(ok))

    def record_health_check(self, health: Health) -> None:
        """Count a health check by its result."""
        self._upstream.count(
            "healthchecks_count", success=_bool_label(health.healthy), error=health.unhealthy_reason.value
        )

    def record_control_flags(self, leader: bool, healthy: bool, active: bool) -> None:
        """Count a change of the control table's three flags, labelled with their new values."""
        state = (leader, healthy, active)
        if self._state is not None and state != self._state:
            flags = _bool_label(leader), _bool_label(healthy), _bool_label(active)
            self._upstream.count("state_changes_count", leader=flags[0], healthy=flags[1], active=flags[2])
        self._state = state

    def record_operation_duration(self, seconds: float) -> None:
        """Record the duration of one control operation."""
        self._loop_duration.observe(seconds)

    def collect(self) -> Iterable[Metric]:
        """Return the metrics that use op-conductor's names; called by the registry."""
        links = self._rollup_boost.counters
        for success, number in ((True, links.connects), (False, max(0, links.attempts - links.connects))):
            labels = {"success": _bool_label(success), "source": redact_secrets(self._rollup_boost.url)}
            self._upstream.set_count("rollup_boost_connection_attempts_count", number, **labels)
        self._upstream.gauge("websocket_clients_connected", len(self._stream_server.peers))
        return self._upstream.collect()


def _bool_label(flag: bool) -> str:
    return str(flag).lower()
