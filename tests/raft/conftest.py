"""Fixtures that run a Raft cluster in this process on loopback sockets and check for leaked threads."""

import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from flashblocks.raft.node import RaftCallbacks, RaftNode
from flashblocks.raft.settings import RaftSettings
from tests.raft.scripted_member import ScriptedMember, scripted_member
from tests.support.ports import free_ports
from tests.support.waiting import until

SMALL_SEGMENT_BYTES = 1024 * 1024
LONG_TIMEOUTS = {
    "raft_min_timeout_s": 1.2,
    "raft_max_timeout_s": 1.5,
    "leader_fallback_timeout_s": 1.0,
    "connection_timeout_s": 2.5,
}
"""Timeouts long enough that a busy machine is not mistaken for a dead leader. Closed connections still count."""


class RaftGroup:
    """A Raft cluster of nodes "n0", "n1", …. Use `settings(name)` to recreate a node with other settings."""

    def __init__(self, directory: Path, members: int, **changes) -> None:
        self.directory = directory
        names = [f"n{number}" for number in range(members)]
        self.peers = dict(zip(names, (f"127.0.0.1:{port}" for port in free_ports(members)), strict=True))
        self.password = os.urandom(32)
        self.changes = {"segment_bytes": SMALL_SEGMENT_BYTES, "free_space_bytes_min": 1, **LONG_TIMEOUTS, **changes}
        self.state_changes = {name: [] for name in names}
        self.leadership_changes = []
        self.leader_losses = {name: [] for name in names}
        self.faults = []
        self.nodes = {name: RaftNode(self.settings(name), self._recorders(name)) for name in names}

    def _recorders(self, name: str) -> RaftCallbacks:
        return RaftCallbacks(
            on_state_change=lambda change, replayed: self.state_changes[name].append((type(change), replayed)),
            on_leadership=lambda leading, term: self.leadership_changes.append((name, leading, term)),
            on_leader_loss=lambda term, loss: self.leader_losses[name].append(loss),
            on_fault=self.faults.append,
        )

    def settings(self, name: str, **changes) -> RaftSettings:
        fields = {
            "node_id": name,
            "peers": self.peers,
            "data_dir": self.directory / name,
            "password": self.password,
            "genesis_number": 0,
            "genesis_hash": bytes(32),
        }
        return RaftSettings(**{**fields, **self.changes, **changes})

    async def start(self, *names: str) -> None:
        for name in names or self.nodes:
            await self.nodes[name].start()

    async def leader(self, *, excluding: str | None = None) -> RaftNode:
        """Wait for and return a leader that has applied all earlier commits."""
        found: list[RaftNode] = []

        def has_leader() -> bool:
            found[:] = [
                node for node in self.nodes.values() if node.is_leader and node.caught_up and node.node_id != excluding
            ]
            return bool(found)

        await until(has_leader)
        return max(found, key=lambda node: node.term)

    async def close(self) -> None:
        for node in self.nodes.values():
            await node.close()


@pytest.fixture
def make_member(tmp_path, monkeypatch) -> Iterator[Callable[..., ScriptedMember]]:
    with ExitStack() as stack:
        yield lambda *members, **settings: stack.enter_context(
            scripted_member(tmp_path, monkeypatch, *members, **settings)
        )


@pytest.fixture
def member(make_member) -> ScriptedMember:
    """Return the member `b` of three, in term 2, whose entries 2 to 4 have the terms 1, 1 and 2."""
    member = make_member()
    member.store(1, 1, 2)
    member.start()
    return member


@pytest.fixture(name="until")
def until_fixture() -> Callable[[Callable[[], bool]], Awaitable[None]]:
    return until


@pytest.fixture
async def make_group(tmp_path) -> AsyncIterator[Callable[..., RaftGroup]]:
    groups: list[RaftGroup] = []
    earlier = set(threading.enumerate())  # an earlier test's executor keeps its thread until it is collected

    def make(members: int = 3, **changes) -> RaftGroup:
        group = RaftGroup(tmp_path, members, **changes)
        groups.append(group)
        return group

    yield make
    for group in groups:
        await group.close()
    left = [thread.name for thread in set(threading.enumerate()) - earlier if thread.name.startswith("raft-")]
    assert left == []
