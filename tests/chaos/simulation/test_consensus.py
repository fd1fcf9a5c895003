"""Tests that the Raft model, on its own, keeps Raft's guarantees under severe network faults."""

import hashlib

import pytest

from flashblocks.chaos.simulation.consensus import GENESIS_HASH, RaftVariant, SimulatedRaftNode
from flashblocks.chaos.simulation.kernel import VirtualClock
from flashblocks.chaos.simulation.network import Network, PathImpairment
from flashblocks.chaos.simulation.raft_disk import RaftDisk
from flashblocks.raft.node import LeadershipTransferred
from flashblocks.replicated_state.commands import (
    Accepted,
    Append,
    Claim,
    Rejected,
    RejectionReason,
    Seal,
    UnknownOutcome,
)

NAMES = [f"n{number}" for number in range(5)]


class Member:
    def __init__(self, harness, process, name, disk):
        self.world = harness
        self.process = process
        self.raft = SimulatedRaftNode(harness.network, process, name, NAMES, disk, harness.variant)
        self.raft.on_leadership(self._on_leadership)

    def start(self):
        self.raft.start()

    def _on_leadership(self, leading, term):
        if leading:
            assert self.world.leaders.setdefault(term, self.raft.name) == self.raft.name, "two leaders of one term"


class RaftHarness:
    def __init__(self, seed=1, variant=None):
        self.clock = VirtualClock(seed)
        self.network = Network(self.clock)
        self.variant = variant or RaftVariant()
        self.leaders = {}
        self.acknowledged = {}
        for name in NAMES:
            make = lambda process, disk, name=name: Member(self, process, name, disk)  # noqa: E731
            self.network.add(f"{name}/conductor", name, make, RaftDisk())
        for slot in self.network.slots.values():
            slot.start()

    def slot(self, name):
        return self.network.slots[f"{name}/conductor"]

    def rafts(self):
        return [slot.component.raft for slot in self.network.slots.values() if slot.component is not None]

    def run(self, seconds):
        self.clock.run(self.clock.now + seconds)

    def leader(self):
        leading = [raft for raft in self.rafts() if raft.is_leader]
        return max(leading, key=lambda raft: raft.term) if leading else None

    def propose(self, raft, command, timeout_s=1.0):
        outcomes = []

        async def work():
            outcomes.append(await raft.propose(command, timeout_s))
            if isinstance(outcomes[0], Accepted) and isinstance(command, Append):
                self.acknowledged[(command.number, command.index)] = command.digest

        raft._process.spawn(work())
        return outcomes

    def propose_next(self, raft):
        """Propose the next command (claim, append or seal), as a conductor would."""
        view = raft.replicated_state
        if (view.epoch, view.owner) != (raft.term, raft.name):
            return self.propose(raft, Claim(raft.term, raft.name))
        if view.open_block is not None and len(view.open_block.entries) == 4:
            block = view.open_block
            seal = Seal(view.epoch, raft.name, block.number, block.payload_id, block.last_index, block.block_hash)
            return self.propose(raft, seal)
        number = view.head_number + 1
        index = 0 if view.open_block is None else len(view.open_block.entries)
        body = f"{number}.{index} {raft.name} {self.clock.now}".encode()
        digest = hashlib.sha256(body).digest()
        payload_id = number.to_bytes(8, "big") if view.open_block is None else view.open_block.payload_id
        return self.propose(
            raft,
            Append(view.epoch, raft.name, payload_id, number, index, view.head_hash, digest, digest, body),
        )

    def check(self):
        logs = {}
        for raft in self.rafts():
            raft.check()
            for index in range(raft.disk.first, raft.commit + 1):
                entry = raft.disk.log[index - raft.disk.first]
                assert logs.setdefault(index, entry) == entry, f"two entries are committed at {index}"


def test_elects_one_leader_and_replicates_commits():
    harness = RaftHarness()
    harness.run(1.0)
    leader = harness.leader()
    assert leader is not None and sum(raft.is_leader for raft in harness.rafts()) == 1
    assert all(raft.leader() == leader.name for raft in harness.rafts())
    outcome = harness.propose(leader, Claim(leader.term, leader.name))
    harness.run(0.2)
    assert outcome == [Accepted()]
    assert {raft.replicated_state.owner for raft in harness.rafts()} == {leader.name}


def test_follower_rejects_proposal_without_forwarding():
    harness = RaftHarness()
    harness.run(1.0)
    follower = next(raft for raft in harness.rafts() if not raft.is_leader)
    outcome = harness.propose(follower, Claim(99, follower.name))
    harness.run(0.5)
    assert isinstance(outcome[0], Rejected) and outcome[0].reason is RejectionReason.NOT_LEADER
    assert all(raft.replicated_state.epoch == 0 for raft in harness.rafts())


def test_dead_leader_is_replaced_quickly():
    harness = RaftHarness()
    harness.run(1.0)
    old = harness.leader()
    harness.slot(old.name).kill()
    harness.run(0.15)
    assert harness.leader() is not None and harness.leader().name != old.name


def test_isolated_leader_steps_down_and_loses_uncommitted_entries():
    harness = RaftHarness()
    harness.run(1.0)
    old = harness.leader()
    for other in NAMES:
        if other != old.name:
            harness.network.cut_path(old.name, other)
            harness.network.cut_path(other, old.name)
    outcome = harness.propose(old, Claim(old.term, old.name))
    harness.run(0.5)
    assert not old.is_leader and outcome == [UnknownOutcome("leadership_lost")]
    harness.run(1.0)
    new = harness.leader()
    claimed = harness.propose(new, Claim(new.term, new.name))
    harness.run(0.2)
    assert claimed == [Accepted()]
    harness.network.restore_all()
    harness.run(1.0)
    assert {raft.replicated_state.owner for raft in harness.rafts()} == {new.name}
    harness.check()


def test_transfers_leadership_to_requested_member():
    harness = RaftHarness()
    harness.run(1.0)
    leader = harness.leader()
    target = next(name for name in NAMES if name != leader.name)
    outcomes = []

    async def work():
        outcomes.append(await leader.transfer_leadership(target, 1.0))

    leader._process.spawn(work())
    harness.run(1.0)
    assert isinstance(outcomes[0], LeadershipTransferred) and outcomes[0].leader == target
    assert harness.leader().name == target


def test_lagging_member_gets_snapshot_and_wiped_member_rejoins():
    harness = RaftHarness()
    harness.run(1.0)
    leader = harness.leader()
    lagging, forgetful = [name for name in NAMES if name != leader.name][:2]
    harness.slot(lagging).kill()
    harness.slot(forgetful).kill()
    harness.slot(forgetful).disk.lose()
    for _ in range(120):
        harness.propose_next(leader)
        harness.run(0.05)
    assert leader.disk.first > 1, "the log was compacted"
    harness.slot(lagging).start()
    harness.slot(forgetful).start()
    assert harness.slot(forgetful).disk.rejoining
    harness.run(1.0)
    assert not harness.slot(forgetful).disk.rejoining
    assert {raft.replicated_state.head for raft in harness.rafts()} == {leader.replicated_state.head}
    harness.check()


@pytest.mark.parametrize("seed", range(25))
def test_random_faults_lose_no_acknowledged_entry(seed):
    harness = RaftHarness(seed)
    random = harness.clock.random
    harness.run(1.0)
    for _ in range(5):  # commit some entries first, so that every seed has something to lose
        harness.propose_next(harness.leader())
        harness.run(0.05)
    for _ in range(60):
        for raft in harness.rafts():
            if raft.is_leader and not raft._process.paused:
                harness.propose_next(raft)
        chance = random.random()
        slot = harness.slot(random.choice(NAMES))
        down = sum(other.process is None for other in harness.network.slots.values())
        if chance < 0.05 and slot.process is not None and down < 2:
            slot.kill()
        elif chance < 0.12:
            slot.start()
        elif chance < 0.17:
            slot.pause()
        elif chance < 0.25:
            slot.wake()
        elif chance < 0.32:
            one, other = random.sample(NAMES, 2)
            harness.network.cut_path(one, other)
        elif chance < 0.38:
            harness.network.restore_all()
        elif chance < 0.42:
            weather = PathImpairment(0.3, 0.2, 0.1)
            harness.network.impairments = {(one, other): weather for one in NAMES for other in NAMES if one != other}
        harness.run(0.1 * random.random())
        harness.check()
    harness.network.restore_all()
    for name in NAMES:
        harness.slot(name).wake()
        harness.slot(name).start()
    harness.run(3.0)
    leader = harness.leader()
    assert leader is not None and harness.acknowledged, "the schedule must allow some commits"
    assert {(raft.replicated_state.head, raft.applied) for raft in harness.rafts()} == {
        (leader.replicated_state.head, leader.applied)
    }
    blocks = [
        *leader.replicated_state.sealed_blocks,
        *([leader.replicated_state.open_block] if leader.replicated_state.open_block else []),
    ]
    kept = {(block.number, entry.index): entry.digest for block in blocks for entry in block.entries}
    assert harness.acknowledged.items() <= kept.items()
    assert (
        leader.replicated_state.sealed_blocks == ()
        or leader.replicated_state.sealed_blocks[0].parent_hash == GENESIS_HASH
    )
