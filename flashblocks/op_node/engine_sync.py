"""Execution-layer sync: far behind the chain, op-node gives the engine only the newest payload.

The execution clients then fetch what they lack from their peers, in bulk. Importing the gap through op-node costs
several calls per block, which is barely faster than a chain of 200 ms blocks grows.
"""

from enum import Enum, auto
from typing import Final

from flashblocks.wire.engine import ENGINE_SYNC_GAP_BLOCKS, Envelope

RETRY_S: Final = 1.0
STALL_S_MAX: Final = 10.0
"""How long the engine may make no progress before op-node imports the gap itself. Its peers may lack the blocks."""


class EngineSyncPhase(Enum):
    """Who closes a large gap."""

    IDLE = auto()
    SYNCING = auto()
    """The engine does; op-node repeats the newest payload until the engine accepts it."""
    STALLED = auto()
    """op-node does, but it still offers every far payload to the engine."""


class EngineSync:
    """Tracks one sync, from the first far payload until the head is near it."""

    def __init__(self) -> None:
        self.enabled = False
        self.phase = EngineSyncPhase.IDLE
        self.target: Envelope | None = None
        """The payload to repeat at `retry_at_s`. It is set only while the phase is SYNCING."""
        self.retry_at_s = 0.0
        self._target_number = 0
        self._progress: str | None = None
        self._progress_at_s = 0.0

    def covers(self, gap_blocks: int) -> bool:
        """Return whether a payload this far above the head is offered to the engine."""
        return self.enabled and gap_blocks > ENGINE_SYNC_GAP_BLOCKS

    def on_not_imported(self, now: float, target: Envelope, progress: str | None) -> None:
        """Record that the engine has not reached `target`. `progress` is opaque, and None if the call failed."""
        self._target_number = target.payload.block_number
        if self.phase is EngineSyncPhase.STALLED:
            return
        if self.phase is EngineSyncPhase.IDLE or progress not in (None, self._progress):
            self._progress = progress
            self._progress_at_s = now
        stalled = now - self._progress_at_s >= STALL_S_MAX
        self.phase = EngineSyncPhase.STALLED if stalled else EngineSyncPhase.SYNCING
        self.target = None if stalled else target
        self.retry_at_s = now + RETRY_S

    def on_head(self, number: int) -> None:
        """End the sync once the head has reached the target, or is near it after a stall."""
        gap_blocks = self._target_number - number
        if gap_blocks <= 0 or (self.phase is EngineSyncPhase.STALLED and not self.covers(gap_blocks)):
            self.stop()

    def on_import(self) -> None:
        """Drop the target, because ordinary imports have resumed and a rewind may have removed it."""
        if self.phase is EngineSyncPhase.SYNCING:
            self.stop()

    def stop(self) -> None:
        """Forget the current sync."""
        self.phase = EngineSyncPhase.IDLE
        self.target = None
