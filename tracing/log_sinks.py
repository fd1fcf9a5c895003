"""The queues of a process's log files, stdout and stderr. They are flushed when the process exits."""

import atexit
import io
import os
import select
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, TextIO

from flashblocks.tracing.rotating_file import RotatingFile, write_all
from flashblocks.tracing.sink_queue import Sink, SinkQueue

LOG_FILE_BYTES_MAX = 4 * 1024 * 1024
LOG_FILES_KEPT_MAX = 2
QUEUE_BYTES_MAX = 1024 * 1024
FILE_BATCH_BYTES_MAX = 128 * 1024
STREAM_BATCH_BYTES_MAX = select.PIPE_BUF  # larger writes would mix the lines of processes that share a pipe
FLUSH_S_MAX = 1.0
DESCRIPTORS = {Sink.STDOUT: 1, Sink.STDERR: 2}

_queues: dict[Path | Sink, SinkQueue[bytes]] = {}


def file_queue(path: Path) -> SinkQueue[bytes]:
    """Return the queue of a log file. The first failure to write the file is reported on stderr."""
    if path in _queues:
        return _queues[path]
    file = RotatingFile(path, LOG_FILE_BYTES_MAX, LOG_FILES_KEPT_MAX)
    has_failed = False

    def append(lines: list[bytes]) -> None:
        nonlocal has_failed
        try:
            file.append(b"".join(lines))
        except OSError as error:
            if not has_failed:
                has_failed = True
                stream_queue(Sink.STDERR).put(os.fsencode(f"WARNING: cannot write the log {path}: {error.strerror}\n"))
            raise

    queue = SinkQueue(Sink.LOG_FILE, append, capacity=QUEUE_BYTES_MAX, batch_max=FILE_BATCH_BYTES_MAX, size_of=len)
    queue.put(b"")  # opens the file
    return _queues.setdefault(path, queue)


def stream_queue(sink: Sink) -> SinkQueue[bytes]:
    """Return the queue of stdout or stderr."""

    def write(lines: list[bytes]) -> None:
        if getattr(sys, f"__{sink}__") is None:  # its descriptor may belong to another file by now
            raise OSError(f"the process was started without {sink}")
        write_all(DESCRIPTORS[sink], b"".join(lines))

    queue = SinkQueue(sink, write, capacity=QUEUE_BYTES_MAX, batch_max=STREAM_BATCH_BYTES_MAX, size_of=len)
    return _queues.setdefault(sink, queue)


def flush_logs(timeout_s: float = FLUSH_S_MAX) -> None:
    """Wait at most `timeout_s` until all lines have been written. Call it before `os._exit`."""
    deadline = time.monotonic() + timeout_s
    for queue in list(_queues.values()):
        queue.flush(deadline - time.monotonic())


atexit.register(flush_logs)


def reserve_standard_descriptors() -> None:
    """Open /dev/null in place of closed standard streams, so that native code never prints into a database."""
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= DESCRIPTORS[Sink.STDERR]:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)


def queue_standard_streams() -> None:
    """Send all that Python code prints to the process's stdout and stderr through their queues."""
    for sink, descriptor in DESCRIPTORS.items():
        stream = getattr(sys, sink)
        with suppress(OSError, ValueError):  # the stream is closed, or is no file
            if stream is not None and stream.fileno() == descriptor:
                queued = _QueuedStream(stream, stream_queue(sink))
                setattr(sys, sink, io.TextIOWrapper(queued, "utf-8", "backslashreplace", line_buffering=True))


class _QueuedStream(io.RawIOBase):
    def __init__(self, original: TextIO, queue: SinkQueue[bytes]) -> None:
        self.name = original.fileno()
        self._original = original
        self._queue = queue

    def write(self, data: Any) -> int:
        self._queue.put(bytes(data))
        return len(data)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._original.fileno()
