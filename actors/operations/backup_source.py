"""The host's side of a backup: read a running client's store and other files as they were at one moment.

A child process reads them, because a damaged database can crash its reader. The client cannot reuse the pages of its
database while they are being copied, so its file grows and never shrinks again. The child therefore exits if the
command stops reading, and reads ahead into a temporary file if the command is slow.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from itertools import islice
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
READ_AHEAD_AFTER_S = 30.0
READ_AHEAD_CHUNKS = 32  # for each chunk that is sent
READ_AHEAD_FREE_BYTES_MIN = 2 << 30  # left to the client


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
            contents = stack.enter_context(closing(_read_snapshot(snapshot)))
            for content in _read_ahead(contents, data_dir / store):
                yield Chunk(f"{store}/{DATABASE_FILE}", content, total)
        for name, size in sizes.items():
            for at in range(0, size, CHUNK_BYTES):
                yield Chunk(name, files[name].read(min(CHUNK_BYTES, size - at)), total)


def _read_ahead(contents: Iterator[bytes], directory: Path) -> Iterator[bytes]:
    """Yield the same bytes. Once that has taken long, consume them faster, as far as `directory` has space."""
    slow_from_s = time.monotonic() + READ_AHEAD_AFTER_S
    for content in contents:
        yield content
        if time.monotonic() >= slow_from_s and _has_space(directory):
            with tempfile.TemporaryFile(dir=directory) as spool:
                sent_bytes = 0
                while True:
                    if _has_space(directory):
                        spool.writelines(islice(contents, READ_AHEAD_CHUNKS))
                        spool.flush()
                    if not (spooled := os.pread(spool.fileno(), CHUNK_BYTES, sent_bytes)):
                        break
                    sent_bytes += len(spooled)
                    yield spooled


def _has_space(directory: Path) -> bool:
    return shutil.disk_usage(directory).free > READ_AHEAD_FREE_BYTES_MIN


def _read_snapshot(snapshot: DatabaseSnapshot) -> Generator[bytes]:
    """Yield the snapshot's content, then close it."""
    reading, writing = os.pipe()

    def write() -> None:
        with open(writing, "wb"):
            snapshot.write_to(writing)

    with ThreadPoolExecutor(1) as thread, open(reading, "rb") as pipe:
        written = thread.submit(write)
        while content := pipe.read(CHUNK_BYTES):
            yield content
        written.result()
    snapshot.close()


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
