"""Leadership transfers requested by the control loop or by operators."""

from __future__ import annotations

from typing import Final

from flashblocks.conductor.actions import TransferLeadershipAction
from flashblocks.conductor.candidates import Candidate
from flashblocks.conductor.context import StepContext
from flashblocks.conductor.events import TransferRequestedEvent, TransferResultEvent
from flashblocks.conductor.health import Readiness

TRANSFER_S_MAX: Final = 0.5


class TransferQueue:
    """Queue of leadership transfers, run one at a time."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self.requests: list[TransferRequestedEvent] = []
        self._pending: TransferLeadershipAction | None = None

    def enqueue(self, request: TransferRequestedEvent) -> None:
        """Add a transfer request to the queue."""
        self.requests.append(request)

    def on_result(self, event: TransferResultEvent) -> tuple[int, bool]:
        """Finish the current transfer and return its token and whether leadership has moved."""
        assert event.request is self._pending
        self._pending = None
        return self.requests.pop(0).token, event.ok or not self._context.raft_status.is_raft_leader

    def advance(self) -> list[tuple[int, bool]]:
        """Start the next transfer. Return (token, ok) for each request that finished without needing one."""
        finished: list[tuple[int, bool]] = []
        while self.requests and self._pending is None:
            request = self.requests[0]
            target = self.requests[0].target
            not_leader = not self._context.raft_status.is_raft_leader
            if not_leader or (target is None and self.no_eligible_target):
                finished.append((request.token, not_leader))
                del self.requests[0]
                continue
            if target is None:
                ranked = self._ranked_candidates()
                target = ranked[0].node if ranked else None
            self._pending = TransferLeadershipAction(target, TRANSFER_S_MAX)
            self._context.actions.append(self._pending)
        return finished

    @property
    def no_eligible_target(self) -> bool:
        """Whether all connected voters are known to be paused or unhealthy, so that a transfer needs a target."""
        ranked = self._ranked_candidates()
        return bool(ranked) and ranked[0].readiness is Readiness.UNABLE

    def _ranked_candidates(self) -> list[Candidate]:
        return self._context.peers.ranked_candidates(self._context.now, self._context.raft_status.voters)
