"""Name the failed component, and the reason, when this leader's control loop gives up leadership."""

from collections.abc import Mapping
from typing import Final

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.conductor.context import NEVER
from flashblocks.conductor.core import ConductorCore
from flashblocks.conductor.faults import (
    FALLBACK_EL,
    FAULT_TABLE,
    NO_OUTPUT,
    OP_NODE,
    REPORTED,
    SILENT,
    UNREACHABLE,
    Fault,
)
from flashblocks.conductor.transfers import Transfer
from flashblocks.raft.leader_loss import Cause, LeaderLoss

PROBE_LEAD_SLOTS: Final = 1.25
"""How many flashblock times before the watchdog's deadline the components are probed."""
PROBE_S_MAX: Final = 2.0


class Diagnosis:
    """Collects evidence that the policy does not need, and explains its transfers.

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
        except RpcNoResponse, RpcRejected:
            return
        self._unanswered.discard(component)

    def explain(self) -> LeaderLoss:
        """Return why the control loop is transferring leadership."""
        core = self._core
        plan = core.transfer_plan
        fault = plan.fault if isinstance(plan, Transfer) else min(core.control.faults)
        component, detail = FAULT_TABLE[fault].component, FAULT_TABLE[fault].detail
        if detail == REPORTED or (fault is Fault.BUILDER_DOWN and core.observed.has_lost_client):
            detail = self.rollup_boost_detail.partition(": ")[2] or detail
        elif detail == UNREACHABLE:
            component = next((cut.port.value for cut in core.context.peers.edge_cuts if cut.fault is fault), component)
        elif detail == NO_OUTPUT and self._unanswered:
            component, detail = next(each for each in self._clients if each in self._unanswered), SILENT
        elif detail == NO_OUTPUT and not core.control.active:
            component, detail = OP_NODE, "sequencer not running"
        return LeaderLoss(Cause.UNHEALTHY if component else Cause.TRANSFER, component, detail)
