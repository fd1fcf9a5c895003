"""The persistent state of a simulated Raft member: term, vote, log and snapshot."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import msgspec

from flashblocks.replicated_state.commands import Command

LogEntry = tuple[int, Command | None]
"""(term, command). The command is None in the no-op entry that starts a leader's term."""


class AppendEntries(msgspec.Struct, frozen=True):
    """Raft's AppendEntries request, which is a heartbeat if it has no entries."""

    term: int
    leader: str
    previous: int
    previous_term: int
    entries: tuple[LogEntry, ...]
    commit: int


@dataclass(slots=True)
class RaftDisk:
    """Raft state that survives a crash. `log[0]` has index `first`; earlier entries are covered by `snapshot`."""

    term: int = 0
    voted_for: str = ""
    first: int = 1
    log: list[LogEntry] = field(default_factory=list)
    snapshot: tuple[int, int, bytes] | None = None
    """(last included index, its term, the encoded replicated state)."""
    rejoining: bool = False
    """Whether the journal was lost, so that the member does not know which entries it had acknowledged."""

    def lose(self) -> None:
        """Discard all state, as when a damaged journal is set aside, and mark the member as rejoining."""
        self.term = 0
        self.voted_for = ""
        self.first = 1
        self.snapshot = None
        self.rejoining = True
        self.log.clear()

    @property
    def last_index(self) -> int:
        """Index of the newest entry."""
        return self.first + len(self.log) - 1

    @property
    def last_term(self) -> int:
        """Term of the newest entry."""
        return self.term_at(self.last_index) or 0

    def term_at(self, index: int) -> int | None:
        """Return an entry's term, or None if the entry is neither in the log nor the snapshot's last entry."""
        if index == 0:
            return 0
        if 0 <= index - self.first < len(self.log):
            return self.log[index - self.first][0]
        if self.snapshot is not None and self.snapshot[0] == index:
            return self.snapshot[1]
        return None

    def merge(self, agreed: int, entries: Sequence[LogEntry], committed: int) -> int:
        """Append entries after index `agreed`, truncating only on a term conflict. Return the new match index.

        Committed entries are never truncated; the assertion fails only on a bug in the model or in a mutant.
        """
        for entry in entries:
            position = agreed + 1 - self.first
            if position < len(self.log) and self.log[position][0] != entry[0]:
                assert agreed + 1 > committed, "a committed entry would be truncated"
                del self.log[position:]
            if position >= len(self.log):
                self.log.append(entry)
            agreed += 1
        return agreed

    def compact(self, applied: int, trailing: int, snapshot: Callable[[], bytes]) -> None:
        """Replace applied entries with a snapshot, keeping the last `trailing` of them in the log."""
        keep_from = applied - trailing
        if keep_from <= self.first:
            return
        term = self.term_at(applied)
        assert term is not None
        self.snapshot = (applied, term, snapshot())
        del self.log[: keep_from - self.first]
        self.first = keep_from

    def install(self, snapshot: tuple[int, int, bytes]) -> None:
        """Install a leader's snapshot, keeping any log entries that follow it."""
        index, term, _ = snapshot
        if self.term_at(index) == term:
            del self.log[: index + 1 - self.first]
        else:
            self.log.clear()
        self.first = index + 1
        self.snapshot = snapshot
