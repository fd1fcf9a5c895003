"""Restore a member's state from its own snapshot and journal, or from a snapshot sent by the leader."""

from collections.abc import Callable

from flashblocks.raft.compaction import CompactionPolicy
from flashblocks.raft.journal import SNAPSHOT_FILE, Journal, JournalDamaged, LogEntry
from flashblocks.raft.membership import Membership, MembershipOverlay
from flashblocks.raft.replication import term_at
from flashblocks.raft.settings import RaftSettings
from flashblocks.raft.snapshot_format import Snapshot, SnapshotEncoder, SnapshotHeader
from flashblocks.raft.snapshots import SnapshotStore
from flashblocks.raft.syncobj import Library, clock
from flashblocks.replicated_state.commands import StateChange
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
        oldest_needed_index: Callable[[], int],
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
        self._oldest_needed_index = oldest_needed_index
        self._entry_before_snapshot: LogEntry = journal[0]  # for a log that begins at the snapshot's last entry
        self._compaction = CompactionPolicy(settings, journal)
        self.snapshots = SnapshotStore(
            settings.data_dir / SNAPSHOT_FILE, self.take_snapshot, self._first_index_to_keep, self._on_receiving, clock
        )
        library.use_snapshots(self.snapshots)
        journal.free_segment = self.snapshots.free_later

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
        snapshot = self.snapshots.take_received()
        if snapshot.header.last[1] > self._library.last_applied:
            self._install_snapshot(snapshot)

    def _restore_members(self, snapshot_overlay: MembershipOverlay, index: int) -> None:
        if self._membership.restore(snapshot_overlay, index, self._journal):
            self._on_members_changed()

    def _install_snapshot(self, snapshot: Snapshot) -> None:
        try:
            restored = self._state_machine.install(snapshot.state)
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
        self._entry_before_snapshot = header.previous
        self._library.last_applied = index
        self._library.commit_index = max(index, self._library.commit_index)
        self.replayed_to = max(index, self.replayed_to)
        self._on_change_applied(restored, True)
        self._restore_members(header.members, index)

    def is_compaction_due(self) -> bool:
        """Return whether to write a snapshot and compact the log."""
        return self._compaction.is_due(
            self._state_machine.state, self._library.last_applied, self.snapshots.stored_index
        )

    def take_snapshot(self) -> SnapshotEncoder:
        """Return the applied state with its position in the log."""
        index = self._library.last_applied
        position = index - self._journal[0][1]
        previous = self._journal.read(index - 1) if position else self._entry_before_snapshot
        header = SnapshotHeader(previous, self._journal.read(index), self._membership.overlay(index))
        return SnapshotEncoder(header, self._state_machine.state)

    def _first_index_to_keep(self, snapshot_index: int) -> int:
        return self._compaction.first_index_to_keep(snapshot_index, self._oldest_needed_index())

    def _on_receiving(self, snapshot_index: int) -> None:
        """Make room for the blocks of a snapshot that is going to replace the state."""
        if snapshot_index > self._library.last_applied:
            self._state_machine.drop_extra_blocks()
