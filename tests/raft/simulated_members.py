"""Five real Raft members on a virtual clock and an in-memory network, with fault injection.

PySyncObj iterates over sets of names, so set PYTHONHASHSEED=0 to replay a seed exactly.
"""

import contextlib
import hashlib
import os
import random
import shutil
from collections import deque
from collections.abc import Iterator
from pathlib import Path

from flashblocks.raft import syncobj
from flashblocks.raft.consensus import Consensus
from flashblocks.raft.journal import Journal, quarantine_journal
from flashblocks.raft.membership import MemberChange, MemberChangeRejected
from flashblocks.raft.settings import RaftSettings
from flashblocks.raft.syncobj import LEADER
from flashblocks.raft.transport import _decode_message, _encode
from flashblocks.replicated_state.state_machine import Accepted, Claim, EpochClaimed, Seal, encode_command
from tests.raft.member import next_append
from tests.raft.simulated_disk import SimulatedDisk

NAMES = [f"n{number}" for number in range(5)]
STEP_S = 0.008
CHAOS_S = 8.0
CALM_S = 30.0
FAULTS = (
    "power",
    "power",
    "crash",
    "crash",
    "restart",
    "restart",
    "bounce",
    "bounce",
    "cut",
    "cut",
    "heal",
    "pause",
    "resume",
    "transfer",
    "member",
    "member",
    "member",
)
MEMBERS_MIN = 3
LOST_JOURNALS_MAX = 2
"""Maximum number of journals lost at once. With more, a majority could lose acknowledged entries."""


def address_of(name: str) -> str:
    return f"127.0.0.1:{NAMES.index(name) + 1}"


class World:
    """Clock, network and history shared by all nodes of one run."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.random = random.Random(seed)
        self.directory = directory
        self.now = 1000.0
        self.nodes: dict[str, SimulatedNode] = {}
        self.cut_links: set[tuple[str, str]] = set()
        self.connection_ids = 0
        self.leaders: dict[int, str] = {}
        self.applied: dict[int, bytes] = {}
        self.acknowledged: dict[tuple[int, int], bytes] = {}
        self.proposes = True
        self.non_voters: set[str] = set()  # not promoted when the faults end
        self.disks = {directory / name: SimulatedDisk(directory / name) for name in NAMES}

    def sync(self, descriptor: int) -> None:
        """Replace `os.fsync` and `os.fdatasync` for all simulated disks."""
        path = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
        if path in self.disks:
            self.disks[path].sync_names()
        elif path != self.directory:
            self.disks[path.parent].sync_file(path)

    def delay(self) -> float:
        return self.random.choice((0.0, 0.001, 0.004, 0.02)) * self.random.random()


class SimulatedTransport:
    """A transport over in-memory queues. Each end considers a connection open until it detects otherwise."""

    ready = True
    rejected_connections = 0
    world: World

    def __init__(self, settings, poller, clock, on_peer_death, create_non_member) -> None:
        self.name = settings.node_id
        self.timeout_s = settings.connection_timeout_s
        self.peers = {}
        self.open: dict[str, int] = {}
        self.last_contact_at: dict[str, float] = {}
        self.inbox: dict[str, deque] = {name: deque() for name in NAMES}
        self.on_peer_death = on_peer_death
        self.create_non_member = create_non_member

    def setOnMessageReceivedCallback(self, callback) -> None:
        self.deliver = callback

    def setOnNodeConnectedCallback(self, callback) -> None:
        self.on_connected = callback

    def setOnNodeDisconnectedCallback(self, callback) -> None:
        self.on_disconnected = callback

    def _ignore(self, *_) -> None:
        pass

    setOnReadonlyNodeConnectedCallback = setOnReadonlyNodeDisconnectedCallback = setOnUtilityMessageCallback = _ignore
    tryGetReady = waitReady = destroy = set_membership = set_leader = set_timeouts = _ignore

    def addNode(self, node) -> None:
        self.peers[node.id] = node
        if node.id in self.open:
            self.on_connected(node)

    def dropNode(self, node) -> None:
        del self.peers[node.id]
        self.open.pop(node.id, None)
        self.inbox[node.id].clear()

    def peer(self, name: str):
        return self.peers.get(name) or self.create_non_member(name)

    def connected(self) -> set[str]:
        return set(self.open)

    def send(self, node, message) -> bool:
        connection = self.open.get(node.id)
        other = self.world.nodes[node.id].transport
        if connection is None:
            return False
        if message["type"] in ("next_node_idx", "response_vote"):
            disk = self.world.disks[self.world.directory / self.name]
            assert disk.is_durable("vote", "log-*.segment"), f"{self.name} sent {message['type']} before it had synced"
        if other is not None:
            inbox = other.inbox[self.name]
            due = max(self.world.now + self.world.delay(), inbox[-1][0] if inbox else 0.0)
            inbox.append((due, connection, _encode(message)))
        return True

    def close(self, name: str, *, death: bool = False) -> None:
        if self.open.pop(name, None) is None:
            return
        self.inbox[name].clear()
        self.on_disconnected(self.peer(name))
        if death:
            self.on_peer_death(self.peer(name))

    def connect(self, name: str, connection: int) -> None:
        self.close(name)
        self.open[name] = connection
        self.last_contact_at[name] = self.world.now
        self.on_connected(self.peer(name))

    def maintain_links(self) -> None:
        for name, connection in list(self.open.items()):
            other = self.world.nodes[name]
            if (name, self.name) not in self.world.cut_links and not other.paused:
                if other.transport is None or other.transport.open.get(self.name) != connection:
                    self.close(name, death=True)  # the peer's FIN or RST arrives
                    continue
                self.last_contact_at[name] = self.world.now
            if self.world.now - self.last_contact_at[name] > self.timeout_s:
                self.close(name)

    def receive(self) -> None:
        for name, inbox in self.inbox.items():
            while inbox and inbox[0][0] <= self.world.now and (name, self.name) not in self.world.cut_links:
                _, connection, data = inbox.popleft()
                if self.open.get(name) == connection:
                    self.deliver(self.peer(name), _decode_message(data))


class CheckedConsensus(Consensus):
    """A `Consensus` that asserts that all nodes apply the same entry at each index."""

    def __init__(self, world: World, *arguments) -> None:
        self._world = world
        super().__init__(*arguments)

    def apply_entry(self, entry: bytes):
        index = self.library.last_applied + 1
        assert self._world.applied.setdefault(index, entry) == entry, f"two entries at position {index}"
        return super().apply_entry(entry)


class NoPoller:
    def poll(self, timeout) -> None:
        pass


class SimulatedNode:
    """A node that is running, paused or down, and proposes commands whenever it considers itself leader."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.consensus: CheckedConsensus | None = None
        self.paused = False
        self.members = len(NAMES)
        self.applied_index = 0  # the highest of all its processes and disks
        self.settings = RaftSettings(
            node_id=name,
            peers={other: address_of(other) for other in NAMES},
            data_dir=world.directory / name,
            password=bytes(32),
            genesis_number=0,
            genesis_hash=bytes(32),
            segment_bytes=20_000,
            free_space_bytes_min=1,
            compaction_entries=60,
            trailing_entries=20,
        )

    @property
    def transport(self):
        return self.consensus.transport if self.consensus is not None else None

    def start(self) -> None:
        self.journal = journal = Journal(self.settings.data_dir, self.settings.segment_bytes, 1)
        self.consensus = CheckedConsensus(self.world, self.settings, journal, self, SimulatedTransport)
        self.consensus.library.poller = NoPoller()

    def crash(self) -> None:
        consensus = self.consensus
        self.consensus = None
        self.paused = False
        consensus.shut_down()

    def lose_power(self, kept: float = 0.0) -> None:
        """Crash the node; each unsynced sector survives with probability `kept`."""
        self.crash()
        self.world.disks[self.settings.data_dir].lose_power(lambda: self.world.random.random() < kept)

    def on_change_applied(self, change, replayed) -> None:
        if self.consensus is None or not isinstance(change, EpochClaimed) or change.node != self.name:
            return
        leads_in_it = self.consensus.role() == LEADER and self.consensus.stats()["term"] == change.epoch
        assert not (leads_in_it and replayed), f"{self.name} received its live claim {change.epoch} marked as replayed"

    def on_leader_lost(self, term, loss) -> None:
        pass

    def on_role_changed(self, leading: bool, term: int) -> None:
        if leading:
            assert self.name in self.consensus.membership.voters, f"the non-voter {self.name} leads"
            assert self.world.leaders.setdefault(term, self.name) == self.name, f"two leaders in term {term}"

    def step(self) -> None:
        if self.consensus is None or self.paused:
            return
        self.transport.receive()
        self.consensus.tick()
        self.members = len(self.consensus.membership.voters)
        if not self.consensus.rejoin.is_active:
            assert self.journal.last_index >= self.applied_index, f"{self.name} votes without entries that it had"
            self.applied_index = max(self.applied_index, self.consensus.library.last_applied)
        self.consensus._restorer.snapshots.wait_for_write()
        if self.consensus.role() == LEADER and self.world.proposes and self.world.random.random() < 0.3:
            self.propose()

    def propose(self) -> None:
        consensus = self.consensus
        state = consensus.state_machine.state
        term = consensus.stats()["term"]
        if (state.epoch, state.owner) != (term, self.name) and self.world.random.random() < 0.8:
            consensus.submit(encode_command(Claim(term, self.name)), lambda result, reason: None)
            return
        # Sometimes this uses a stale epoch, as a faulty leader would.
        epoch = state.epoch
        if state.open_block is not None and self.world.random.random() < 0.3:
            block = state.open_block
            seal = Seal(epoch, self.name, block.number, block.payload_id, block.last_index, block.block_hash)
            consensus.submit(encode_command(seal), lambda result, reason: None)
            return
        command = next_append(state, epoch, self.name, self.world.random.choice((10, 100, 2000)))

        def acknowledged(result, reason) -> None:
            if isinstance(result, Accepted):
                known = self.world.acknowledged.setdefault((command.number, command.index), command.digest)
                assert known == command.digest, "two acknowledged flashblocks at one index"

        consensus.submit(encode_command(command), acknowledged)


def connect(world: World) -> None:
    """Establish missing connections between nodes that can reach each other."""
    for position, name in enumerate(NAMES):
        for other in NAMES[:position]:
            one = world.nodes[name]
            two = world.nodes[other]
            reachable = not {(name, other), (other, name)} & world.cut_links and not one.paused and not two.paused
            if not reachable or one.transport is None or two.transport is None:
                continue
            if other not in one.transport.peers and name not in two.transport.peers:
                continue
            connection = one.transport.open.get(other)
            agreed_on = connection is not None and connection == two.transport.open.get(name)
            if not agreed_on and world.random.random() < 0.15:
                world.connection_ids += 1
                one.transport.connect(other, world.connection_ids)
                two.transport.connect(name, world.connection_ids)


def count_lost_journals(world: World) -> int:
    """Return how many nodes lost their journal or disk and have not caught up since."""
    directories = [world.directory / name for name in NAMES]
    return sum((one / "rejoining").exists() or not (one / "vote").exists() for one in directories)


def has_removed_members(world: World) -> bool:
    """Return whether any node sees a reduced membership, in which two lost journals may be too many."""
    return any(node.members < len(NAMES) for node in world.nodes.values())


def inject_fault(world: World) -> None:
    """Inject or heal one random fault."""
    chance = world.random.random
    up = [node for node in world.nodes.values() if node.consensus is not None]
    down = [node for node in world.nodes.values() if node.consensus is None]
    leaders = [node for node in up if node.consensus.role() == LEADER]
    victim = world.random.choice(leaders if leaders and chance() < 0.5 else list(world.nodes.values()))
    fault = world.random.choice(FAULTS)
    if fault == "crash" and victim.consensus is not None and len(down) < 3:
        victim.crash()
        if chance() < 0.25 and count_lost_journals(world) < LOST_JOURNALS_MAX and not has_removed_members(world):
            if chance() < 0.4:
                quarantine_journal(victim.settings.data_dir)
            else:
                shutil.rmtree(victim.settings.data_dir)
    elif fault == "power" and victim.consensus is not None:
        for node in up if chance() < 0.2 else [victim]:
            node.lose_power(kept=world.random.choice((0.0, 0.5, 1.0)))
            node.start()
    elif fault == "bounce" and victim.consensus is not None:
        victim.crash()
        victim.start()
    elif fault == "restart" and down:
        world.random.choice(down).start()
    elif fault == "cut":
        side = set(world.random.sample(NAMES, world.random.choice((1, 1, 2)))) if chance() < 0.7 else {victim.name}
        kind = world.random.choice(("both", "deaf", "mute"))
        for inside in side:
            for outside in set(NAMES) - side:
                if kind != "deaf":
                    world.cut_links.add((inside, outside))
                if kind != "mute":
                    world.cut_links.add((outside, inside))
    elif fault == "heal":
        world.cut_links.clear()
    elif fault == "pause" and victim.consensus is not None:
        victim.paused = True
    elif fault == "resume":
        for node in world.nodes.values():
            node.paused = False
    elif fault == "member" and leaders and not count_lost_journals(world):
        change_members(leaders[0].consensus, world.random.choice(NAMES), as_non_voter=chance() < 0.5)
    elif fault == "transfer" and leaders:
        target = world.random.choice(NAMES)
        if target != leaders[0].name:
            leaders[0].consensus.transfer_leadership(target, lambda result, reason: None)


def change_members(leader: CheckedConsensus, name: str, as_non_voter: bool = False) -> None:
    """Make a node a non-voter, or else remove a voter, promote a non-voter or add a node. Three voters remain."""
    votes = name in leader.membership.voters
    if votes and len(leader.membership.voters) <= MEMBERS_MIN:
        return
    is_promoted = name in leader.membership.addresses and not as_non_voter
    change = MemberChange(name, None if votes and not as_non_voter else address_of(name), voter=is_promoted)
    with contextlib.suppress(MemberChangeRejected):
        leader.propose_change(change, lambda result, reason: None)


def restore_all_members(world: World) -> None:
    for node in world.nodes.values():
        if node.consensus is not None and node.consensus.role() == LEADER:
            for name in set(NAMES) - node.consensus.membership.voters - world.non_voters:
                change_members(node.consensus, name)


def run(world: World, seconds: float, with_faults: bool, until=lambda: False) -> None:
    end = world.now + seconds
    while world.now < end and not until():
        world.now += STEP_S
        if with_faults and world.random.random() < 0.08:
            inject_fault(world)
        connect(world)
        if not with_faults:
            restore_all_members(world)
        for name in world.random.sample(NAMES, len(NAMES)):
            world.nodes[name].step()


def has_converged(world: World) -> bool:
    consensuses = [node.consensus for node in world.nodes.values()]
    if any(consensus is not None and len(consensus.membership.voters) < len(NAMES) for consensus in consensuses):
        return False
    if any(
        consensus is None or not consensus.is_caught_up() or consensus.rejoin.is_active for consensus in consensuses
    ):
        return False
    return len({consensus.stats()["last_applied"] for consensus in consensuses}) == 1


@contextlib.contextmanager
def create_world(directory: Path, seed: int, monkeypatch) -> Iterator[World]:
    """Yield a world of five newly started nodes and stop them on exit."""
    world = World(directory, seed)
    monkeypatch.setattr(SimulatedTransport, "world", world, raising=False)
    monkeypatch.setattr(syncobj, "monotonic", lambda: world.now)
    monkeypatch.setattr(syncobj.pysyncobj_module, "monotonicTime", lambda: world.now)
    monkeypatch.setattr("tests.raft.member.os.urandom", world.random.randbytes)
    monkeypatch.setattr(os, "fsync", world.sync)
    monkeypatch.setattr(os, "fdatasync", world.sync)
    random.seed(seed)
    world.nodes = {name: SimulatedNode(world, name) for name in NAMES}
    try:
        for node in world.nodes.values():
            node.start()
        yield world
    finally:
        for node in world.nodes.values():
            if node.consensus is not None:
                node.crash()
        for disk in world.disks.values():
            disk.close()


def simulate(directory: Path, seed: int, monkeypatch) -> World:
    with create_world(directory, seed, monkeypatch) as world:
        run(world, 2.0, with_faults=False)
        run(world, CHAOS_S, with_faults=True)
        world.cut_links.clear()
        for node in world.nodes.values():
            node.paused = False
            if node.consensus is None:
                node.start()
        run(world, CALM_S, with_faults=False, until=lambda: has_converged(world))
        assert has_converged(world), "\n".join(
            f"{name}: {node.consensus.stats()} {sorted(node.consensus.membership.addresses)} {node.transport.open}"
            for name, node in world.nodes.items()
        )
        check_final_state(world)
    return world


def check_final_state(world: World) -> None:
    snapshots = {hashlib.sha256(node.consensus.state_machine.snapshot()).digest() for node in world.nodes.values()}
    assert len(snapshots) == 1, "the replicated states differ"
    machine = world.nodes[NAMES[0]].consensus.state_machine
    machine.check_invariants()
    assert machine.sealed_since(0) is not None, "the window must reach back to the start for the check below"
    kept = {
        (block.number, entry.index): entry.digest for block in machine.sealed_since(0) or () for entry in block.entries
    }
    if machine.open_block is not None:
        kept |= {(machine.open_block.number, entry.index): entry.digest for entry in machine.open_block.entries}
    for key, digest in world.acknowledged.items():
        assert kept.get(key) == digest, f"acknowledged flashblock {key} is lost or altered"
