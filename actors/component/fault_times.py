"""The times at which faults were injected into each group, so that a failover's trace can show when its fault began.

The injector writes them to the run directory, and the new leader's conductor reads them. They are on the host's
monotonic clock, so a multi-host cluster records them on every host.
"""

from contextlib import suppress
from pathlib import Path

from flashblocks.actors.component import real_time
from flashblocks.wire.durable import write_file

FILE_PREFIX = "faults-"
TIMES_KEPT_MAX = 16


class _Process:
    """Holds the run directory of the cluster that this process belongs to, if any, and its group."""

    run_dir: Path | None = None
    group = ""


def set_own_group(run_dir: Path, group: str) -> None:
    """Declare that this process belongs to `group` of the cluster with this run directory."""
    _Process.run_dir = run_dir
    _Process.group = group


def own_run_dir() -> Path | None:
    """Return the run directory of this process's cluster, or None if it runs standalone."""
    return _Process.run_dir


def record_own_fault() -> None:
    """Record that this process is about to inject a fault into itself."""
    if _Process.run_dir is not None:
        record_fault(_Process.run_dir, _Process.group)


def record_fault(run_dir: Path, group: str) -> None:
    """Record that a fault is being injected into `group` now. A failure to write must not prevent the fault."""
    times = [*_read(run_dir, group), real_time.host_monotonic()][-TIMES_KEPT_MAX:]
    with suppress(OSError):
        write_file(run_dir / f"{FILE_PREFIX}{group}", " ".join(map(repr, times)).encode(), durable=False)


def read_fault_times(group: str) -> list[float]:
    """Return the times of the latest faults in a group of this process's cluster."""
    return [] if _Process.run_dir is None else _read(_Process.run_dir, group)


def _read(run_dir: Path, group: str) -> list[float]:
    try:
        return [float(word) for word in (run_dir / f"{FILE_PREFIX}{group}").read_text().split()]
    except OSError, ValueError:
        return []
