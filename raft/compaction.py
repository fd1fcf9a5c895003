"""When a member writes a snapshot, and how much of its log it then keeps. Sans-I/O.

Both follow the size of the retained blocks, which a snapshot contains. The next snapshot is due when as many bytes of
entries have been applied, so a member writes each byte about twice. The log keeps most of that size, so a follower gets
a snapshot only if that is not much larger than the entries that it has missed.
"""

from typing import Final

from flashblocks.raft.journal import Journal
from flashblocks.raft.settings import RaftSettings
from flashblocks.replicated_state.state import ReplicatedState

SMALL_STATE_BYTES: Final = 1024 * 1024
"""A smaller state is cheap to write and to send, so the limits of the settings apply alone."""
MEASURE_EVERY_ENTRIES: Final = 32
TRAILING_STATES: Final = 2 / 3
NEEDED_STATES_MAX: Final = 2
"""How much the log keeps, in sizes of the state: always, and for a connected follower that is catching up."""


class CompactionPolicy:
    """Decides for one member's log."""

    def __init__(self, settings: RaftSettings, journal: Journal) -> None:
        self._settings = settings
        self._journal = journal
        self._decided_for: tuple[int, int] | None = None
        self._is_due = False
        self._state_bytes = 0  # 0 if it is small

    def is_due(self, state: ReplicatedState, applied_index: int, snapshot_index: int) -> bool:
        """Return whether to write a snapshot of this state, if the last one ends at `snapshot_index`."""
        settings, log = self._settings, self._journal
        if len(log) <= settings.compaction_entries and log.entry_bytes <= settings.compaction_bytes:
            return False
        if self._decided_for != (position := (applied_index // MEASURE_EVERY_ENTRIES, snapshot_index)):
            self._decided_for = position
            size = sum(block.size_bytes for block in state.sealed_blocks)
            self._state_bytes = size if size > SMALL_STATE_BYTES else 0
            self._is_due = self._tail_start(applied_index, self._state_bytes) > snapshot_index
        return self._is_due

    def first_index_to_keep(self, snapshot_index: int, needed_index: int) -> int:
        """Return where the log begins after a snapshot, if the connected followers need it from `needed_index`."""
        settings = self._settings
        end = snapshot_index - 1  # the next snapshot's header may need this entry
        return min(
            max(end - settings.trailing_entries, self._tail_start(end, settings.trailing_bytes_max)),
            self._tail_start(end, TRAILING_STATES * self._state_bytes),
            max(needed_index, self._tail_start(end, NEEDED_STATES_MAX * self._state_bytes)),
        )

    def _tail_start(self, end: int, bytes_max: float) -> int:
        """Return the lowest index from which the entries before `end` have at most `bytes_max`."""
        first = self._journal[0][1]
        while end > first and (bytes_max := bytes_max - self._journal.size_of(end - 1)) >= 0:
            end -= 1
        return end
