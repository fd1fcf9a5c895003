"""Restore a member's state from its own snapshot and journal, or from a snapshot sent by the leader."""

from __future__ import annotations

from flashblocks.raft.elections import ConsensusListener
from flashblocks.raft.journal import Journal, JournalDamaged, NewerFormat
from flashblocks.raft.membership import Membership, MembershipOverlay
from flashblocks.raft.replication import term_at
from flashblocks.raft.settings import RaftSettings
from flashblocks.raft.snapshots import Snapshot, SnapshotHeader, SnapshotStore, first_index_to_keep
from flashblocks.replicated_state.state import NewerSnapshot
from flashblocks.replicated_state.state_machine import SnapshotError, StateMachine


class RestoreMixin:
    """The part of `Consensus` that restores log, state and membership from a snapshot. Runs on the Raft thread."""

    state_machine: StateMachine
    membership: Membership
    _settings: RaftSettings
    _journal: Journal
    _listener: ConsensusListener
    _snapshots: SnapshotStore
    _replayed_to: int
    _SyncObj__raftLastApplied: int
    _SyncObj__raftCommitIndex: int
    _SyncObj__raftCurrentTerm: int

    def _apply_membership(self) -> None:
        raise NotImplementedError

    def _restore_from_disk(self) -> None:
        snapshot = self._snapshots.load()
        if snapshot is None:
            if self._journal[0][1] != 1:
                raise JournalDamaged(f"the journal begins at entry {self._journal[0][1]} and there is no snapshot")
            self._restore_members(MembershipOverlay(), 0)
            return
        self._install_snapshot(snapshot)
        _, index, term = snapshot.header.last
        if self._journal[0][1] > index + 1:
            raise JournalDamaged(f"the snapshot ends at entry {index}, the journal begins at {self._journal[0][1]}")
        if term_at(self._journal, index) != term:
            self._replace_log(snapshot.header)
        self._restore_members(snapshot.header.members, index)
        self._SyncObj__raftCurrentTerm = max(self._SyncObj__raftCurrentTerm, term)

    def _restore_members(self, snapshot_overlay: MembershipOverlay, index: int) -> None:
        if self.membership.restore(snapshot_overlay, index, self._journal):
            self._apply_membership()

    def _install_snapshot(self, snapshot: Snapshot) -> None:
        try:
            restored = self.state_machine.restore(snapshot.state_bytes)
        except NewerSnapshot as error:
            raise NewerFormat(str(error)) from error
        except SnapshotError as error:
            raise JournalDamaged(str(error)) from error
        index = snapshot.header.last[1]
        self._SyncObj__raftLastApplied = index
        self._SyncObj__raftCommitIndex = max(index, self._SyncObj__raftCommitIndex)
        self._replayed_to = max(index, self._replayed_to)
        self._listener.on_change_applied(restored, True)

    def _replace_log(self, header: SnapshotHeader) -> None:
        self._journal.clear()
        self._journal.add(*header.previous)
        self._journal.add(*header.last)
        self._SyncObj__raftCommitIndex = self._replayed_to = header.last[1]

    def _first_index_to_keep(self) -> int:
        applied = self._SyncObj__raftLastApplied - 1
        return first_index_to_keep(
            self._journal, applied, self._settings.trailing_entries, self._settings.trailing_bytes_max
        )

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:
        """Install the snapshot that a leader has just sent."""
        snapshot = self._snapshots.load()
        assert snapshot is not None and clearJournal
        applied = self._SyncObj__raftLastApplied
        if snapshot.header.last[1] <= applied:
            # The snapshot is older than the applied state. PySyncObj next reports the log's end as matching, so keep
            # only the entries known to match.
            self._journal.deleteEntriesFrom(applied + 1 - self._journal[0][1])
            return
        self._install_snapshot(snapshot)
        self._replace_log(snapshot.header)
        self._restore_members(snapshot.header.members, snapshot.header.last[1])
