"""In-process fault injection for drills: crash or block at a point of a commit, shift the clock, or slow the disk.

Faults are enabled only if the cluster was started with FLASHBLOCKS_FAULT_POINTS=DIRECTORY in its environment, as a
drill's own cluster is, or on hosts with ``--allow-faults``. Otherwise a fault point costs one comparison. A drill
controls a process through files in DIRECTORY:

- ``<pid>.<point>`` arms a fault point, and is removed when the point fires.
- ``<pid>.block-loop`` blocks the event loop at the next fault point. The process renames the file to
  ``<pid>.loop-blocked``, and continues when that is removed. Its other threads keep running.
- ``<pid>.clock`` holds seconds to add to the wall clock.
- ``<pid>.slow-disk`` holds seconds to add to every sync of a file, such as the journal.
- ``<pid>.diverges`` makes a builder's state differ from that of other nodes while the file exists.

The chain store's fault points are in `actors/execution/store/fault_points.py`.
"""

import os
import signal
import time
from collections.abc import Callable
from pathlib import Path

from flashblocks.actors.component.fault_times import record_own_fault

FAULT_POINTS_VARIABLE = "FLASHBLOCKS_FAULT_POINTS"
HOST_DIRECTORY = "fault-points"  # in the run directory of a host that allows faults
BLOCK_LOOP = "block-loop"
LOOP_BLOCKED = "loop-blocked"
CLOCK = "clock"
DIVERGES = "diverges"
DIVERGED_ACCOUNT = b"\xdd" * 20
DIVERGED_WEI = 1
SLOW_DISK = "slow-disk"
PARAMETER_READ_PERIOD_S = 0.02

BEFORE_APPEND = "before-append"
BEFORE_PUBLISH = "before-publish"
AFTER_PUBLISH = "after-publish"
BEFORE_SEAL = "before-seal"
DURING_SEAL = "during-seal"
BEFORE_INSERT = "before-insert"
FAULT_POINTS = {
    BEFORE_APPEND: "conductor",
    BEFORE_PUBLISH: "conductor",
    AFTER_PUBLISH: "conductor",
    BEFORE_SEAL: "op-node",
    DURING_SEAL: "conductor",
    BEFORE_INSERT: "op-node",
}
"""The component that passes each fault point.

The first three follow a flashblock's submission, commit and publication. The others follow a block that is sealed by
the builder, committed to the Raft log, and not yet inserted.
"""

_directory = os.environ.get(FAULT_POINTS_VARIABLE, "")


def adopt_host_directory(run_dir: Path) -> None:
    """Enable the fault points of a component that is starting, if its host allows faults."""
    global _directory  # noqa: PLW0603 – every fault point reads it
    if (run_dir / HOST_DIRECTORY).is_dir():
        _directory = str(run_dir / HOST_DIRECTORY)


def has_fault_points() -> bool:
    """Return whether this process was started with fault points."""
    return bool(_directory)


def reach(point: str) -> None:
    """Pass the fault point `point`, at which a drill may block or crash this process."""
    if _directory:
        _block_if_armed()
        crash_if_armed(point)


def _block_if_armed() -> None:
    armed = Path(_directory) / f"{os.getpid()}.{BLOCK_LOOP}"
    try:
        blocked = armed.rename(armed.with_suffix(f".{LOOP_BLOCKED}"))
    except OSError:
        return
    record_own_fault()
    while blocked.exists():
        time.sleep(PARAMETER_READ_PERIOD_S)


def crash_if_armed(point: str) -> None:
    """Kill this process with SIGKILL if a drill has armed the fault point `point`."""
    if _directory:
        crash_if_exists(Path(_directory) / f"{os.getpid()}.{point}")


def crash_if_exists(marker: Path) -> None:
    """Remove a marker file and kill this process with SIGKILL, if the file exists."""
    if marker.exists():
        marker.unlink()
        record_own_fault()
        signal.raise_signal(signal.SIGKILL)


def diverge_if_armed(mint: Callable[[bytes, int], None]) -> None:
    """Corrupt the state being built by minting one extra wei, if a drill has armed the divergence fault."""
    if _directory and (Path(_directory) / f"{os.getpid()}.{DIVERGES}").exists():
        mint(DIVERGED_ACCOUNT, DIVERGED_WEI)


def marker_file(directory: Path, pid: int, point: str) -> Path:
    """Return the file that arms a fault point in process `pid` while it exists."""
    return directory / f"{pid}.{point}"


class FaultParameter:
    """A number that a drill writes to a file. It is re-read at most every 20 ms, and is 0.0 without the file."""

    def __init__(self, path: Path, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._path = path
        self._monotonic = monotonic
        self._read_at = float("-inf")
        self._value = 0.0

    def read(self) -> float:
        """Return the value, which may be up to `PARAMETER_READ_PERIOD_S` old."""
        now = self._monotonic()
        if now - self._read_at > PARAMETER_READ_PERIOD_S:
            self._read_at = now
            try:
                self._value = float(self._path.read_text())
            except OSError, ValueError:
                self._value = 0.0
        return self._value


def install_fault_hooks() -> None:
    """Patch the wall clock and disk syncs so that drills can shift and slow them. No-op unless faults are enabled."""
    if _directory:
        own = Path(_directory) / str(os.getpid())
        time.time = with_clock_offset(time.time, FaultParameter(own.with_suffix(f".{CLOCK}")))
        slow = FaultParameter(own.with_suffix(f".{SLOW_DISK}"))
        os.fsync = with_sync_delay(os.fsync, slow)
        os.fdatasync = with_sync_delay(os.fdatasync, slow)


def with_clock_offset(clock: Callable[[], float], offset_s: FaultParameter) -> Callable[[], float]:
    """Return `clock` shifted by the current value of `offset_s`."""
    return lambda: clock() + offset_s.read()


def with_sync_delay[**P](sync: Callable[P, None], delay_s: FaultParameter) -> Callable[P, None]:
    """Return `sync` delayed by the current value of `delay_s`. A busy disk does not delay writes to the page cache."""

    def sync_slowly(*args: P.args, **kwargs: P.kwargs) -> None:
        delay = delay_s.read()
        if delay > 0:
            time.sleep(delay)
        sync(*args, **kwargs)

    return sync_slowly
