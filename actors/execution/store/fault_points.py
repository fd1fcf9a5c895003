"""Fault points in the chain store, at which drills crash a client: during a checkpoint, pruning or a migration.

A drill arms one with a file in the client's data directory, so that it also reaches a process that has yet to start.
"""

from __future__ import annotations

from pathlib import Path

from flashblocks.actors.component.fault_points import crash_if_exists, has_fault_points
from flashblocks.execution.chain.persistence import DURING_CHECKPOINT, DURING_PRUNING, ChainPersistence
from flashblocks.execution.chain.store import Progress

DURING_MIGRATION = "during-migration"


def marker_path(data_dir: Path, point: str) -> Path:
    """Return the file that arms a fault point. The client removes it when it crashes there."""
    return data_dir / f"crash-{point}"


def attach_fault_points(persistence: ChainPersistence, progress: Progress) -> Progress:
    """Let drills crash the process at the store's fault points, if enabled. Return the `progress` to open it with."""
    if not has_fault_points():
        return progress
    data_dir = persistence.store.directory.parent
    in_checkpoint = [marker_path(data_dir, point) for point in (DURING_CHECKPOINT, DURING_PRUNING)]
    persistence.is_checkpoint_requested = lambda: any(marker.exists() for marker in in_checkpoint)
    persistence.on_step = lambda point: crash_if_exists(marker_path(data_dir, point))

    def crash_halfway(task: str, done: int, total: int) -> None:
        if 2 * done >= total:
            persistence.on_step(DURING_MIGRATION)
        progress(task, done, total)

    return crash_halfway
