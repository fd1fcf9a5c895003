"""File damage from a crash or a bad disk: a torn log tail, a corrupted byte, a zeroed block, or a wiped directory.

The processes are stopped while their files are damaged and are then killed, so they restart on the damaged files.
"""

import shutil
import signal
from collections.abc import Callable, Sequence
from pathlib import Path

from flashblocks.actors.cluster.undo import Undo, remove_paths
from flashblocks.actors.hosts.signalling import send_signal
from flashblocks.chaos.faults.process import Fault, Suspension, Victim, wait_until_restored
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import DrillError, DrillTarget
from flashblocks.raft.records import SECTOR_BYTES, RecordKind, encode_record

TORN_BYTES = 37
"""Longer than a record header and shorter than any record, so the tear lands inside the last record."""
ALTERED_MASK = 0x5A
BLOCK_BYTES = 4096

DamageFunction = Callable[[Path], None]


class FileDamage(Fault):
    """Kill some actors of a group and damage their files before they restart."""

    def __init__(
        self, target: DrillTarget, kind: str, affected: Sequence[Victim], damage_files: DamageFunction
    ) -> None:
        self.kind = kind
        self.victims = list(affected)
        self._target = target
        self._damage_files = damage_files
        self._suspension = Suspension(target)
        self._disarm = Undo()  # for the fault points that subclasses arm

    async def inject(self) -> None:
        """Stop the processes, damage their files, then kill them. Raises DrillError if there is no file to damage."""
        data_dir = Path(self._target.endpoints().data_dir)
        self._suspension.stop(victim.pid for victim in self.victims)
        for victim in self.victims:
            self._damage_files(data_dir / victim.group / victim.actor)
        for victim in self.victims:
            send_signal(self._target.pid_dir, victim.pid, signal.SIGKILL)

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until the processes have restarted and their group is in sync."""
        return await wait_until_restored(self._target, {victim: victim.pid for victim in self.victims}, run)

    def abandon(self) -> None:
        """Resume any process that is still stopped, and disarm the fault points."""
        self._suspension.run()
        self._disarm.run()

    def _arm_fault_points(self, markers: Sequence[Path]) -> None:
        self._disarm.arm(remove_paths, list(map(str, markers)))
        for marker in markers:
            marker.touch()


def tear_last_record(directory: Path) -> None:
    """Cut off the end of the last record in the newest log segment, as an interrupted write would."""
    log = newest_segment(directory)
    content = log.read_bytes()
    used = len(content.rstrip(b"\0"))
    with open(log, "r+b") as file:
        if used == len(content):
            file.truncate(max(0, used - TORN_BYTES))
        else:  # the segment is preallocated, so unwritten bytes are zero
            file.seek(max(0, used - TORN_BYTES))
            file.write(bytes(TORN_BYTES))


def tear_next_record(directory: Path) -> None:
    """Begin one more record in the Raft journal. Cutting off one that was synced would be damage, not a torn write."""
    log = newest_segment(directory)
    with open(log, "r+b") as file:
        file.seek(len(log.read_bytes().rstrip(b"\0")))
        file.write(b"".join(encode_record(RecordKind.ENTRY, 0, 0, b"torn" * TORN_BYTES))[:-TORN_BYTES])


def zero_middle_block(directory: Path) -> None:
    """Zero a block's worth of bytes from the middle of the written part of the newest log segment."""
    log = newest_segment(directory)
    with open(log, "r+b") as file:
        file.seek(len(log.read_bytes().rstrip(b"\0")) // 2 // SECTOR_BYTES * SECTOR_BYTES)
        file.write(bytes(BLOCK_BYTES))


def corrupt_middle_byte(directory: Path) -> None:
    """Corrupt one byte in the middle of the written part of the newest log segment."""
    log = newest_segment(directory)
    used = len(log.read_bytes().rstrip(b"\0"))
    with open(log, "r+b") as file:
        file.seek(used // 2)
        (byte,) = file.read(1)
        file.seek(used // 2)
        file.write(bytes([byte ^ ALTERED_MASK]))


def wipe_directory(directory: Path) -> None:
    """Delete the directory's contents, as if the machine had been replaced."""
    for entry in directory.iterdir():
        if entry.is_dir():
            shutil.rmtree(entry)
        else:
            entry.unlink()


def newest_segment(directory: Path) -> Path:
    """Return the most recently written segment of a journal or chain store. Raises DrillError if there is none.

    Both number their segments, so a crash would damage the non-empty segment with the highest number.
    """
    segments = [path for path in directory.rglob("*") if path.is_file() and path.suffix in (".log", ".segment")]
    written = [path for path in segments if path.read_bytes().strip(b"\0")]
    if not written:
        raise DrillError(f"no log segment to damage in {directory}")
    return max(written, key=lambda path: path.name)
