"""Starting and stopping the own op-node: it begins level with the ledger, and not every refusal is an error."""

from __future__ import annotations

from typing import Final

from flashblocks.conductor.context import StepContext
from flashblocks.conductor.events import StartSequencerAction, StartSequencerResultEvent

ALREADY_RUNNING: Final = "sequencer already running"
NOT_RUNNING: Final = "sequencer not running"
STALE_HEAD_ERRORS: Final = ("block hash does not match", "no prestate")


def is_stopped(error: str | None) -> bool:
    """Whether a sequencer that gave this answer to a stop (None: no error) does not run."""
    return error is None or NOT_RUNNING in error


class StartAttempt:
    """One start: upon the ledger's head, and once more after the op-node was brought level with it."""

    def __init__(self, context: StepContext, *, awaiting_sync: bool = False) -> None:
        self.awaiting_sync = awaiting_sync
        """It waits until the op-node is level."""
        self._context = context
        self._is_retry = False
        self._pending = None if awaiting_sync else self._request_start()

    def _request_start(self) -> StartSequencerAction:
        request = StartSequencerAction(self._context.raft_status.replicated_state.head_hash)
        self._context.actions.append(request)
        return request

    def on_result(self, event: StartSequencerResultEvent) -> bool | None:
        """Whether it runs; None where the op-node has to be brought level first."""
        assert event.request is self._pending
        if event.error is None or ALREADY_RUNNING in event.error:
            return True
        if event.timed_out or self._is_retry or not any(text in event.error for text in STALE_HEAD_ERRORS):
            return False
        self.awaiting_sync = True
        return None

    def on_in_sync(self) -> None:
        """The op-node is level now: start it."""
        self.awaiting_sync, self._is_retry = False, self._pending is not None
        self._pending = self._request_start()
