"""The disk space that a cluster's traces and logs may take on one host, however many components run there.

The writers keep the budget themselves as their files grow, so it needs no timer and no coordinator. Half of a budget is
divided equally among the current files. Rotated files get the rest, and the oldest are evicted first, whichever
component wrote them. Failovers and faults have files of their own, which are never evicted.

The data directory may have other programs' files, with any names. So a writer lists its file in `RECORD_FILE`, and only
the listed files and their rotations count.
"""

import os
import re
import time
from contextlib import suppress
from pathlib import Path

import msgspec

MIB = 1024 * 1024
TOTAL_BYTES_MAX = 256 * MIB
FAILOVERS_BYTES_MAX = 16 * MIB
LOGS_BYTES_MAX = 64 * MIB
RAY_LOGS_BYTES_MAX = 32 * MIB
TRACES_BYTES_MAX = TOTAL_BYTES_MAX - FAILOVERS_BYTES_MAX - LOGS_BYTES_MAX - RAY_LOGS_BYTES_MAX
ABANDONED_AFTER_S = 3600.0
RECORD_FILE = ".flashblocks-files"
"""A cluster creates it when it starts to use a data directory. Each line is a path below that directory."""
OWN_FILE = re.compile(r"[\w-]+-\d+\.(jsonl|log)(?P<rotation>(\.\d)?)")  # excludes those of failovers and faults

_cluster_dir: Path | None = None


class DiskBudget(msgspec.Struct, frozen=True):
    """Limits the total size of the components' files that match `pattern` under `root`."""

    root: Path
    pattern: str
    bytes_max: int

    def enforce(self, own: Path) -> int:
        """Record the caller's file, evict others until each current one can reach its share, and return that share."""
        recorded = self._record(own)
        current: dict[Path, os.stat_result] = {}
        evictable: dict[Path, os.stat_result] = {}
        for path in self.root.glob(self.pattern):
            name = OWN_FILE.fullmatch(path.name)
            if name and path.with_name(path.name.removesuffix(name["rotation"])) in recorded:
                with suppress(OSError):  # its writer has just rotated it
                    (evictable if name["rotation"] else current)[path] = path.stat()
        share = self.bytes_max // (2 * max(1, len(current)))
        needed = sum(each.st_size for each in evictable.values())
        for path, status in current.items():
            if status.st_size > share and time.time() - status.st_mtime > ABANDONED_AFTER_S:
                evictable[path] = status  # a removed component will never rotate it
            needed += max(share, status.st_size)
        for path, status in sorted(evictable.items(), key=lambda item: item[1].st_mtime_ns):
            if needed > self.bytes_max and status.st_size:
                _evict(path, status)
                needed -= status.st_size - (share if path in current else 0)
        return share

    def _record(self, own: Path) -> set[Path]:
        """Add a file to `RECORD_FILE`, and return all that it lists. Raise OSError if there is no such list."""
        record = self.root / RECORD_FILE
        recorded = {self.root / line for line in record.read_text(errors="replace").splitlines()}
        if own not in recorded:
            with record.open("a") as file:
                file.write(f"{own.relative_to(self.root)}\n")
        return recorded | {own}


def _evict(path: Path, status: os.stat_result) -> None:
    """Replace a file with an empty one, which shows readers that data is missing. Truncation would break their maps."""
    with suppress(OSError):
        if os.path.samestat(path.stat(), status):
            path.unlink()
            path.touch()


def share_budget_with_cluster(data_dir: Path) -> None:
    """Make the files that this process opens in the cluster's data directory count towards the cluster's budget."""
    global _cluster_dir  # noqa: PLW0603
    _cluster_dir = data_dir


def budget_of(path: Path) -> DiskBudget | None:
    """Return the budget of a file, or None if only its own size is limited."""
    if _cluster_dir is not None and path.is_relative_to(_cluster_dir) and OWN_FILE.fullmatch(path.name):
        for pattern, bytes_max in (("logs/*", LOGS_BYTES_MAX), ("*/*/traces/*", TRACES_BYTES_MAX)):
            if path.match(pattern):
                return DiskBudget(_cluster_dir, pattern, bytes_max)
    return None
