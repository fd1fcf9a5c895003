"""Helpers for tests of a follower's health."""

from flashblocks.conductor.context import StepContext
from flashblocks.conductor.control_table import ControlState
from flashblocks.conductor.events import OpNodeStatus, RaftStatus
from flashblocks.conductor.faults import FaultTracker
from flashblocks.conductor.health import Health, HealthLimits, UnhealthyReason
from flashblocks.conductor.observations import Observations, find_faults
from flashblocks.conductor.successors import PeerReports
from flashblocks.conductor.watchdog import ProgressWatchdog
from tests.conductor.chain_builder import NODE, ChainBuilder

GENESIS_TIME = 1000.0
LIMITS = HealthLimits()


class Monitor(Observations):
    """A follower's observations, with the parts that turn them into its health."""

    def __init__(self, limits: HealthLimits) -> None:
        super().__init__(limits)
        status = RaftStatus(replicated_state=ChainBuilder().state_machine.state, is_raft_leader=False, epoch_min=1)
        self.context = StepContext(NODE, PeerReports(()), status)
        self.faults = FaultTracker(limits.recovery_s)

    def report_head(self, now: float, number: int, timestamp: float, peers: int, safe_timestamp: float | None = None):
        times = {"head_timestamp": timestamp, "safe_timestamp": safe_timestamp or timestamp}
        self.on_op_node_status(now, OpNodeStatus(head_number=number, head_hash=b"", peers=peers, active=False, **times))

    def evaluate(self, now: float) -> Health:
        self.context.now = now
        return self.faults.update(now, find_faults(self.context, self, ControlState(), ProgressWatchdog(0.2, 2.0)))


def healthy_monitor(now: float = GENESIS_TIME, limits: HealthLimits = LIMITS) -> Monitor:
    monitor = Monitor(limits)
    monitor.committed_heads.record(now, 10)
    monitor.on_op_node_connection(True)
    report_status(monitor, now, 10, now)
    assert monitor.evaluate(now).healthy
    return monitor


def unhealthy_reason(monitor: Monitor, now: float) -> UnhealthyReason:
    return monitor.evaluate(now).unhealthy_reason


def report_status(monitor: Monitor, now: float, head: int, head_time: float, peers: int = 4) -> None:
    monitor.report_head(now, head, head_time, peers)
    monitor.on_rollup_boost_health(now, 200)
