"""Raft members with the production log settings on the virtual clock, under a steady load, over links with a rate."""

import asyncio
import math
import os
from collections import Counter
from contextlib import contextmanager
from functools import partial
from itertools import permutations
from shutil import rmtree
from types import SimpleNamespace

from flashblocks.chaos.simulation import raft_node
from flashblocks.chaos.simulation.bandwidth import BYTES_PER_MBIT
from flashblocks.chaos.simulation.kernel import VirtualClock
from flashblocks.chaos.simulation.network import Network
from flashblocks.raft.node import RaftCallbacks
from flashblocks.raft.settings import RaftSettings
from flashblocks.replicated_state.commands import Accepted, Claim, Seal
from tests.raft.member import next_append

INTERVAL_S = 0.2
FLASHBLOCKS_PER_BLOCK = 10


class Member:
    """While it leads, it proposes a flashblock at every interval, and seals each block."""

    def __init__(self, chain, settings, process, _disk):
        process.disk = SimpleNamespace()
        self._chain = chain
        self.raft = raft_node.SimulatedRaftNode(chain.network, process, settings, RaftCallbacks())
        self.raft.on_sent = chain.count_message
        self.start = self.raft.start

    async def run(self):
        clock = self._chain.clock
        due_at = clock.now
        while True:
            due_at = max(due_at + INTERVAL_S, clock.now - INTERVAL_S)  # a late commit does not lower the chain's rate
            await asyncio.sleep(due_at - clock.now)
            if self.raft.is_leader:
                await self._propose_flashblock()

    async def _propose_flashblock(self):
        raft, chain = self.raft, self._chain
        term, name = raft.term, raft.node_id
        if raft.replicated_state.epoch != term:
            await raft.propose(Claim(term, name), 60.0)
        if (block := raft.replicated_state.open_block) and len(block.entries) >= FLASHBLOCKS_PER_BLOCK:
            await raft.propose(Seal(term, name, block.number, block.payload_id, block.last_index, block.block_hash), 60)
        size = chain.next_sizes.pop() if chain.next_sizes else chain.flashblock_bytes
        if isinstance(await raft.propose(next_append(raft.replicated_state, term, name, size), 60.0), Accepted):
            chain.commits.append(chain.clock.now)


class NarrowChain:
    """The members `a`, `b` and so on. Each path between two has a rate of its own."""

    def __init__(self, directory, flashblock_bytes, mbit, members, round_trip_ms):
        self.directory = directory
        self.clock = VirtualClock(0)
        self.network = Network(self.clock)
        self.names = list("abcde"[:members])
        self.flashblock_bytes = flashblock_bytes
        self.next_sizes = []
        """Of flashblocks that differ from the others."""
        self.commits = []
        """When each flashblock was committed."""
        self.sent_bytes = Counter()
        """Of entries and of snapshots, by receiver."""
        self.network.regions = {name: number for number, name in enumerate(self.names)}
        self.network.round_trip_s = round_trip_ms / 1000
        for source, target in permutations(self.names, 2):
            self.network.limit_rate(source, [target], mbit)
        self.clock.overrides = [
            *raft_node.raft_overrides(self.clock),
            (raft_node, "SMALL_LOG", {"free_space_bytes_min": 1}),
            *((os, name, lambda descriptor: None) for name in ("fsync", "fdatasync")),
            (os, "urandom", bytes),
        ]
        peers = {name: f"{name}:1" for name in self.names}
        common = {"peers": peers, "password": bytes(32), "genesis_number": 0, "genesis_hash": bytes(32)}
        for name in self.names:
            settings = RaftSettings(node_id=name, data_dir=directory / name, **common)
            self.network.add(name, name, partial(Member, self, settings))
            self.start(name)

    def count_message(self, receiver, message):
        self.sent_bytes[receiver, "entries"] += sum(len(entry[0]) for entry in message.get("entries", ()))
        self.sent_bytes[receiver, "snapshot"] += len((message.get("serialized") or [b""])[0])

    def raft(self, name):
        return self.network.slots[name].component.raft

    @property
    def leader(self):
        return next(name for name in self.names if self.network.slots[name].component and self.raft(name).is_leader)

    @property
    def followers(self):
        return [name for name in self.names if name != self.leader]

    @property
    def retained_bytes(self):
        return sum(block.size_bytes for block in self.raft(self.leader).replicated_state.sealed_blocks)

    def start(self, name):
        with self.clock.as_running_loop():
            self.network.slots[name].start()

    def kill(self, name):
        slot = self.network.slots[name]
        if (process := slot.process) is not None:
            raft = self.raft(name)
            with self.clock.as_running_loop():
                slot.kill()
                process.run_inside(raft.release_files)

    def replace_disk(self, name):
        self.kill(name)
        rmtree(self.directory / name)
        self.start(name)

    def isolate(self, seconds, *names):
        for name in names:
            for other in self.names:
                self.network.cut_path(name, other)
                self.network.cut_path(other, name)
        self.wait(seconds)
        with self.clock.as_running_loop():
            self.network.restore_all()

    def wait(self, seconds):
        self.clock.run(self.clock.now + seconds)

    def time_until(self, condition, seconds):
        """Return how long it takes until the condition holds; infinity if that is longer than `seconds`."""
        since = self.clock.now
        while self.clock.now - since < seconds:
            self.wait(0.1)
            if condition():
                return self.clock.now - since
        return math.inf

    def is_in_sync(self, *names):
        head = self.raft(self.leader).replicated_state.head_number
        return all(self.raft(name).replicated_state.head_number >= head for name in names)


def chain_mbit(flashblock_bytes):
    return flashblock_bytes / INTERVAL_S / BYTES_PER_MBIT


@contextmanager
def narrow_chain(directory, flashblock_bytes, mbit, members=3, round_trip_ms=0):
    chain = NarrowChain(directory, flashblock_bytes, mbit, members, round_trip_ms)
    try:
        chain.wait(3.0)
        if not chain.commits:
            raise RuntimeError("the test proves nothing, because nothing commits")
        yield chain
    finally:
        for name in chain.names:
            chain.kill(name)
        chain.clock.shut_down()
        rmtree(directory)  # up to a gigabyte
