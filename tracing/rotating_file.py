"""The files of logs and spans. Writes can block, so they belong on the thread of a `SinkQueue`."""

import os
import select
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Any

from flashblocks.tracing.disk_budget import budget_of

BUDGET_CHECK_BYTES_MIN = 256 * 1024
BUDGET_CHECK_GROWTH = 4
"""A file's share shrinks when components are added. It is read again whenever the file has grown by this factor."""


class RotatingFile:
    """An append-only file that is rotated to `path.1` and so on, at `bytes_max` or at its share of the disk budget.

    It stays open, so that a process that has run out of file descriptors can still log that.
    """

    def __init__(self, path: Path, bytes_max: int, files_max: int) -> None:
        self._path = path
        self._bytes_max = bytes_max
        self._files_max = files_max
        self._budget = budget_of(path)
        self._check_at_bytes = 0
        self._descriptor = -1
        self._finalizer: weakref.finalize[Any, Any] | None = None  # None while the file is not open

    def append(self, lines: bytes) -> None:
        """Append all of `lines`, or append nothing and raise OSError."""
        size = self._open()
        if size + len(lines) > self._check_at_bytes:
            limit = self._enforce_budget()
            if size and size + len(lines) > limit:
                self._rotate()
                size = self._open()
                self._enforce_budget()
            self._check_at_bytes = min(limit, max(BUDGET_CHECK_BYTES_MIN, BUDGET_CHECK_GROWTH * size))
        try:
            write_all(self._descriptor, lines)
        except OSError:
            with suppress(OSError):
                os.ftruncate(self._descriptor, size)  # an unfinished line would corrupt the next one
            self._close()
            raise

    def _enforce_budget(self) -> int:
        """Return the size at which to rotate."""
        if self._budget is not None:
            with suppress(OSError):
                return min(self._bytes_max, self._budget.enforce(self._path))
        return self._bytes_max

    def _open(self) -> int:
        """Open the file if it is closed, or was moved or deleted, and return its size."""
        if self._finalizer is not None:
            with suppress(FileNotFoundError):
                if os.path.samestat(status := os.fstat(self._descriptor), self._path.stat()):
                    return status.st_size
            self._close()
        is_first = self._descriptor < 0  # later, the data directory may have been removed on purpose
        self._path.parent.mkdir(parents=is_first, exist_ok=True)
        self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NONBLOCK, 0o644)
        self._finalizer = weakref.finalize(self, os.close, self._descriptor)
        self._finalizer.atexit = False  # the last lines are written at exit
        return os.fstat(self._descriptor).st_size

    def _close(self) -> None:
        if self._finalizer is not None:
            self._finalizer()
            self._finalizer = None

    def _rotate(self) -> None:
        for number in range(self._files_max - 1, 0, -1):
            with suppress(FileNotFoundError):
                os.replace(f"{self._path}.{number - 1}" if number > 1 else self._path, f"{self._path}.{number}")


def write_all(descriptor: int, data: bytes) -> None:
    """Write all of `data`, waiting even if the descriptor is non-blocking."""
    while data:
        try:
            data = data[os.write(descriptor, data) :]
        except BlockingIOError:
            writable = select.poll()
            writable.register(descriptor, select.POLLOUT)
            writable.poll()
