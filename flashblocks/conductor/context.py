"""What all parts of the core look at and write to."""

from __future__ import annotations

from dataclasses import dataclass, field

from flashblocks.conductor.candidates import PeerReports
from flashblocks.conductor.events import Action, RaftStatus


@dataclass(slots=True)
class StepContext:
    """`standing` and `now` are those of the fact being dealt with; `out` are the decisions so far."""

    node: str
    peers: PeerReports
    raft_status: RaftStatus
    now: float = 0.0
    actions: list[Action] = field(default_factory=list)
    finalized_number: int = 0
    """The newest block that derivation made final: what is sealed says so."""
    rewinding: bool = False
    """The chain went back and the own op-node has not followed: what this group makes is of the chain before."""
    next_tick_at: float = float("inf")
    """When something becomes possible by time alone."""

    def schedule_tick(self, at_s: float) -> None:
        """Look again at that time."""
        self.next_tick_at = min(self.next_tick_at, at_s)
