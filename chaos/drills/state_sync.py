"""Drills for state sync: an emptied group joins pruned peers, also when its clients or their peers crash meanwhile."""

import asyncio
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from flashblocks.actors.cluster.client import EXECUTION_CLIENTS
from flashblocks.actors.cluster.endpoints import Group
from flashblocks.actors.component.chain_files import read_genesis_number
from flashblocks.actors.execution.store.fault_points import marker_path
from flashblocks.actors.execution.sync.state_sync import DURING_STATE_SYNC
from flashblocks.actors.execution.sync.sync_server import WHILE_SERVING_STATE
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.drills.definition import Drill, FaultContext
from flashblocks.chaos.drills.store import pruning_skip_reason
from flashblocks.chaos.expectation import StreamExpectation
from flashblocks.chaos.faults.fault_points import fault_points_skip_reason
from flashblocks.chaos.faults.file_damage import FileDamage, wipe_directory
from flashblocks.chaos.faults.process import ACTORS, RESTORED_S_MAX, Fault, select_victims
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import DrillError, DrillTarget, remote_hosts_skip_reason

MARKER_POLL_S = 0.01
PRUNED_POLL_S = 0.25
PRUNED_S_MAX = 10.0


class ForcedStateSync(FileDamage):
    """Empty the disk of a group whose peers have pruned, so that only a state sync can restore it.

    Args:
        markers: Files that arm fault points. The fault lasts until one of them has fired.
    """

    def __init__(self, target: DrillTarget, group: Group, kind: str, markers: list[Path]) -> None:
        super().__init__(target, kind, select_victims([group], ACTORS), self._wipe_and_arm)
        self._group = group
        self._markers = markers

    def _wipe_and_arm(self, directory: Path) -> None:
        wipe_directory(directory)
        self._arm_fault_points(self._markers)

    async def prepare(self) -> None:
        """Check that no client still has the first block. Raises DrillError."""
        await wait_until_pruned(self._target, PRUNED_S_MAX)

    async def lift(self) -> None:
        """Wait for a crash, and disarm the other fault points. Raises DrillError if none fires."""
        deadline = time.monotonic() + RESTORED_S_MAX
        while self._markers and all(marker.exists() for marker in self._markers):
            if time.monotonic() > deadline:
                raise DrillError(f"no client reached the fault point {self.kind}")
            await asyncio.sleep(MARKER_POLL_S)
        self.abandon()

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until all groups are in sync. Raises DrillError if a client got there without a state sync."""
        events = await super().recovered(run)
        await self._target.wait_for_groups(RESTORED_S_MAX)
        for actor in EXECUTION_CLIENTS:
            status = await self._target.status(self._group.actors[actor].rpc)
            if status is not None and status.state_sync_block is None:
                raise DrillError(f"{self._group.name}/{actor} caught up without a state sync")
        return events


async def wait_until_pruned(target: DrillTarget, timeout_s: float) -> None:
    """Wait until no execution client has the block after genesis. Raises DrillError after `timeout_s`."""
    first = read_genesis_number(target.endpoints().genesis) + 1

    async def has_pruned(url: str) -> bool:
        try:
            block = await target.client(url).call("eth_getBlockByNumber", "earliest", False)
        except RpcRejected, RpcNoResponse:
            return False
        return block is not None and int(block["number"], 16) > first

    urls = [group.actors[actor].rpc for group in target.groups() for actor in EXECUTION_CLIENTS]
    deadline = time.monotonic() + timeout_s
    while not all(await asyncio.gather(*map(has_pruned, urls))):
        if time.monotonic() > deadline:
            raise DrillError("the cluster has not pruned yet; wait for its first blocks to be finalized (13 minutes)")
        await asyncio.sleep(PRUNED_POLL_S)


def sync_drills() -> list[Drill]:
    """Return the drills in which a follower syncs the state."""

    def sync(point: str | None) -> Callable[[FaultContext], Fault]:
        def fault(context: FaultContext) -> Fault:
            (group,) = context.random_followers(1)
            peers = [each for each in context.followers if each is not group]
            armed = select_victims([group] if point == DURING_STATE_SYNC else peers, EXECUTION_CLIENTS)
            data_dir = Path(context.target.endpoints().data_dir)
            markers = [marker_path(data_dir / each.group / each.actor, point) for each in armed] if point else []
            return ForcedStateSync(context.target, group, point or "wiped", markers)

        return fault

    needs = (remote_hosts_skip_reason, pruning_skip_reason)
    return [
        Drill(
            name=f"sync-follower{suffix}",
            title=f"restart a follower with an empty disk among pruned peers{title}",
            row="state sync",
            fault=sync(point),
            expect=StreamExpectation.UNAFFECTED,
            slow=True,
            needs_pruned_chain=True,
            preconditions=(*needs, partial(fault_points_skip_reason, actor="builder")) if point else needs,
        )
        for suffix, point, title in (
            ("", None, "; it must sync the state"),
            ("-dies", DURING_STATE_SYNC, ", and crash a client during its download"),
            ("-loses-peer", WHILE_SERVING_STATE, ", and crash the peer that serves the state"),
        )
    ]
