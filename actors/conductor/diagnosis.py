"""Name the failed component, and the reason, when this leader's control loop gives up leadership."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.conductor.context import NEVER
from flashblocks.conductor.core import ConductorCore
from flashblocks.conductor.events import BuilderState
from flashblocks.conductor.health import UnhealthyReason
from flashblocks.raft.leader_loss import CONDUCTOR, Cause, LeaderLoss

OP_NODE: Final = "op-node"
ROLLUP_BOOST: Final = "rollup-boost"
FALLBACK_EL: Final = "fallback-el"
BUILDER: Final = "builder"

PROBE_LEAD_SLOTS: Final = 1.25
"""How many flashblock times before the watchdog's deadline the components are probed."""
PROBE_S_MAX: Final = 2.0
NOT_RESPONDING: Final = "not responding"
CONNECTION_CLOSED: Final = "connection closed"
BEHIND: Final = "behind the committed head"

_OP_NODE_REASONS: Final = {
    UnhealthyReason.STARTING: "still starting",
    UnhealthyReason.LAGGING: BEHIND,
    UnhealthyReason.SAFE_HEAD_OLD: "safe head too old",
    UnhealthyReason.FEW_PEERS: "too few peers",
    UnhealthyReason.OTHER_FORKS: "fork times differ from the majority's",
}


class Diagnosis:
    """Collects evidence that the control table does not need, and explains the table's transfers.

    A hung component often stops the stream before any health check times out, so the watchdog fires without knowing
    why. Shortly before it does, `clients` are probed. They are keyed by component, in the order in which to blame them.
    """

    def __init__(self, core: ConductorCore, clients: Mapping[str, RpcClient], slot_s: float, tasks: Tasks) -> None:
        self.rollup_boost_detail = ""
        """The text of rollup-boost's latest health frame, such as `builder: connection lost`."""
        self._core = core
        self._clients = clients
        self._lead_s = PROBE_LEAD_SLOTS * slot_s
        self._tasks = tasks
        self._probed_deadline: float | None = None
        self._unanswered: set[str] = set()

    @property
    def probe_due_at(self) -> float:
        """When the components must be probed, unless there is a commit first."""
        deadline = self._core.watchdog.deadline
        return NEVER if deadline is None or deadline == self._probed_deadline else deadline - self._lead_s

    def probe_if_stalling(self, now: float) -> None:
        """Probe the components once if the watchdog is about to fire."""
        if now >= self.probe_due_at:
            self._probed_deadline = self._core.watchdog.deadline
            self._unanswered = set(self._clients)
            for component in self._clients:
                self._tasks.spawn(self._probe(component), "probe")

    async def _probe(self, component: str) -> None:
        client = self._clients[component]
        try:
            if component == FALLBACK_EL:  # its URL may be rollup-boost's, which answers /healthz itself
                await client.call("eth_blockNumber", timeout_s=PROBE_S_MAX)
            else:
                await client.get("/healthz", PROBE_S_MAX)
        except (RpcNoResponse, RpcRejected):
            return
        self._unanswered.discard(component)

    def explain(self) -> LeaderLoss:
        """Return why the control loop is transferring leadership."""
        control = self._core.control
        if control.paused or control.stopped:
            return LeaderLoss(Cause.TRANSFER, "", "conductor stopped" if control.stopped else "conductor paused")
        return LeaderLoss(Cause.UNHEALTHY, *self._failure(control.health.unhealthy_reason))

    def _failure(self, reason: UnhealthyReason) -> tuple[str, str]:
        core = self._core
        match reason:
            case UnhealthyReason.CONNECTION_DOWN:
                return OP_NODE, NOT_RESPONDING if core.op_node_up else CONNECTION_CLOSED
            case UnhealthyReason.ROLLUP_BOOST_DOWN:
                return ROLLUP_BOOST, CONNECTION_CLOSED if core.health.rollup_boost_status is None else NOT_RESPONDING
            case UnhealthyReason.ROLLUP_BOOST_UNHEALTHY:
                return FALLBACK_EL, self._reported_reason()
            case UnhealthyReason.ROLLUP_BOOST_PARTIAL if core.is_builder_unready:
                return BUILDER, CONNECTION_CLOSED if core.builder_state is BuilderState.DOWN else BEHIND
            case UnhealthyReason.ROLLUP_BOOST_PARTIAL:
                return BUILDER, self._reported_reason()
            case UnhealthyReason.DISK_SLOW:
                return CONDUCTOR, "slow disk"
            case UnhealthyReason.STARVED:
                return CONDUCTOR, "starved of CPU"
            case UnhealthyReason.WRONG_CLOCK:
                return CONDUCTOR, "wrong clock"
            case UnhealthyReason.CLOCKS_DISAGREE:
                return CONDUCTOR, "clocks disagree"
            case UnhealthyReason.NO_PROGRESS | UnhealthyReason.CHAIN_STALLED:
                return self._stall()
            case UnhealthyReason.NONE:
                return (
                    (BUILDER, self._reported_reason()) if core.control.active else (OP_NODE, "sequencer did not start")
                )
        return OP_NODE, _OP_NODE_REASONS[reason]

    def _stall(self) -> tuple[str, str]:
        if self._core.context.raft_status.starved_alone:
            return self._failure(UnhealthyReason.STARVED)
        if self._core.context.raft_status.disk_slow:
            return self._failure(UnhealthyReason.DISK_SLOW)
        for component in self._clients:
            if component in self._unanswered:
                return component, NOT_RESPONDING
        if not self._core.control.active:
            return OP_NODE, "sequencer not running"
        return BUILDER, "produces no flashblocks"

    def _reported_reason(self) -> str:
        return self.rollup_boost_detail.partition(": ")[2] or "reported unhealthy by rollup-boost"
