"""Drills for the chain store: a damaged database, and a crash in a checkpoint, in pruning or in a migration."""

import asyncio
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

import orjson

from flashblocks.actors.cluster.client import EXECUTION_CLIENTS
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.execution.store.chain_loader import CHAIN_DIRECTORY
from flashblocks.actors.execution.store.fault_points import DURING_MIGRATION, marker_path
from flashblocks.chaos.drills.definition import Drill, FaultContext
from flashblocks.chaos.faults.fault_points import TRIGGER_S_MAX, CrashAtFaultPoint, fault_points_skip_reason
from flashblocks.chaos.faults.file_damage import ALTERED_MASK, DamageFunction, FileDamage
from flashblocks.chaos.faults.process import Fault, Victim, select_victims
from flashblocks.chaos.target import DrillError, DrillTarget, remote_hosts_skip_reason
from flashblocks.execution.chain.database import DATABASE_FILE
from flashblocks.execution.chain.persistence import DURING_CHECKPOINT, DURING_PRUNING
from flashblocks.execution.chain.store import FORMAT_FILE

ALTERED_EVERY_BYTES = 251  # several times in every page, and at different offsets
HEADER_BYTES = 8 << 10
MARKER_POLL_S = 0.05
VICTIM = "fallback-el"


class CrashInStore(CrashAtFaultPoint):
    """Make a client begin a checkpoint, and crash it at a fault point of its store."""

    def _marker(self, victim: Victim) -> Path:
        return marker_path(_data_dir(self._target, victim), self.kind)


class InterruptedMigration(FileDamage):
    """Restart a client on a store of format 3, and crash it halfway through the migration."""

    def __init__(self, target: DrillTarget, victim: Victim) -> None:
        super().__init__(target, DURING_MIGRATION, [victim], self._downgrade)
        self._marker = marker_path(_data_dir(target, victim), DURING_MIGRATION)

    def _downgrade(self, directory: Path) -> None:
        delete_database(directory)
        (directory / CHAIN_DIRECTORY / FORMAT_FILE).unlink()
        self._arm_fault_points([self._marker])

    async def lift(self) -> None:
        """Wait for the crash. Raises DrillError if the restarted client does not migrate."""
        try:
            async with asyncio.timeout(TRIGGER_S_MAX):
                while self._marker.exists():  # noqa: ASYNC110 – another process removes it
                    await asyncio.sleep(MARKER_POLL_S)
        except TimeoutError:
            raise DrillError(f"{self._marker.parent} was not migrated") from None


def alter_database(directory: Path) -> None:
    """Flip bits in every page of a client's database, except in the header, so that it still opens."""
    with open(_database(directory), "r+b") as file:
        content = bytearray(file.read())
        for at in range(HEADER_BYTES, len(content), ALTERED_EVERY_BYTES):
            content[at] ^= ALTERED_MASK
        file.seek(0)
        file.write(content)


def truncate_database(directory: Path) -> None:
    """Cut off the second half of a client's database."""
    os.truncate(_database(directory), _database(directory).stat().st_size // 2)


def delete_database(directory: Path) -> None:
    """Delete a client's database."""
    _database(directory).unlink()


def _database(directory: Path) -> Path:
    path = directory / CHAIN_DIRECTORY / DATABASE_FILE
    if not path.exists():
        raise DrillError(f"no database to damage in {directory}")
    return path


def _data_dir(target: DrillTarget, victim: Victim) -> Path:
    return Path(target.endpoints().data_dir) / victim.group / victim.actor


def pruning_skip_reason(target: DrillTarget) -> str | None:
    """Return a skip reason unless the cluster prunes."""
    path = RunDirectory(target.endpoints().name).options
    if path.exists() and orjson.loads(path.read_bytes())["options"].get("keep_blocks"):
        return None
    return "the cluster does not prune; start one with --keep-blocks"


def store_drills() -> list[Drill]:
    """Return the drills that damage or crash the chain stores of the leader's execution clients."""

    def damage(kind: str, function: DamageFunction) -> Callable[[FaultContext], Fault]:
        return lambda context: FileDamage(
            context.target, kind, select_victims([context.leader], EXECUTION_CLIENTS), function
        )

    def crash(point: str) -> Callable[[FaultContext], Fault]:
        def fault(context: FaultContext) -> Fault:
            (victim,) = select_victims([context.leader], [VICTIM])
            if point == DURING_MIGRATION:
                return InterruptedMigration(context.target, victim)
            return CrashInStore(context.target, victim, point)

        return fault

    damaged = [
        Drill(
            name=f"{kind}-database",
            title=f"kill the leader's builder and fallback EL and {action} their databases",
            row="damaged database: it is rebuilt from the block log, or the chain is fetched from peers",
            fault=damage(f"{kind} database", function),
            preconditions=(remote_hosts_skip_reason,),
        )
        for kind, action, function in (
            ("altered", "flip bits in", alter_database),
            ("truncated", "truncate", truncate_database),
            ("missing", "delete", delete_database),
        )
    ]
    needs = (remote_hosts_skip_reason, partial(fault_points_skip_reason, actor=VICTIM))
    return damaged + [
        Drill(
            name=f"store-dies-{point}",
            title=f"crash the leader's fallback EL in the middle of {work}",
            row="kill at any point of a write to the chain store",
            fault=crash(point),
            slow=point == DURING_PRUNING,
            needs_pruned_chain=point == DURING_PRUNING,
            preconditions=(*needs, pruning_skip_reason) if point == DURING_PRUNING else needs,
        )
        for point, work in (
            (DURING_CHECKPOINT, "a checkpoint"),
            (DURING_MIGRATION, "a migration"),
            (DURING_PRUNING, "pruning"),
        )
    ]
