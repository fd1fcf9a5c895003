"""Starting and stopping the local sequencer: it starts on the committed head, and some errors count as success."""

from __future__ import annotations

from typing import Final

from flashblocks.conductor.actions import StartSequencerAction
from flashblocks.conductor.context import StepContext
from flashblocks.conductor.events import StartSequencerResultEvent

ALREADY_RUNNING: Final = "sequencer already running"
NOT_RUNNING: Final = "sequencer not running"
STALE_HEAD_ERRORS: Final = ("block hash does not match", "no prestate")


def is_stopped(error: str | None) -> bool:
    """Return whether the sequencer is stopped, given the error from a stop request (None on success)."""
    return error is None or NOT_RUNNING in error


class StartAttempt:
    """One attempt to start the sequencer on the committed head, retried once after syncing the op-node."""

    def __init__(self, context: StepContext, *, awaiting_sync: bool = False) -> None:
        self.awaiting_sync = awaiting_sync
        """Whether the attempt is waiting for the op-node to be in sync."""
        self._context = context
        self._is_retry = False
        self._pending = None if awaiting_sync else self._request_start()

    def _request_start(self) -> StartSequencerAction:
        request = StartSequencerAction(self._context.raft_status.replicated_state.head_hash)
        self._context.actions.append(request)
        return request

    def on_result(self, event: StartSequencerResultEvent) -> bool | None:
        """Return whether the sequencer is running, or None if the op-node must be synced first."""
        assert event.request is self._pending
        if event.error is None or ALREADY_RUNNING in event.error:
            return True
        if event.timed_out or self._is_retry or not any(text in event.error for text in STALE_HEAD_ERRORS):
            return False
        self.awaiting_sync = True
        return None

    def on_in_sync(self) -> None:
        """Request the start now that the op-node is in sync."""
        self.awaiting_sync, self._is_retry = False, self._pending is not None
        self._pending = self._request_start()
