"""The files of the events that a host records, under ``events/host-NAME`` in the data directory."""

import shutil
import socket
from contextlib import suppress
from pathlib import Path

from flashblocks.tracing import names
from flashblocks.tracing.disk_budget import MIB
from flashblocks.tracing.tracer import Tracer, create_tracer

OTHER_HOSTS_BYTES_MAX = 4 * MIB
HOST_BYTES_MIN = 32 * 1024  # what a directory counts for at least, which limits their number


def create_event_tracer(data_dir: Path) -> Tracer:
    """Create the tracer for this host's events, and evict the oldest events of other hostnames.

    Hosts may share a data directory, so each has its own files. But a container gets a new hostname with every start.
    """
    machine = socket.gethostname()
    own = data_dir / names.EVENTS / f"host-{machine}"
    with suppress(OSError):  # another host is rotating or evicting files
        _evict_oldest({path.parents[1] for path in own.parent.glob(f"host-*/traces/{names.EVENTS}-*")} - {own})
    return create_tracer(names.EVENTS, machine, own)


def _evict_oldest(directories: set[Path]) -> None:
    files = {directory: [path.stat() for path in directory.glob("traces/*")] for directory in directories}
    written_at = {directory: max((each.st_mtime for each in found), default=0) for directory, found in files.items()}
    total_bytes = 0
    for directory in sorted(directories, key=written_at.__getitem__, reverse=True):
        total_bytes += max(HOST_BYTES_MIN, sum(each.st_size for each in files[directory]))
        if total_bytes > OTHER_HOSTS_BYTES_MAX:
            shutil.rmtree(directory)
