"""Read the directory of a member that is not running. Unlike `Journal`, this module repairs and writes nothing."""

from contextlib import suppress
from functools import partial
from pathlib import Path

from flashblocks.raft.consensus import COMMAND_ENTRY_PREFIX
from flashblocks.raft.journal import EMPTY_LOG_INDEX, SNAPSHOT_FILE, JournalDamaged, NewerFormat, read_sector_if_intact
from flashblocks.raft.membership import Configuration
from flashblocks.raft.records import CorruptSegment, Record, RecordKind, has_newer_format, read_segment
from flashblocks.raft.rejoin import MEMBERS_FILE
from flashblocks.raft.snapshot_format import SnapshotDecoder
from flashblocks.raft.snapshots import CHUNK_BYTES
from flashblocks.replicated_state.commands import CommandError, decode_command
from flashblocks.replicated_state.state import ReplicatedState
from flashblocks.replicated_state.state_machine import StateMachine


def replay_log(directory: Path, machine: StateMachine) -> ReplicatedState | None:
    """Return the state after the member's last entry, committed or not; None if its log is empty or damaged.

    Args:
        machine: A state machine at the block on which the log begins.

    Raises:
        NewerFormat: If a newer release wrote the log.
    """
    try:
        applied = _install_snapshot(directory / SNAPSHOT_FILE, machine)
        entries = _read_entries_after(directory, applied)
    except JournalDamaged, CorruptSegment:
        return None
    if [each.index for each in entries] != list(range(applied + 1, applied + 1 + len(entries))):
        return None
    try:
        for each in entries:
            if each.payload.startswith(COMMAND_ENTRY_PREFIX):
                machine.apply(decode_command(each.payload[1:]))
    except CommandError as error:
        raise NewerFormat(f"{directory} has a command that is unknown to this release ({error})") from error
    return machine.state if entries or applied > EMPTY_LOG_INDEX else None


def read_configuration(directory: Path) -> Configuration:
    """Return the membership that the member has stored. It is empty if the file is damaged, or not written yet."""
    return read_sector_if_intact(directory / MEMBERS_FILE, Configuration) or Configuration()


def _install_snapshot(path: Path, machine: StateMachine) -> int:
    """Continue from the snapshot, if there is one, and return the index of the last entry that is applied."""
    decoder = SnapshotDecoder(str(path))
    with suppress(FileNotFoundError), path.open("rb") as file:
        for chunk in iter(partial(file.read, CHUNK_BYTES), b""):
            decoder.feed(chunk)
        snapshot = decoder.finish()
        machine.continue_from(snapshot.state)
        return snapshot.header.last[1]
    return EMPTY_LOG_INDEX


def _read_entries_after(directory: Path, applied: int) -> list[Record]:
    entries: list[Record] = []
    paths = sorted(directory.glob(f"log-{'[0-9]' * 8}.segment"))
    for path in paths:
        data = path.read_bytes()
        if has_newer_format(data):
            raise NewerFormat(f"{path} has an unknown format")
        for record in read_segment(data, int(path.stem.removeprefix("log-")), last=path == paths[-1]):
            if record.kind is RecordKind.ENTRY and record.index > applied:
                entries.append(record)
            while record.kind is RecordKind.TRUNCATE and entries and entries[-1].index >= record.index:
                entries.pop()
    return entries
