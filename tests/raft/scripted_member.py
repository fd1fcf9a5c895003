"""One real Raft member, `b`, on a virtual clock. A test plays its peers message by message."""

import contextlib
import os
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from flashblocks.raft import elections, rejoin, syncobj
from flashblocks.raft.consensus import COMMAND_ENTRY_PREFIX, Consensus
from flashblocks.raft.journal import Journal
from flashblocks.raft.membership import Membership, MembershipOverlay
from flashblocks.raft.settings import RaftSettings
from flashblocks.raft.snapshot_format import SnapshotEncoder, SnapshotHeader
from flashblocks.raft.transport import _decode_message, _encode
from flashblocks.replicated_state.state_machine import Claim, StateMachine, encode_command
from tests.raft.simulated_disk import SimulatedDisk

STEP_S = 1 / 128  # exact in binary, so that a test can reach a deadline exactly
FIRST_ENTRY = (b"\x01", 1, 0)

RETRY_S = 0.08
GRANTED = [{"type": "pre_vote_granted", "round": 7}]


def address_of(name: str) -> str:
    return f"127.0.0.1:{ord(name)}"


def entry(index: int, term: int) -> tuple[bytes, int, int]:
    """Return an entry that claims the epoch `index`, so that the state shows the last one applied."""
    return COMMAND_ENTRY_PREFIX + encode_command(Claim(index, "a")), index, term


def snapshot_up_to(index: int, term: int, members: MembershipOverlay | None = None) -> bytes:
    """Return the snapshot file of a member that has applied the entries up to `index`."""
    machine = StateMachine(0, bytes(32))
    machine.apply(Claim(index, "a"))
    header = SnapshotHeader(entry(index - 1, term), entry(index, term), members or MembershipOverlay())
    return SnapshotEncoder(header, machine.state).read(1 << 20)


class ScriptedTransport:
    ready = True
    rejected_connections = 0

    def __init__(self, member, settings, poller, clock, on_peer_death, create_non_member) -> None:
        self._member = member
        self.on_peer_death = on_peer_death
        self.create_non_member = create_non_member
        self.peers = {}
        self.open = set()
        self.leader = self.membership = None

    def setOnMessageReceivedCallback(self, callback) -> None:
        self.deliver = callback

    def setOnNodeConnectedCallback(self, callback) -> None:
        self.on_connected = callback

    def setOnNodeDisconnectedCallback(self, callback) -> None:
        self.on_disconnected = callback

    def _ignore(self, *_) -> None:
        pass

    setOnReadonlyNodeConnectedCallback = setOnReadonlyNodeDisconnectedCallback = setOnUtilityMessageCallback = _ignore
    destroy = maintain_links = set_timeouts = _ignore

    def set_leader(self, leader) -> None:
        self.leader = leader

    def set_membership(self, members, version) -> None:
        self.membership = members, version

    def addNode(self, node) -> None:
        self.peers[node.id] = node

    def dropNode(self, node) -> None:
        del self.peers[node.id]
        self.open.discard(node.id)

    def connected(self) -> set[str]:
        return set(self.open)

    def send(self, node, message) -> bool:
        if message["type"] in ("next_node_idx", "response_vote", "request_vote"):
            assert self._member.is_on_disk(), f"sent {message['type']} before it had synced"
        sent = self._member.time_requests if message["type"] == "ask_time" else self._member.outbox
        sent.append((node.id, _decode_message(_encode(message))))
        return True


class ScriptedMember:
    """The member `b`. It fails a test by acknowledging or voting before that is on its disk."""

    def __init__(self, directory: Path, members: str, settings: dict) -> None:
        self.now = 1024.0
        self.directory = directory / "b"
        self.disk = SimulatedDisk(self.directory)
        fields = {"password": bytes(32), "genesis_number": 0, "genesis_hash": bytes(32), "free_space_bytes_min": 1}
        peers = {name: address_of(name) for name in members}
        self.settings = RaftSettings(
            node_id="b", peers=peers, data_dir=self.directory, **fields, **{"segment_bytes": 4000, **settings}
        )
        self.consensus = None
        self.outbox = []
        self.time_requests = []  # apart from the outbox, because they are sent in every state
        self.changes = []
        self.roles = []
        self.losses = []
        self.waits_s = []

    def sync(self, descriptor: int) -> None:
        path = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
        if path == self.directory:
            self.disk.sync_names()
        elif path.parent == self.directory:
            self.disk.sync_file(path)

    def is_on_disk(self) -> bool:
        return self.disk.is_durable("vote", "log-*.segment")

    def store(self, *terms: int, term: int | None = None, has_members: bool = True) -> None:
        """Write a log whose entries from index 2 on have these terms. The first of them names the members."""
        journal = Journal(self.directory, self.settings.segment_bytes, 1)
        journal.setCurrentTerm(term or max(terms, default=1), None)
        journal.add(*FIRST_ENTRY)
        for index, each in enumerate(terms, 2):
            members = Membership(self.settings.peers).initial_members_entry()
            journal.add(*((members, index, each) if has_members and index == 2 else entry(index, each)))
        journal.sync()
        journal._destroy()

    def start(self, connected: str | None = None) -> None:
        self.journal = Journal(self.directory, self.settings.segment_bytes, 1)
        try:
            self.consensus = Consensus(self.settings, self.journal, self, lambda *rest: ScriptedTransport(self, *rest))
        except BaseException:
            self.journal._destroy()
            raise
        self.library, self.transport = self.consensus.library, self.consensus.transport
        self.library.poller = self
        for name in sorted(self.transport.peers) if connected is None else connected:
            self.connect(name)

    def stop(self) -> None:
        consensus, self.consensus = self.consensus, None
        if consensus is not None:
            consensus.shut_down()

    def restart_after_power_loss(self) -> None:
        self.stop()
        self.disk.lose_power(lambda: False)
        self.start()

    # What the member calls.

    def poll(self, wait_s: float) -> None:
        self.waits_s.append(wait_s)

    def on_change_applied(self, change, replayed) -> None:
        self.changes.append((change.epoch, replayed))

    def on_role_changed(self, leading, term) -> None:
        self.roles.append((leading, term))

    def on_leader_lost(self, term, loss) -> None:
        self.losses.append((term, loss))

    # What a test does.

    def node(self, name: str):
        return self.transport.peers.get(name) or self.transport.create_non_member(name)

    def connect(self, name: str) -> None:
        self.transport.open.add(name)
        self.transport.on_connected(self.node(name))

    def disconnect(self, name: str, *, has_died: bool = False) -> None:
        self.transport.open.discard(name)
        self.transport.on_disconnected(self.node(name))
        if has_died:
            self.transport.on_peer_death(self.node(name))

    def receive(self, name: str, kind: str, **fields) -> list[dict]:
        """Deliver a message, and return what the member sends back at once."""
        before = len(self.outbox)
        self.transport.deliver(self.node(name), _decode_message(_encode({"type": kind, **fields})))
        return [message for receiver, message in self.outbox[before:] if receiver == name]

    def append(self, term: int, previous: tuple[int, int], *entries, commit: int = 1, leader: str = "a") -> list[dict]:
        position = {"prevLogIdx": previous[0], "prevLogTerm": previous[1]}
        return self.receive(leader, "append_entries", term=term, commit_index=commit, entries=entries, **position)

    def send_snapshot(self, term: int, content: bytes, commit: int = 1) -> list[dict]:
        """Deliver a snapshot in a chunk and an empty last one, and return the first response to the last."""
        self.receive("a", "append_entries", term=term, commit_index=commit, serialized=(content, True, False))
        return self.receive("a", "append_entries", term=term, commit_index=commit, serialized=(b"", False, True))[0]

    def acknowledge(self, names: str, index: int | None = None, **fields) -> None:
        report = {"term": self.library.term, "reset": False, "success": True, **fields}
        for name in names:
            self.receive(name, "next_node_idx", next_node_idx=(index or self.journal.last_index) + 1, **report)

    def tick(self, after_s: float = STEP_S) -> None:
        self.now += after_s
        self.consensus.tick()

    def take(self, kind: str) -> list[tuple[str, dict]]:
        """Return the messages of one type that were sent since the last call, and forget all others."""
        sent, self.outbox = self.outbox, []
        return sorted(((name, message) for name, message in sent if message["type"] == kind), key=lambda each: each[0])

    def run_until_sent(self, kind: str, seconds: float = 2.0) -> float | None:
        """Tick until a message of this type is in the outbox, and return how long that took."""
        started_at = self.now
        self.outbox.clear()
        while self.now - started_at < seconds:
            self.tick()
            if any(message["type"] == kind for _, message in self.outbox):
                return self.now - started_at
        return None

    def elect(self, voters: str = "a") -> None:
        assert self.run_until_sent("pre_vote") is not None
        round_number = self.take("pre_vote")[0][1]["round"]
        for name in voters:
            self.receive(name, "pre_vote_granted", round=round_number)
        self.tick()
        for name in voters:
            self.receive(name, "response_vote", term=self.library.term)
        assert self.consensus.role() == syncobj.LEADER

    def lead(self, voters: str = "a") -> None:
        """Get elected, and commit the term's first entry."""
        self.elect(voters)
        self.acknowledge(voters)
        self.tick()
        assert self.consensus.is_caught_up()

    @property
    def log(self) -> list[int]:
        """The terms of the entries from index 2 on."""
        return [term for _, index, term in self.journal[:] if index > 1]


class LongestDelays:
    """Takes the place of `random`, so that a test can state each deadline."""

    uniform = staticmethod(max)


@contextlib.contextmanager
def scripted_member(directory: Path, monkeypatch, members: str = "abc", **settings) -> Iterator[ScriptedMember]:
    member = ScriptedMember(directory, members, settings)
    monkeypatch.setattr(syncobj, "monotonic", lambda: member.now)
    monkeypatch.setattr(syncobj.pysyncobj_module, "monotonicTime", lambda: member.now)
    monkeypatch.setattr(os, "fsync", member.sync)
    monkeypatch.setattr(os, "fdatasync", member.sync)
    for module in (elections, rejoin):
        monkeypatch.setattr(module, "random", LongestDelays)
    random.seed(0)
    try:
        yield member
    finally:
        member.stop()
        member.disk.close()


def soon_after(seconds):
    return pytest.approx(seconds + STEP_S / 2, abs=STEP_S / 2 + 1e-9)


def ask_pre_vote(member, name="c", term=2, last=(4, 2)):
    return member.receive(name, "pre_vote", term=term, last_log_index=last[0], last_log_term=last[1], round=7)


def grant(member, names, round_number=1):
    for name in names:
        member.receive(name, "pre_vote_granted", round=round_number)
    member.tick()
