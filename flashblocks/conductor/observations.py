"""What a conductor has observed of its group, and the faults that follow from it.

op-conductor checks only its own node, so all followers look unhealthy when the leader stalls. Here, an old head is
attributed to the chain if the replicated state has no newer block, and to this group only if the head is behind the
committed head.
"""

import math
from collections.abc import Iterator
from typing import Final

from flashblocks.conductor.context import StepContext
from flashblocks.conductor.control_table import ControlState
from flashblocks.conductor.events import BuilderState, OpNodeStatus
from flashblocks.conductor.faults import Fault
from flashblocks.conductor.health import ROLLUP_BOOST_HEALTHY, ROLLUP_BOOST_PARTIAL, HealthLimits
from flashblocks.conductor.lag import HeadHistory, is_in_sync
from flashblocks.conductor.watchdog import ProgressWatchdog

POLL_PAUSE_S: Final = 1.5
"""A follower's pause between health checks while all hosts lack CPU time: the least that a leader then waits longer."""


class Observations:
    """The latest facts about the op-node, rollup-boost and the builder.

    All times are seconds on one monotonic clock; the I/O layer converts block timestamps to it.
    """

    def __init__(self, limits: HealthLimits) -> None:
        self.limits = limits
        self.committed_heads = HeadHistory()
        self.polls_resume_at = -math.inf
        """The end of the latest pause in the health checks. Silence counts only from then."""
        self.op_node_up = False
        self.has_op_node_connected = False
        self.op_node_responded_at = -math.inf
        self.op_node_status: OpNodeStatus | None = None
        """The last status that had a head."""
        self.op_node_resetting = False
        """Whether the op-node has no head at the moment, or one that may cause a rewind."""
        self.head_number = -1
        """The number of the op-node's unsafe head; -1 until it is known."""
        self.head_advanced_at = -math.inf
        self.diverged_at = math.inf
        """Since when the op-node's head has been off the committed chain."""
        self.unadopted_head_number = 0
        """The op-node's head, if the quorum has rejected the blocks up to it; otherwise 0."""
        self.rollup_boost_status: int | None = None
        """200, 206 or 503; None while rollup-boost is not connected."""
        self.rollup_boost_responded_at = -math.inf
        self.has_lost_client = False
        """Whether that status is due to a closed connection."""
        self.partial_count = 0
        """How often the status was 206 in the current tolerance interval."""
        self._partial_interval = -1
        self.builder_state = BuilderState.UNKNOWN
        """The state of an external builder, as far as it matters and rollup-boost may not report it."""

    def on_op_node_connection(self, up: bool) -> None:
        """Record that the connection to the op-node opened or closed."""
        self.op_node_up = up
        self.has_op_node_connected |= up
        if not up:
            self.op_node_responded_at = self.polls_resume_at = -math.inf
            self.op_node_resetting = False

    def on_op_node_status(self, now: float, status: OpNodeStatus) -> None:
        """Record a response that has a head."""
        self.op_node_responded_at = now
        self.op_node_status = status
        catches_up = 0 <= self.head_number < status.head_number  # its blocks may be old, but its head is advancing
        self.head_advanced_at = max(self.head_advanced_at, now if catches_up else status.head_timestamp)
        self.head_number = status.head_number

    def on_block_imported(self, now: float, number: int) -> None:
        """Record that the op-node accepted a sealed block."""
        self.head_number = max(self.head_number, number)
        self.head_advanced_at = max(self.head_advanced_at, now)

    def on_rollup_boost_health(self, now: float, status: int) -> None:
        """Record rollup-boost's health status."""
        if status == ROLLUP_BOOST_PARTIAL and self.limits.partial_tolerance_limit > 0:
            interval = int(now // self.limits.partial_tolerance_interval_s)
            self.partial_count = self.partial_count + 1 if interval == self._partial_interval else 1
            self._partial_interval = interval
        self.rollup_boost_status = status
        self.rollup_boost_responded_at = now

    def update_poll_pause(self, now: float, *, may_pause: bool) -> None:
        """Pause the health checks once both components have responded since the last pause, or end the pause."""
        if not may_pause:
            self.polls_resume_at = min(self.polls_resume_at, now)
        elif min(self.op_node_responded_at, self.rollup_boost_responded_at) > self.polls_resume_at:
            self.polls_resume_at = now + POLL_PAUSE_S

    def is_recent(self, now: float, number: int) -> bool:
        """Return whether a node whose head is the committed block `number` lags little enough to be in sync."""
        return is_in_sync(self.committed_heads.lag_s(now, number))

    @property
    def op_node_silent_since(self) -> float:
        """The time from which the op-node's silence counts."""
        return max(self.op_node_responded_at, self.polls_resume_at)

    @property
    def rollup_boost_silent_since(self) -> float:
        """The time from which rollup-boost's silence counts."""
        return max(self.rollup_boost_responded_at, self.polls_resume_at)

    @property
    def deadlines(self) -> tuple[float, float]:
        """The times after which the op-node and rollup-boost count as unresponsive."""
        silence_s_max = self.limits.silence_s_max
        return self.op_node_silent_since + silence_s_max, self.rollup_boost_silent_since + silence_s_max


def find_faults(
    context: StepContext, observed: Observations, control: ControlState, watchdog: ProgressWatchdog
) -> Iterator[Fault]:
    """Yield all faults that the group has now. This changes nothing."""
    yield from _conductor_faults(context, control)
    yield from (cut.fault for cut in context.peers.edge_cuts)
    is_stalled = False
    if observed.op_node_status is None:
        yield Fault.STARTING  # its peers may be no further along, so components that are not up yet have not failed
        if observed.has_op_node_connected and not observed.op_node_up:
            yield Fault.OP_NODE_DOWN
    else:
        yield from _op_node_faults(context, observed, observed.op_node_status, control)
        yield from _engine_faults(context.now, observed)
        is_stalled = context.now - observed.head_advanced_at > observed.limits.unsafe_interval_s
    if is_stalled:
        yield Fault.CHAIN_STALLED
    if control.leader and not control.paused:
        if control.has_failed_to_start and not watchdog.history.is_halted:  # otherwise every group may fail as fast
            yield Fault.START_FAILED
        if watchdog.is_stuck(context.now):
            yield Fault.NO_PROGRESS
        if is_stalled and context.now >= watchdog.trial_deadline(is_resetting=observed.op_node_resetting):
            yield Fault.NO_BLOCKS


def _conductor_faults(context: StepContext, control: ControlState) -> Iterator[Fault]:
    raft = context.raft_status
    if control.stopped:
        yield Fault.STOPPED
    if control.paused:
        yield Fault.PAUSED
    if raft.clock_wrong:
        yield Fault.CLOCKS_DISAGREE if raft.clocks_disagree else Fault.WRONG_CLOCK
    if raft.starved_alone:
        yield Fault.STARVED
    if raft.disk_slow:
        yield Fault.DISK_SLOW
    if raft.link_slow:
        yield Fault.LINK_SLOW


def _op_node_faults(
    context: StepContext, observed: Observations, status: OpNodeStatus, control: ControlState
) -> Iterator[Fault]:
    now = context.now
    limits = observed.limits
    if not observed.op_node_up:
        yield Fault.OP_NODE_DOWN
    elif now - observed.op_node_silent_since > limits.silence_s_max:
        yield Fault.OP_NODE_SILENT
    if context.peers.majority_disagrees_with(status.fork_schedule):
        yield Fault.OTHER_FORKS
    if (
        not observed.is_recent(now, observed.head_number)
        or not is_in_sync(now - observed.diverged_at)
        or observed.unadopted_head_number > context.raft_status.replicated_state.head_number
        or (observed.op_node_resetting and not (control.leader and control.active))  # a sequencer has until NO_BLOCKS
    ):
        yield Fault.LAGGING
    if limits.safe_interval_s is not None and now - status.safe_timestamp > limits.safe_interval_s:
        yield Fault.SAFE_HEAD_OLD
    if status.peers is not None and status.peers < limits.min_peer_count:
        yield Fault.FEW_PEERS
    if status.recover_mode:
        yield Fault.RECOVER_MODE


def _engine_faults(now: float, observed: Observations) -> Iterator[Fault]:
    status = observed.rollup_boost_status
    if status is None:
        yield Fault.STARTING if observed.rollup_boost_responded_at == -math.inf else Fault.ROLLUP_BOOST_DOWN
        return
    if now - observed.rollup_boost_silent_since > observed.limits.silence_s_max:
        yield Fault.ROLLUP_BOOST_SILENT
    if status == ROLLUP_BOOST_PARTIAL and 0 < observed.partial_count <= observed.limits.partial_tolerance_limit:
        yield Fault.BUILDER_TOLERATED
        return
    if status == ROLLUP_BOOST_PARTIAL:
        yield Fault.BUILDER_DOWN if observed.has_lost_client else Fault.BUILDER_UNHEALTHY
    elif status != ROLLUP_BOOST_HEALTHY:
        yield Fault.FALLBACK_EL_DOWN if observed.has_lost_client else Fault.FALLBACK_EL_UNHEALTHY
    if observed.builder_state is BuilderState.DOWN:
        yield Fault.BUILDER_DOWN
    elif observed.builder_state is BuilderState.BEHIND:
        yield Fault.BUILDER_BEHIND
