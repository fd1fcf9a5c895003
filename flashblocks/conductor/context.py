"""The mutable context shared by all parts of the conductor's core."""

from __future__ import annotations

from dataclasses import dataclass, field

from flashblocks.conductor.actions import Action
from flashblocks.conductor.candidates import PeerReports
from flashblocks.conductor.events import RaftStatus


@dataclass(slots=True)
class StepContext:
    """State shared during a step: the event's `raft_status` and time `now`, and the `actions` produced so far."""

    node: str
    peers: PeerReports
    raft_status: RaftStatus
    now: float = 0.0
    actions: list[Action] = field(default_factory=list)
    finalized_number: int = 0
    """Number of the newest finalized block, which is recorded in seals."""
    rewinding: bool = False
    """Whether the op-node has yet to follow a chain rewind, so that its output belongs to the old chain."""
    next_tick_at: float = float("inf")
    """The earliest time at which a timer expires."""

    def schedule_tick(self, at_s: float) -> None:
        """Request a tick no later than `at_s`."""
        self.next_tick_at = min(self.next_tick_at, at_s)
