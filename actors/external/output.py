"""The output of an external binary. It passes through the log's queue, so the binary never waits for the disk."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path

from flashblocks.tracing.log_sinks import file_queue

READ_BYTES_MAX = 64 * 1024  # a pipe's capacity
TAIL_LINES = 12
TAIL_BYTES_MAX = 4096


class ProgramOutput:
    """Copies what programs write to `descriptor` into a rotated log file. Needs a running event loop."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._queue = file_queue(path)
        self._tail = b""
        self._reader, self.descriptor = os.pipe()
        os.set_blocking(self._reader, False)
        asyncio.get_running_loop().add_reader(self._reader, self._read)

    def tail(self) -> str:
        """Return the last lines, for an error message."""
        self._read()
        lines = self._tail.decode(errors="replace").splitlines()[-TAIL_LINES:]
        return "\n  ".join([f"last lines of {self._path}:", *lines])

    def close(self) -> None:
        """Copy the remaining output and close the pipe. Idempotent."""
        if self._reader >= 0:
            self._read()
            asyncio.get_running_loop().remove_reader(self._reader)
            os.close(self._reader)
            os.close(self.descriptor)
            self._reader = -1

    def _read(self) -> None:
        with suppress(OSError):  # the pipe is empty or closed
            data = os.read(self._reader, READ_BYTES_MAX)
            self._tail = (self._tail + data)[-TAIL_BYTES_MAX:]
            self._queue.put(data)
