"""The host's side of a backup: read a running client's store and other files as they were at one moment.

A child process reads them, because a damaged database can crash its reader. It exits if the command stops reading, as
the client cannot reuse the pages of its database while they are being copied.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import BinaryIO

import msgspec

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.host_requests import HostPaths
from flashblocks.actors.component.open_files import raise_open_files_limit
from flashblocks.actors.operations.backup_files import CHUNK_BYTES
from flashblocks.execution.chain.database import DATABASE_FILE, DatabaseSnapshot
from flashblocks.execution.chain.store import FORMAT_FILE, SEGMENT_PATTERN, StoreError

IDLE_S_MAX = 120
NICENESS = 10


class Chunk(msgspec.Struct, frozen=True, array_like=True):
    """The next part of a file, by its path in the data directory. `total_bytes` estimates the size of all files."""

    name: str
    content: bytes
    total_bytes: int


_readers: dict[str, tuple[subprocess.Popen[bytes], Connection]] = {}  # by the id of a copy; at most one


def start_copy(host: HostPaths, copy: str, store: str, names: list[str]) -> None:
    """Begin to read the chain store in the directory `store`, if given, and those files in `names` that exist."""
    stop_copy(host)
    reading, writing = os.pipe()
    connection = Connection(reading, writable=False)
    with open(writing, "wb") as output:
        command = [sys.executable, "-P", "-m", __name__, str(host.data_dir), store, *names]
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.PIPE)
    _readers[copy] = process, connection


def read_copy(host: HostPaths, copy: str) -> bytes:
    """Return the next encoded `Chunk`, or nothing after the last one. Raises ClusterError if the copy has failed."""
    if copy not in _readers:
        raise ClusterError("the copy was stopped")
    process, connection = _readers[copy]
    with suppress(EOFError, OSError):
        return connection.recv_bytes()
    _, errors = process.communicate()
    stop_copy(host)
    if process.returncode:
        lines = errors.decode(errors="replace").splitlines()
        raise ClusterError(lines[-1] if lines else f"the reader exited with status {process.returncode}")
    return b""


def stop_copy(host: HostPaths) -> None:
    """End the copy that is running on this host, if any."""
    while _readers:
        _, (process, connection) = _readers.popitem()
        with process, connection:
            process.kill()


def read_chunks(data_dir: Path, store: str, names: list[str]) -> Iterator[Chunk]:
    """Yield the content of a store and of other files. Raises StoreError or OSError."""
    with ExitStack() as stack:
        files: dict[str, BinaryIO] = {}

        def open_files(paths: list[Path]) -> None:
            for path in paths:
                with suppress(FileNotFoundError):
                    if (name := str(path.relative_to(data_dir))) not in files:
                        files[name] = stack.enter_context(path.open("rb"))

        snapshot = None
        if store:
            # The log must cover the database: pruning may delete old segments, and new ones may begin.
            open_files(sorted((data_dir / store).glob(SEGMENT_PATTERN)))
            snapshot = stack.enter_context(closing(DatabaseSnapshot(data_dir / store / DATABASE_FILE)))
            open_files([*sorted((data_dir / store).glob(SEGMENT_PATTERN)), data_dir / store / FORMAT_FILE])
        open_files([data_dir / name for name in names])
        sizes = {name: os.fstat(file.fileno()).st_size for name, file in files.items()}
        total = sum(sizes.values()) + (snapshot.size_bytes if snapshot else 0)
        if snapshot is not None:
            yield from (Chunk(f"{store}/{DATABASE_FILE}", content, total) for content in _read_snapshot(snapshot))
            snapshot.close()
        for name, size in sizes.items():
            for at in range(0, size, CHUNK_BYTES):
                yield Chunk(name, files[name].read(min(CHUNK_BYTES, size - at)), total)


def _read_snapshot(snapshot: DatabaseSnapshot) -> Iterator[bytes]:
    reading, writing = os.pipe()

    def write() -> None:
        with open(writing, "wb"):
            snapshot.write_to(writing)

    with ThreadPoolExecutor(1) as thread, open(reading, "rb") as pipe:
        written = thread.submit(write)
        while content := pipe.read(CHUNK_BYTES):
            yield content
        written.result()


def main(arguments: list[str]) -> str | None:
    """Write the chunks of DATA_DIR STORE NAME… to stdout, and return an error message if that fails."""
    data_dir, store, *names = arguments
    os.nice(NICENESS)
    raise_open_files_limit()
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    output = Connection(os.dup(sys.stdout.fileno()), readable=False)
    try:
        for chunk in read_chunks(Path(data_dir), store, names):
            signal.alarm(IDLE_S_MAX)
            output.send_bytes(msgspec.msgpack.encode(chunk))
    except (OSError, StoreError) as error:
        return str(error)
    return None


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
