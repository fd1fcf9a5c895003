"""Restart upstream's sequencer if it has stopped scheduling builds.

The op-node keeps the payload that it has sealed until its own insertion succeeds. If that fails, and the block becomes
its head by a push, its next step inserts the payload again. It schedules a build only when its head
advances, which this insertion does not do. It then reports itself active, and waits for ever. A start ends that, unless
the payload is still kept: then the start leads to the same insertion, and a second one is needed.

A sequencer that has inserted its block itself is left alone. It may be waiting for a slow client, and a restart would
discard that build. Or `--sequencer.max-safe-lag` may have stalled it, and a start would override that limit.
"""

from typing import Final

from flashblocks.conductor.actions import RestartSequencerAction
from flashblocks.conductor.context import StepContext
from flashblocks.conductor.events import OpNodeStatus

IDLE_S_FIRST: Final = 0.5
"""A builder streams index 0 sooner. The time doubles with each restart, so that a slow build still gets to finish."""
IDLE_S_MAX: Final = 32.0  # the op-node gives up a build sooner


class IdleSequencer:
    """Watch a sequencer that was pushed its own newest block, while the next one is overdue and has not begun."""

    def __init__(self, context: StepContext, block_time_s: float) -> None:
        self._context = context
        self._block_time_s = block_time_s
        self._submitted_hash = self._pushed_hash = b""
        self._idle_since: float | None = None
        self._idle_s_max = IDLE_S_FIRST

    def on_submitted(self, block_hash: bytes, parent_hash: bytes) -> None:
        """Note the payload that the op-node has asked to commit."""
        self._submitted_hash = block_hash
        self._idle_since = None
        if parent_hash != self._pushed_hash:  # a client that is merely slow has every block pushed
            self._idle_s_max = IDLE_S_FIRST

    def on_pushed(self, block_hash: bytes) -> None:
        """Note a committed block that the op-node lacked."""
        self._pushed_hash = block_hash

    def on_op_node_status(self, status: OpNodeStatus, *, may_restart: bool) -> None:
        """Restart the sequencer if it has been idle for too long."""
        now = self._context.now
        state = self._context.raft_status.replicated_state
        is_at_own_block = status.head_hash == self._submitted_hash == self._pushed_hash == state.head_hash
        is_overdue = state.open_block is None and now > status.head_timestamp + self._block_time_s
        if not (may_restart and status.is_upstream and status.active and is_at_own_block and is_overdue):
            self._idle_since = None
        elif self._idle_since is None:
            self._idle_since = now
        elif now - self._idle_since >= self._idle_s_max:
            self._idle_since = None
            self._idle_s_max = min(2 * self._idle_s_max, IDLE_S_MAX)
            self._context.emit(RestartSequencerAction(status.head_hash))
