"""Protects the files of a running single-machine cluster from cleaners of the temporary directory."""

import fcntl
import os
import re
import stat
from contextlib import suppress
from pathlib import Path

from flashblocks.actors.cluster.plan import JWT_FILE, RAFT_PASSWORD_FILE
from flashblocks.actors.cluster.ray_actor import WAKE_PIPE
from flashblocks.actors.cluster.ray_environment import TOKEN_FILE
from flashblocks.actors.cluster.reaper import is_running
from flashblocks.actors.cluster.run_directory import PID_FILES_DIRECTORY, RunDirectory
from flashblocks.actors.component.event_reports import EVENT_SOCKET
from flashblocks.actors.local.fast_start.preloaded_workers import LAUNCHER_FILE
from flashblocks.tracing.disk_budget import RECORD_FILE
from flashblocks.wire.durable import write_file

KEPT_PATTERNS = (
    "*.json",
    ".flashblocks-run-*",
    "requests",
    EVENT_SOCKET,
    TOKEN_FILE,
    LAUNCHER_FILE,
    f"i*/{LAUNCHER_FILE}",  # of the installations that a rollout has added
    PID_FILES_DIRECTORY,
    f"{PID_FILES_DIRECTORY}/[!.]*",  # the wake pipe, and the records without which no fault signals a process
    "r/session_[0-9]*/*.json",
    "r/session_[0-9]*/*_port_*[0-9a-f]",
    "r/session_[0-9]*/logs",
    "r/session_[0-9]*/sockets/*",
    "data/*.json",
    f"data/{RECORD_FILE}",
    f"data/{JWT_FILE}",
    f"data/{RAFT_PASSWORD_FILE}",
)
"""What commands and restarted components need. Of these, the cluster itself removes only files in `pids`."""
PRIVATE_MODE = 0o700
IDENTITY = re.compile(r"(?<= )\d+:\d+$")


class RunFileKeeper:
    """Locks the run directory, which makes systemd-tmpfiles skip it, and restores what another cleaner deletes.

    It holds a descriptor of each file, so that the file outlives its name. A regular file is restored as a copy. A
    socket or a pipe cannot be copied, so it is restored as a symbolic link to that descriptor in ``/proc``.
    """

    def __init__(self, directory: RunDirectory) -> None:
        self._root = directory.path
        self._wake_pipe = directory.pid_dir / WAKE_PIPE
        self._descriptors: dict[Path, int] = {}

    def restore(self) -> bool:
        """Restore the deleted files, note the new ones, and return whether any was deleted. Raises OSError."""
        missing = [path for path in self._descriptors if not path.exists()]
        for path in filter(self._records_no_process, missing.copy()):  # `scale` or a restart has removed it
            missing.remove(path)
            os.close(self._descriptors.pop(path))
        if missing == [self._wake_pipe]:
            os.close(self._descriptors.pop(missing.pop()))
        if missing:
            self._restore_private_directories()
        for path in missing:
            _restore_file(path, self._descriptors[path])
        self._hold(self._root, os.O_RDONLY)
        with suppress(OSError):  # a cleaner has the lock for a moment, or the file system has no locks
            fcntl.flock(self._descriptors[self._root], fcntl.LOCK_SH | fcntl.LOCK_NB)
        for pattern in KEPT_PATTERNS:
            for path in self._root.glob(pattern):
                with suppress(FileNotFoundError):
                    self._hold(path, os.O_PATH)
        return bool(missing)

    def close(self) -> None:
        """Release the lock and the files."""
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])

    def _records_no_process(self, path: Path) -> bool:
        if path.parent != self._wake_pipe.parent or path == self._wake_pipe:
            return False
        return not any(map(is_running, IDENTITY.findall(Path(f"/proc/self/fd/{self._descriptors[path]}").read_text())))

    def _restore_private_directories(self) -> None:
        for path in (self._root.parent, self._root):
            path.mkdir(PRIVATE_MODE, exist_ok=True)
            if path.lstat().st_uid != os.getuid():  # never write the secrets into another user's directory
                raise PermissionError(f"another user has created {path}")
            path.chmod(PRIVATE_MODE)  # a component may have created it first, for its log

    def _hold(self, path: Path, flags: int) -> None:
        old = self._descriptors.get(path)
        if old is None or not os.path.samestat(os.fstat(old), path.stat()):
            self._descriptors[path] = os.open(path, flags)
            if old is not None:
                os.close(old)


def _restore_file(path: Path, descriptor: int) -> None:
    mode = os.fstat(descriptor).st_mode
    held = Path(f"/proc/{os.getpid()}/fd/{descriptor}")
    path.parent.mkdir(parents=True, exist_ok=True)
    if stat.S_ISDIR(mode):
        path.mkdir(exist_ok=True)
    elif stat.S_ISREG(mode):
        write_file(path, held.read_bytes(), durable=False, private=True)
        path.chmod(stat.S_IMODE(mode))
    else:
        path.symlink_to(held)
