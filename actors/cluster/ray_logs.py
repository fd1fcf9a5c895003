"""Keeps the logs of a Ray instance that we started within their part of the disk budget.

Ray limits only the size of each file, and every restart of an actor leaves five more files behind.
"""

import os
import re
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import psutil

from flashblocks.actors.component.processes import is_alive
from flashblocks.tracing.disk_budget import RAY_LOGS_BYTES_MAX
from flashblocks.wire.durable import write_file

TRIM_INTERVAL_S = 30.0
LATEST_SESSION = "session_latest"  # a link in Ray's temporary directory
ROTATION_VARIABLE = "RAY_ROTATION_MAX_BYTES"
BLOCK_BYTES = 512
FILE_BYTES_MIN = 4096  # counted for an empty file, which limits their number
TAIL_BYTES = 64 * 1024
SESSION_OPTION = "--session_dir="
ROTATED_FILE = re.compile(r".*\.\d+(\.log|\.out|\.err)?")
WORKER_FILE = re.compile(r".*[-_](?P<pid>\d{1,7})\.(log|out|err)")


def session_of(pids: Iterable[int]) -> Path | None:
    """Return the session directory of the raylet among *pids*. On a worker, the head has chosen it."""
    for pid in pids:
        with suppress(psutil.Error):
            for word in psutil.Process(pid).cmdline():
                if word.startswith(SESSION_OPTION):
                    return Path(word.removeprefix(SESSION_OPTION))
    return None


def record_session(listing: Path, session: Path) -> list[Path]:
    """Add a session to the file that lists our own, and return those that still exist, the newest last.

    The other sessions in Ray's temporary directory may be another program's.
    """
    sessions = [session]
    with suppress(OSError):
        listed = (Path(os.fsdecode(line)) for line in listing.read_bytes().splitlines())
        sessions[:0] = [each for each in listed if each != session and each.is_absolute() and each.is_dir()]
    with suppress(OSError):  # a full disk must not keep Ray from being restarted
        write_file(listing, b"\n".join(map(os.fsencode, sessions)))
    return sessions


def trim_ray_logs(sessions: Iterable[Path], own_log: Path, bytes_max: int = RAY_LOGS_BYTES_MAX) -> None:
    """Trim the logs of Ray's *sessions*, of which the last is running, and the log of the process that started Ray.

    Files that are no longer written keep a quarter of *bytes_max*, and the oldest are deleted. The others keep half,
    and the largest are cut to their last lines. The rest is for the growth until the next call.
    """
    current = _file_statuses([own_log])
    finished: dict[Path, os.stat_result] = {}
    for age, session in enumerate(reversed(list(sessions))):
        paths = (Path(parent, name) for parent, _, names in os.walk(session / "logs") for name in names)
        for path, status in _file_statuses(paths).items():
            (finished if age or _is_finished(path.name) else current)[path] = status

    excess = sum(map(_used_bytes, finished.values())) - bytes_max // 4
    for path, status in sorted(finished.items(), key=lambda item: item[1].st_mtime_ns):
        if excess > 0:
            with suppress(OSError):
                path.unlink()
                excess -= _used_bytes(status)

    excess = sum(map(_used_bytes, current.values())) - bytes_max // 2
    for path, status in sorted(current.items(), key=lambda item: -_used_bytes(item[1])):
        if excess > 0:
            with suppress(OSError):
                _cut_to_tail(path)
                excess -= _used_bytes(status) - TAIL_BYTES


def _file_statuses(paths: Iterable[Path]) -> dict[Path, os.stat_result]:
    found = {}
    for path in paths:
        with suppress(OSError):
            if stat.S_ISREG((status := path.lstat()).st_mode):
                found[path] = status
    return found


def _is_finished(name: str) -> bool:
    worker = WORKER_FILE.fullmatch(name)
    return not is_alive(int(worker["pid"])) if worker else bool(ROTATED_FILE.fullmatch(name))


def _used_bytes(status: os.stat_result) -> int:
    """Count blocks, because a writer that does not append leaves a hole in a file that was cut."""
    return max(FILE_BYTES_MIN, status.st_blocks * BLOCK_BYTES)


def _cut_to_tail(path: Path) -> None:
    """Cut a file in place, since its writer keeps it open."""
    with path.open("a+b") as file:
        file.seek(-TAIL_BYTES, os.SEEK_END)
        tail = file.read().partition(b"\n")[2]
        file.truncate(0)
        file.write(tail)
