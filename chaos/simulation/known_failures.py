"""Known defects of the leadership policy, which random seeds report as expected failures.

`tests/chaos/simulation/test_known_failures.py` pins each with a test that fails once it is fixed. Delete its row then,
and this module with the last row.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from flashblocks.chaos.checking.checker import Violation
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.network import Network
from flashblocks.chaos.simulation.schedule import FaultPlan
from flashblocks.conductor.control_table import Operation, PlannedOperation
from flashblocks.conductor.core import ConductorCore
from flashblocks.conductor.successors import TARGET_COOLDOWN_S

BLOCKED_LOOP: Final = "a leader whose event loop is blocked is not replaced"
EDGE_CUT: Final = "a leader that the edge cannot reach is not replaced"
AWAITED_START: Final = "a leader does not hand over while it waits to start its sequencer"
OWN_STALLS: Final = "a leader that has had brief stalls delays its handover"
COOLDOWN: Final = "an unhealthy leader does not hand over to a peer that it has tried recently"

KNOWN_FAILURES: Final[dict[str, Callable[[str, ConductorCore], bool]]] = {
    BLOCKED_LOOP: lambda kind, core: kind == faults.BLOCKED_LOOP,
    EDGE_CUT: lambda kind, core: kind == faults.EDGE_CUT,
    AWAITED_START: lambda kind, core: (
        _has_noticed(kind, core) and core.control.in_progress == PlannedOperation(Operation.START)
    ),
    OWN_STALLS: lambda kind, core: (
        _has_noticed(kind, core) and not (core._has_certain_fault or core._patience.is_exhausted(core.context.now))
    ),
    COOLDOWN: lambda kind, core: _has_noticed(kind, core) and _has_tried_every_ready_peer(core),
}
"""How to recognise each defect, by the kind of a fault in the leader's group and by the leader's state."""


def _has_noticed(kind: str, core: ConductorCore) -> bool:
    return kind in (faults.CRASH, faults.HANG, faults.WRONG_CLOCK) and not core.control.health.healthy


def _has_tried_every_ready_peer(core: ConductorCore) -> bool:
    attempts = core.control._successor_selector._attempted_at
    tried = {node for node, at in attempts.items() if core.context.now - at < TARGET_COOLDOWN_S}
    own = core.control.readiness.value
    better = {each.node for each in core._operations._current_successors() if each.readiness.value > own}
    return bool(better) and better <= tried


class KnownFailures:
    """Takes an outage for expected only if it would have been short enough without those defects."""

    def __init__(self, network: Network, in_progress: Iterable[FaultPlan]) -> None:
        self.expected: list[Violation] = []
        self._network = network
        self._in_progress = in_progress
        self._observed: dict[float, tuple[str, float]] = {}  # by time: a defect, and for how many seconds

    def observe(self, elapsed_s: float) -> None:
        """Record whether Raft's leader shows a defect now, `elapsed_s` after the last call."""
        for plan in self._in_progress:
            slot = self._network.slots.get(f"{plan.group}/conductor")
            if slot is not None and slot.component is not None and slot.component.raft.is_leader:
                for defect, is_present in KNOWN_FAILURES.items():
                    if is_present(plan.kind, slot.component.control.core):
                        self._observed[self._network.clock.now] = defect, elapsed_s

    def unless_expected(self, outage: Violation, since: float, until: float, excess_s: float) -> list[Violation]:
        """Return the violation, or add it to `expected` if known defects lasted over `excess_s` between these times."""
        observed = [each for at, each in self._observed.items() if since <= at <= until]
        if sum(seconds for _, seconds in observed) <= excess_s:
            return [outage]
        self.expected.append(Violation(outage.rule, f"{outage.text}: {observed[-1][0]}"))
        return []
