"""In-process cluster of one to five groups: real op-nodes and conductors, with scripted rollup-boosts.

By default it uses real sockets and real Raft nodes. A stall can then fail a health check and move leadership, so tests
assert only eventual outcomes or pass the idle clock's `platform=`. With `world=`, the cluster runs on the virtual clock
and the in-memory network.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import structlog

from flashblocks.actors.conductor.actor import Conductor
from flashblocks.actors.conductor.actor import Settings as ConductorSettings
from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.actors.op_node.actor import OpNode
from flashblocks.actors.op_node.actor import Settings as OpNodeSettings
from flashblocks.chaos.simulation.data_directory import DISK_OVERRIDES, DataDirectory
from flashblocks.chaos.simulation.kernel import Process
from flashblocks.chaos.simulation.platform import create_platform
from flashblocks.chaos.simulation.raft_node import SimulatedRaftNode
from flashblocks.wire.frames import FlashblockFrame, Frame, SealedFrame
from tests.actors.rollup_boost.scripted_boost import ScriptedBoost
from tests.support.ports import free_ports
from tests.support.virtual_clock import LOCALHOST, World
from tests.support.waiting import until

GENESIS_HASH = bytes(31) + b"\x01"


class RunningComponent:
    """A component together with the task that runs it."""

    def __init__(self, component: Any) -> None:
        self.component = component
        self.task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        await self.component.start()
        self.task = asyncio.create_task(self.component.run())

    async def stop(self) -> None:
        if self.task is not None:
            self.task.cancel()
            results = await asyncio.gather(self.task, return_exceptions=True)
            self.task = None
            failed = [
                one for one in results if isinstance(one, BaseException) and not isinstance(one, asyncio.CancelledError)
            ]
            await self.component.close()
            if failed:
                raise failed[0]
            return
        await self.component.close()


class Group:
    """One sequencer group."""

    def __init__(self, index: int, cluster: Cluster) -> None:
        self.index = index
        self.name = f"sequencer-{index}"
        self.cluster = cluster
        self.log = structlog.get_logger().bind(group=index)
        self.boost = ScriptedBoost(
            GENESIS_HASH, cluster.genesis_time, cluster.flashblock_time_ms / 1000, self.log, cluster.platform
        )
        self.op_node: RunningComponent | None = None
        self.conductor: RunningComponent | None = None

    def host(self, component: str) -> str:
        return LOCALHOST

    @property
    def conductor_url(self) -> str:
        return f"http://{self.host('conductor')}:{self.cluster.rpc_ports[self.index]}"

    @property
    def op_node_url(self) -> str:
        return f"http://{self.host('op-node')}:{self.cluster.op_node_ports[self.index]}"

    @property
    def settings(self) -> ConductorSettings:
        c = self.cluster
        i = self.index
        return ConductorSettings(
            name=self.name,
            group=i,
            data_dir=str(c.directory / self.name),
            genesis_hash="0x" + GENESIS_HASH.hex(),
            start_block=c.start_block,
            rpc_port=c.rpc_ports[i],
            ws_port=c.ws_ports[i],
            raft_port=c.raft_ports[i],
            raft_peers={each.name: f"{each.host('conductor')}:{c.raft_ports[each.index]}" for each in c.groups},
            raft_password_path=str(c.directory / "password"),
            peer_urls={group.name: group.conductor_url for group in c.groups},
            op_node_url=self.op_node_url,
            rollup_boost_url=self.boost.url,
            rollup_boost_ws_url=self.boost.ws_url,
            execution_url=self.boost.url,
            block_time_s=c.block_time_s,
            flashblock_time_ms=c.flashblock_time_ms,
            **c.conductor_settings,
        )

    @property
    def op_node_settings(self) -> OpNodeSettings:
        c = self.cluster
        i = self.index
        return OpNodeSettings(
            name=self.name,
            group=i,
            data_dir=str(c.directory / self.name / "op-node"),
            genesis_path=str(c.directory / "genesis.json"),
            genesis_hash="0x" + GENESIS_HASH.hex(),
            rpc_port=c.op_node_ports[i],
            engine_url=self.boost.url,
            conductor_url=self.conductor_url,
            peer_op_node_urls=[group.op_node_url for group in c.groups if group is not self],
            block_time_s=c.block_time_s,
        )

    async def start_op_node(self) -> None:
        self.op_node = RunningComponent(OpNode(self.op_node_settings, self.log, self.cluster.platform))
        await self.op_node.start()

    async def start_conductor(self) -> None:
        self.conductor = RunningComponent(Conductor(self.settings, self.log, self.cluster.platform))
        await self.conductor.start()

    async def start(self) -> None:
        await self.boost.start()
        await self.start_op_node()
        await self.start_conductor()

    async def stop(self) -> None:
        if self.conductor is not None:
            await self.conductor.stop()
        if self.op_node is not None:
            await self.op_node.stop()
        await self.boost.close()

    async def kill_conductor(self) -> None:
        """Stop the conductor abruptly: its sockets close, and it does not transfer leadership."""
        assert self.conductor is not None
        running = self.conductor
        self.conductor = None
        await running.component.raft.close()
        await running.stop()

    async def kill_op_node(self) -> None:
        assert self.op_node is not None
        running = self.op_node
        self.op_node = None
        await running.stop()

    @property
    def is_leader(self) -> bool:
        return self.conductor is not None and self.conductor.component.control.core.epoch is not None

    @property
    def is_sequencing(self) -> bool:
        return self.op_node is not None and self.op_node.component.core.driver.active

    @property
    def head(self) -> int:
        if self.op_node is None:
            return -1
        return -1 if self.op_node.component.core.head is None else self.op_node.component.core.head.number

    def rpc(self) -> RpcClient:
        return self.cluster.platform.rpc_client(self.conductor_url)

    def op_node_rpc(self) -> RpcClient:
        return self.cluster.platform.rpc_client(self.op_node_url)


class VirtualGroup(Group):
    """A group whose conductor and op-node are simulated processes."""

    def __init__(self, index: int, cluster: Cluster, world: World) -> None:
        super().__init__(index, cluster)
        self._world = world
        self.clock_skew_s = [world.time() - world.clock.now]
        disk = DataDirectory(cluster.directory / self.name)
        self._conductor_slot = world.network.add(self.host("conductor"), LOCALHOST, self._new_conductor, disk)
        self._op_node_slot = world.network.add(self.host("op-node"), LOCALHOST, self._new_op_node)

    def host(self, component: str) -> str:
        return f"{self.name}/{component}"

    def _platform_of(self, process: Process) -> Platform:
        return create_platform(self._world.network, process, self.clock_skew_s)

    def _new_conductor(self, process: Process, disk: DataDirectory) -> Conductor:
        create_raft = partial(SimulatedRaftNode, self._world.network, process)
        return disk.open(process, partial(Conductor, self.settings, self.log, self._platform_of(process), create_raft))

    def _new_op_node(self, process: Process, _: None) -> OpNode:
        return OpNode(self.op_node_settings, self.log, self._platform_of(process))

    async def start_op_node(self) -> None:
        self.op_node = self._op_node_slot
        self.op_node.start()
        await asyncio.sleep(0)  # let it bind its port

    async def start_conductor(self) -> None:
        self.conductor = self._conductor_slot
        self.conductor.start()
        await asyncio.sleep(0)  # let it bind its ports

    async def kill_conductor(self) -> None:
        self._conductor_slot.kill()
        self.conductor = None

    async def kill_op_node(self) -> None:
        self._op_node_slot.kill()
        self.op_node = None

    async def stop(self) -> None:
        await self.kill_conductor()
        await self.kill_op_node()
        await self.boost.close()
        self._conductor_slot.disk.close()


class Cluster:
    """The groups and their addresses."""

    def __init__(
        self,
        directory: Path,
        groups: int,
        block_time_s: int = 1,
        flashblock_time_ms: int = 100,
        platform: Platform = REAL_PLATFORM,
        world: World | None = None,
        conductor_settings: dict[str, Any] | None = None,
    ) -> None:
        self.platform = platform if world is None else world.platform
        self.directory = directory
        self.start_block = ""
        self.conductor_settings = conductor_settings or {}
        self.block_time_s = block_time_s
        self.flashblock_time_ms = flashblock_time_ms
        self.genesis_time = int(self.platform.schedule_time())
        alloc = {"0x" + "11" * 20: {"balance": "0x1"}}
        genesis = {
            "config": {"chainId": 901},
            "alloc": alloc,
            "gasLimit": "0x8583b00",
            "timestamp": hex(self.genesis_time),
        }
        (directory / "genesis.json").write_text(json.dumps(genesis))
        (directory / "password").write_text("p" * 40)
        ports = free_ports(4 * groups)
        self.rpc_ports, self.ws_ports, self.raft_ports, self.op_node_ports = (ports[n::4] for n in range(4))
        self.groups = [
            Group(index, self) if world is None else VirtualGroup(index, self, world) for index in range(groups)
        ]

    @property
    def leader(self) -> Group | None:
        leaders = [group for group in self.groups if group.is_leader and group.is_sequencing]
        return leaders[0] if leaders else None

    def url(self, group: int) -> str:
        return f"ws://{self.groups[group].host('conductor')}:{self.ws_ports[group]}/ws"


@asynccontextmanager
async def cluster(directory: Path, groups: int = 1, **options: Any) -> AsyncIterator[Cluster]:
    instance = Cluster(directory, groups, **options)
    with pytest.MonkeyPatch.context() as patch:
        if instance.platform.simulated:
            for override in DISK_OVERRIDES:  # no sync waits for the real disk
                patch.setattr(*override)
        try:
            await asyncio.gather(*(group.start() for group in instance.groups))
            yield instance
        finally:
            await asyncio.gather(*(group.stop() for group in instance.groups))


class StreamObserver:
    """Follows every conductor like a proxy: drops duplicates and stale epochs, and records ordering violations."""

    def __init__(self, cluster: Cluster) -> None:
        self.seen: dict[tuple[int, int], bytes] = {}
        self.order: list[tuple[int, int]] = []
        self.violations: list[str] = []
        self.epoch = 0
        self.clients = [
            cluster.platform.frame_client(
                cluster.url(index), self._on_frame, start=lambda: self.order[-1] if self.order else None
            )
            for index in range(len(cluster.groups))
        ]

    async def __aenter__(self) -> StreamObserver:
        for client in self.clients:
            await client.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        for client in self.clients:
            await client.close()

    def _on_frame(self, frame: Frame) -> None:
        if isinstance(frame, SealedFrame):
            return
        assert isinstance(frame, FlashblockFrame)
        if frame.epoch < self.epoch:
            return
        self.epoch = frame.epoch
        known = self.seen.get(frame.key)
        if known is not None:
            if known != frame.digest:
                self.violations.append(f"two bodies at {frame.key}")
            return
        last = self.order[-1] if self.order else None
        if last is not None and frame.key not in ((last[0], last[1] + 1), (last[0] + 1, 0)):
            self.violations.append(f"{frame.key} after {last}")
        self.seen[frame.key] = frame.digest
        self.order.append(frame.key)

    def lost(self, cluster: Cluster) -> list[tuple[int, int]]:
        """Return the flashblocks that were received but are missing from every conductor's replicated state."""
        sealed: dict[tuple[int, int], bytes] = {}
        for group in cluster.groups:
            if group.conductor is None:
                continue
            view = group.conductor.component.raft.replicated_state
            blocks = [*view.sealed_blocks, *([view.open_block] if view.open_block is not None else [])]
            sealed |= {(block.number, entry.index): entry.digest for block in blocks for entry in block.entries}
        return [key for key, digest in self.seen.items() if sealed.get(key) != digest]


async def wait_for_leader(deployment: Cluster) -> Group:
    return await until(lambda: deployment.leader, "a leader")
