"""Restore a member's state from its own snapshot and journal, or from a snapshot sent by the leader."""

from __future__ import annotations

from collections.abc import Callable

from flashblocks.raft.journal import SNAPSHOT_FILE, Journal, JournalDamaged, NewerFormat
from flashblocks.raft.membership import Membership, MembershipOverlay
from flashblocks.raft.replication import term_at
from flashblocks.raft.settings import RaftSettings
from flashblocks.raft.snapshots import Snapshot, SnapshotStore, first_index_to_keep
from flashblocks.raft.syncobj import Library, clock
from flashblocks.replicated_state.commands import StateChange
from flashblocks.replicated_state.state import NewerSnapshot
from flashblocks.replicated_state.state_machine import SnapshotError, StateMachine


class MisnumberedLog(JournalDamaged):
    """An earlier release took the genesis block for block 0, so it rejected every block, and the log can be dropped.

    Correcting the snapshot instead would let members diverge: each would accept the rejected entries after its own.
    """


class Restorer:
    """Owns a member's snapshots, and restores its log, state and membership from them. Runs on the Raft thread."""

    def __init__(
        self,
        settings: RaftSettings,
        journal: Journal,
        library: Library,
        membership: Membership,
        state_machine: StateMachine,
        on_change_applied: Callable[[StateChange, bool], None],
        on_members_changed: Callable[[], None],
    ) -> None:
        self._settings = settings
        self._journal = journal
        self._library = library
        self._membership = membership
        self._state_machine = state_machine
        self._on_change_applied = on_change_applied
        self._on_members_changed = on_members_changed
        self.replayed_to = journal.last_index
        """Entries up to this index were committed before this member applies them, so their changes are old news."""
        self.snapshots = SnapshotStore(
            settings.data_dir / SNAPSHOT_FILE,
            get_state=lambda: state_machine.state,
            first_index_to_keep=self._first_index_to_keep,
            overlay=membership.overlay,
            backlog_bytes=library.transport.backlog_bytes,
            on_no_chunk=library.skip_member,
            on_damaged=self._write_snapshot,
            clock=clock,
        )
        library.use_snapshots(self.snapshots)

    def restore_from_disk(self) -> None:
        """Restore this member's own snapshot, if it has one. Raises JournalDamaged if the journal does not fit it."""
        snapshot = self.snapshots.load()
        if snapshot is None:
            if self._journal[0][1] != 1:
                raise JournalDamaged(f"the journal begins at entry {self._journal[0][1]} and there is no snapshot")
            self._restore_members(MembershipOverlay(), 0)
            return
        _, index, term = snapshot.header.last
        if self._journal[0][1] > index:
            raise JournalDamaged(f"the snapshot ends at entry {index}, the journal begins at {self._journal[0][1]}")
        self._install_snapshot(snapshot)
        self._library.term = max(self._library.term, term)

    def restore_received(self) -> None:
        """Install the snapshot that a leader has just sent, unless this member has applied more."""
        snapshot = self.snapshots.load()
        assert snapshot is not None
        if snapshot.header.last[1] > self._library.last_applied:
            self._install_snapshot(snapshot)

    def _restore_members(self, snapshot_overlay: MembershipOverlay, index: int) -> None:
        if self._membership.restore(snapshot_overlay, index, self._journal):
            self._on_members_changed()

    def _install_snapshot(self, snapshot: Snapshot) -> None:
        try:
            restored = self._state_machine.restore(snapshot.state_bytes)
        except NewerSnapshot as error:
            raise NewerFormat(str(error)) from error
        except SnapshotError as error:
            raise JournalDamaged(str(error)) from error
        number = self._settings.genesis_number
        if number and self._state_machine.head == (0, self._settings.genesis_hash):
            raise MisnumberedLog(
                f"the log has no block, because it began at block 0 instead of {number}; if no leader is elected "
                "once all conductors run this release, start them all with empty data directories"
            )
        header = snapshot.header
        _, index, term = header.last
        # A log that has the snapshot's last entry stays, because later entries may be acknowledged (Raft, section 7).
        if term_at(self._journal, index) != term:
            self._journal.clear()
            self._journal.add(*header.previous)
            self._journal.add(*header.last)
            self._library.commit_index = self.replayed_to = index
        self._library.last_applied = index
        self._library.commit_index = max(index, self._library.commit_index)
        self.replayed_to = max(index, self.replayed_to)
        self._on_change_applied(restored, True)
        self._restore_members(header.members, index)

    def _first_index_to_keep(self) -> int:
        applied = self._library.last_applied - 1
        return first_index_to_keep(
            self._journal, applied, self._settings.trailing_entries, self._settings.trailing_bytes_max
        )

    def _write_snapshot(self) -> None:
        """Write a snapshot now. PySyncObj would write none until another entry has been applied."""
        position = self._library.last_applied - self._journal[0][1]
        self.snapshots.serialize((None, self._journal[position], self._journal[position - 1], None), 0)
