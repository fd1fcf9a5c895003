"""Known defects of the leadership policy, which random seeds report as expected failures.

`tests/chaos/simulation/test_known_failures.py` pins each with a test that fails once it is fixed. Delete its row then,
and this module with the last row.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from flashblocks.chaos.checking.checker import Violation
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.network import Network
from flashblocks.chaos.simulation.schedule import FaultPlan

KNOWN_FAILURES: Final = {
    faults.BLOCKED_LOOP: "a leader whose event loop is blocked is not replaced",
    faults.EDGE_CUT: "a leader that the edge cannot reach is not replaced",
}
"""By the kind of the leader's fault."""


class KnownFailures:
    """Takes an outage for expected only if Raft's leader had one of those faults during it."""

    def __init__(self, network: Network, in_progress: Iterable[FaultPlan]) -> None:
        self.expected: list[Violation] = []
        self._network = network
        self._in_progress = in_progress
        self._observed: dict[float, str] = {}  # the defects, by time

    def observe(self) -> None:
        """Record whether the leader has such a fault now."""
        for plan in self._in_progress:
            if plan.kind in KNOWN_FAILURES:
                conductor = self._network.slots[f"{plan.group}/conductor"].component
                if conductor is not None and conductor.raft.is_leader:
                    self._observed[self._network.clock.now] = KNOWN_FAILURES[plan.kind]

    def unless_expected(self, outage: Violation, since: float, until: float) -> list[Violation]:
        """Return the violation, or add it to `expected` if a known defect was observed between these times."""
        defect = next((text for at, text in self._observed.items() if since <= at <= until), None)
        if defect is None:
            return [outage]
        self.expected.append(Violation(outage.rule, f"{outage.text}: {defect}"))
        return []
