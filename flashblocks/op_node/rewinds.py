"""Rewind the engine's head, which on a long chain takes longer than any call may wait.

A call that times out has not failed: the engine is still working on it. Repeating the call, or building on the old
head, would make the engine undo and redo that work. The head is therefore polled until the rewind is done.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from flashblocks.op_node.actions import PollHeadAction, ReadRewindTargetAction, RewindAction
from flashblocks.op_node.events import RequestFailedEvent, RewindEvent
from flashblocks.op_node.references import L2BlockRef

TIMEOUT_S_MIN: Final = 0.5
"""An error that took this long may be a timeout, because rollup-boost reports its own timeouts as error responses."""
POLL_INTERVAL_S: Final = 0.1
RESEND_AFTER_S: Final = 20.0
"""How long the engine may keep its old head after a timeout before the call is presumed lost."""
REWIND_S_MAX: Final = 300.0


class RewindPhase(Enum):
    """The request that the current rewind sends next."""

    READ_TARGET = auto()
    SEND = auto()
    POLL = auto()


@dataclass(slots=True)
class _Rewind:
    """A rewind to one block, and the tokens of all callers that asked for it."""

    number: int
    block_hash: bytes
    tokens: list[int]
    deadline_s: float
    phase: RewindPhase = RewindPhase.READ_TARGET
    target: L2BlockRef | None = None
    due_s: float = 0.0
    sent_at_s: float = 0.0
    """When the `RewindAction` was last issued."""
    requested_at_s: float = 0.0
    """When the newest request of any kind was issued."""


class RewindQueue:
    """The requested rewinds, run one at a time. While there is one, the core sends the engine nothing else."""

    def __init__(self) -> None:
        self._rewinds: list[_Rewind] = []
        self._last_target: L2BlockRef | None = None
        """The previous target. A test suite rewinds to one block repeatedly, which need not be read each time."""

    def __bool__(self) -> bool:
        return bool(self._rewinds)

    @property
    def due_s(self) -> float:
        """When the current rewind's next request is due."""
        return self._rewinds[0].due_s

    def add(self, now: float, event: RewindEvent) -> None:
        """Queue a rewind. A caller that repeats its request joins the rewind that it started."""
        for rewind in self._rewinds:
            if (rewind.number, rewind.block_hash) == (event.number, event.block_hash):
                rewind.tokens.append(event.token)
                return
        self._rewinds.append(_Rewind(event.number, event.block_hash, [event.token], now + REWIND_S_MAX))
        if len(self._rewinds) == 1:
            self.on_target_read(self._last_target)

    def next_request(self, now: float) -> ReadRewindTargetAction | RewindAction | PollHeadAction:
        """Return the current rewind's next request."""
        rewind = self._rewinds[0]
        rewind.requested_at_s = now
        if rewind.phase is RewindPhase.READ_TARGET:
            return ReadRewindTargetAction(rewind.number)
        if rewind.phase is RewindPhase.POLL and now < rewind.sent_at_s + RESEND_AFTER_S:
            return PollHeadAction()
        assert rewind.target is not None
        rewind.phase = RewindPhase.SEND
        rewind.sent_at_s = now
        return RewindAction(rewind.target)

    def is_target(self, block_hash: bytes) -> bool:
        """Return whether the current rewind leads to this block."""
        return self._rewinds[0].block_hash == block_hash

    def on_target_read(self, block: L2BlockRef | None) -> bool:
        """Handle the engine's block at the target height, and return whether it is the target."""
        if block is None or not self.is_target(block.hash):
            return False
        self._rewinds[0].target = self._last_target = block
        self._rewinds[0].phase = RewindPhase.SEND
        return True

    def on_request_failed(self, now: float, failed: RequestFailedEvent) -> bool:
        """Handle the failure of the current rewind's request, and return whether the rewind continues."""
        rewind = self._rewinds[0]
        timed_out = now - rewind.requested_at_s >= TIMEOUT_S_MIN
        match failed.request:
            case RewindAction() if timed_out:
                rewind.phase = RewindPhase.POLL
            case PollHeadAction() if not timed_out:  # a busy engine times out; a dead one fails at once
                rewind.phase = RewindPhase.SEND
            case _ if failed.rejected and not timed_out:
                return False
        return self.wait(now)

    def wait(self, now: float) -> bool:
        """Delay the next request. Return False if the rewind has taken REWIND_S_MAX and must be given up."""
        rewind = self._rewinds[0]
        rewind.due_s = now + POLL_INTERVAL_S
        return now < rewind.deadline_s

    def on_connection_lost(self) -> None:
        """Send the current rewind again, because the process that was handling it may have restarted."""
        if self._rewinds and self._rewinds[0].phase is RewindPhase.POLL:
            self._rewinds[0].phase = RewindPhase.SEND

    def finish(self) -> list[int]:
        """Remove the current rewind and return the tokens of its callers."""
        return self._rewinds.pop(0).tokens
