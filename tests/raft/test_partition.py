"""Partition tests with five members: the leader is isolated, cannot receive, cannot send, or is in a minority.

Each direction of each connection passes through a forwarder. A cut direction behaves like a network outage: nothing is
closed, and bytes arrive after the partition heals. These tests therefore exercise timeouts, not closed sockets.
"""

import asyncio
import time
from dataclasses import dataclass, field

import pytest

from flashblocks.raft.node import RaftNode
from flashblocks.replicated_state.state_machine import Accepted, Append, Claim
from tests.raft.member import next_append
from tests.support.ports import free_ports

pytestmark = pytest.mark.timeout(240)
CHUNK_BYTES = 64 * 1024
INDEX_MAX = 200


@dataclass
class PartitionableNetwork:
    """TCP forwarders between members, in which each direction can be cut."""

    cut: set[tuple[str, str]] = field(default_factory=set)
    healed: asyncio.Event = field(default_factory=asyncio.Event)
    servers: list[asyncio.Server] = field(default_factory=list)
    tasks: set[asyncio.Task] = field(default_factory=set)

    async def add_forwarder(self, dialler: str, listener: str, address: str) -> str:
        """Start a forwarder for one member's connections to another and return its address."""

        async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            try:
                onward_reader, onward_writer = await asyncio.open_connection(*address.split(":"))
            except OSError:
                writer.close()
                return
            there = asyncio.create_task(self._pump(dialler, listener, reader, onward_writer))
            back = asyncio.create_task(self._pump(listener, dialler, onward_reader, writer))
            self.tasks |= {there, back}

        server = await asyncio.start_server(forward, "127.0.0.1", 0)
        self.servers.append(server)
        return f"127.0.0.1:{server.sockets[0].getsockname()[1]}"

    async def _pump(self, source: str, target: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(CHUNK_BYTES):
                await self._wait_until_healed(source, target)
                writer.write(data)
            await self._wait_until_healed(source, target)
        except OSError:
            pass
        finally:
            writer.close()

    async def _wait_until_healed(self, source: str, target: str) -> None:
        while (source, target) in self.cut:
            self.healed.clear()
            await self.healed.wait()

    def heal(self) -> None:
        self.cut.clear()
        self.healed.set()

    async def close(self) -> None:
        for server in self.servers:
            server.close()
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        await asyncio.sleep(0)


@pytest.fixture
async def network():
    network = PartitionableNetwork()
    yield network
    await network.close()


class Client:
    """A client that keeps proposing on one node, like a conductor, and records when each command is acknowledged."""

    def __init__(self, node: RaftNode, acknowledged: list) -> None:
        self.node = node
        self.acknowledged = acknowledged
        self.index_max = INDEX_MAX - 20  # leaves room in the block, however long the members take to catch up

    async def run(self) -> None:
        while True:
            if self.node.is_leader:
                state, term = self.node.replicated_state, self.node.term
                epoch = state.epoch
                if state.owner != self.node.node_id or epoch < term:
                    # The term alone may be taken: a deposed leader can read its successor's term and claim that.
                    epoch = max(epoch + 1, term)
                    await self.node.propose(Claim(epoch, self.node.node_id), 1.0)
                command = next_append(self.node.replicated_state, epoch, self.node.node_id, 1000)
                if command.index < self.index_max and await self.node.propose(command, 1.0) == Accepted():
                    self.acknowledged.append((self.node.node_id, time.monotonic(), command))
            await asyncio.sleep(0.02)


def directions_to_cut(kind: str, leader: str, names: list[str]) -> set[tuple[str, str]]:
    others = [name for name in names if name != leader]
    if kind == "deaf":
        return {(other, leader) for other in others}
    if kind == "mute":
        return {(leader, other) for other in others}
    side = {leader} if kind == "isolated" else {leader, others[0]}
    return {(one, two) for one in names for two in names if (one in side) != (two in side)}


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["isolated", "deaf", "mute", "two of five"])
async def test_majority_continues_and_minority_acknowledges_nothing(network, make_group, until, kind):
    group = make_group(
        5, raft_min_timeout_s=0.3, raft_max_timeout_s=0.4, leader_fallback_timeout_s=0.3, connection_timeout_s=0.5
    )
    names = sorted(group.nodes)
    listening = dict(zip(names, (f"127.0.0.1:{port}" for port in free_ports(5)), strict=True))
    for name in names:
        # The member with the later name dials, so only that direction needs a forwarder.
        peers = {
            **listening,
            **{other: await network.add_forwarder(name, other, listening[other]) for other in names if other < name},
        }
        group.nodes[name] = RaftNode(group.settings(name, peers=peers))
    acknowledged: list[tuple[str, float, Append]] = []
    await group.start()
    # A member that is still joining does not vote, so the majority side might lack a quorum.
    await until(lambda: not any(node.status()["rejoining"] for node in group.nodes.values()))
    clients = [Client(node, acknowledged) for node in group.nodes.values()]
    running = [asyncio.create_task(client.run()) for client in clients]
    try:
        await until(lambda: len(acknowledged) > 5)
        leader = acknowledged[-1][0]
        network.cut |= directions_to_cut(kind, leader, names)
        cut_at = time.monotonic()
        await until(lambda: acknowledged[-1][0] != leader)
        successor = acknowledged[-1][0]
        taken_over_at = next(at for name, at, _ in acknowledged if name == successor and at > cut_at)
        await asyncio.sleep(0.7)
        healed_at = time.monotonic()
        network.heal()
        await until(lambda: all(node.caught_up for node in group.nodes.values()))
        count = len(acknowledged)
        for client in clients:
            client.index_max = INDEX_MAX
        await until(lambda: len(acknowledged) > count + 5)
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
        network.heal()
    await until(lambda: len({node.replicated_state for node in group.nodes.values()}) == 1)
    stale = [name for name, at, _ in acknowledged if name == leader and taken_over_at < at < healed_at]
    assert stale == []
    keys = [(command.number, command.index) for _, _, command in acknowledged]
    assert len(keys) == len(set(keys)), "nothing was acknowledged twice"
    block = group.nodes[successor].replicated_state.open_block
    assert block is not None
    kept = {entry.index: entry.digest for entry in block.entries}
    assert all(kept[command.index] == command.digest for _, _, command in acknowledged)
