"""Fault points in the chain store, at which drills crash a client: during a checkpoint, pruning or a migration.

A drill arms one with a file in the client's data directory, so that it also reaches a process that has yet to start.
"""

from pathlib import Path

from flashblocks.actors.component.fault_points import crash_if_exists, has_fault_points
from flashblocks.execution.chain.persistence import DURING_CHECKPOINT, DURING_PRUNING
from flashblocks.execution.chain.store import Progress

DURING_MIGRATION = "during-migration"


def marker_path(data_dir: Path, point: str) -> Path:
    """Return the file that arms a fault point. The client removes it when it crashes there."""
    return data_dir / f"crash-{point}"


class StoreFaultPoints:
    """The fault points of the store under `data_dir`. They do nothing unless the process has fault points."""

    def __init__(self, data_dir: Path) -> None:
        self._data_dir = data_dir
        self._is_enabled = has_fault_points()

    def reach(self, point: str) -> None:
        """Crash if a drill has armed `point`."""
        if self._is_enabled:
            crash_if_exists(marker_path(self._data_dir, point))

    def is_checkpoint_requested(self) -> bool:
        """Return whether a drill waits for a point that only a checkpoint reaches."""
        points = (DURING_CHECKPOINT, DURING_PRUNING)
        return self._is_enabled and any(marker_path(self._data_dir, point).exists() for point in points)

    def report_progress(self, progress: Progress, task: str, done: int, total: int) -> None:
        """Call `progress`. The fault point of a migration is in its second half."""
        if 2 * done >= total:
            self.reach(DURING_MIGRATION)
        progress(task, done, total)
