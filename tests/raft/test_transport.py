"""Tests of the transport on real sockets with manual polling: handshakes, keepalives, timeouts and reconnects."""

import errno
import select
import socket
import time
from types import SimpleNamespace

import pytest

from flashblocks.raft import transport as transport_module
from flashblocks.raft.certificates import Credentials
from flashblocks.raft.channel import Channel
from flashblocks.raft.link import ERROR, READ, WRITE
from flashblocks.raft.settings import RaftSettings
from flashblocks.raft.transport import UNAUTHENTICATED_LINKS_MAX, Handshake, Transport, _encode, cluster_context
from flashblocks.raft.unreachable import LASTING_S
from flashblocks.wire.chain_identity import ChainIdentity
from flashblocks.wire.keys import Keys, keys_of
from flashblocks.wire.protocol import PROTOCOL, VersionRange
from tests.support.ports import free_ports
from tests.support.stubs import raising

WAIT_S = 30.0
CHAIN = ChainIdentity(genesis_hash="0x" + "00" * 32)


class ManualPoller:
    """A poller that the test drives by calling `poll`."""

    def __init__(self) -> None:
        self._poll = select.poll()
        self._callbacks = {}

    def subscribe(self, descr, callback, eventMask) -> None:
        self._callbacks[descr] = callback
        bits = ((READ, select.POLLIN), (WRITE, select.POLLOUT), (ERROR, select.POLLERR | select.POLLHUP))
        self._poll.register(descr, sum(bit for mask, bit in bits if eventMask & mask))

    def unsubscribe(self, descr) -> None:
        self._callbacks.pop(descr, None)
        self._poll.unregister(descr)

    def poll(self) -> None:
        for descr, event in self._poll.poll(5):
            mask = READ * bool(event & select.POLLIN) | WRITE * bool(event & select.POLLOUT)
            mask |= ERROR * bool(event & (select.POLLERR | select.POLLHUP))
            if descr in self._callbacks:
                self._callbacks[descr](descr, mask)


class Clock:
    """A clock that advances only when the test sets it, so that no timeout is accidental."""

    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        return self.now


class Endpoint:
    """One member's transport, with a record of its messages and link events."""

    def __init__(self, settings: RaftSettings, clock: Clock) -> None:
        self.poller = ManualPoller()
        self.transport = Transport(settings, self.poller, clock, lambda node: self.events.append(("dead", node.id)))
        self.messages = []
        self.events = []
        self.transport.setOnMessageReceivedCallback(lambda node, message: self.messages.append((node.id, message)))
        self.transport.setOnNodeConnectedCallback(lambda node: self.events.append(("up", node.id)))
        self.transport.setOnNodeDisconnectedCallback(lambda node: self.events.append(("down", node.id)))
        for name in settings.peers:
            if name != settings.node_id:
                self.transport.addNode(SimpleNamespace(id=name, address=settings.peers[name]))


class TransportHarness:
    def __init__(self, directory) -> None:
        self.clock = Clock()
        self.peers = {name: f"127.0.0.1:{port}" for name, port in zip("ab", free_ports(2), strict=True)}
        self.directory = directory
        self.endpoints = {}

    def settings(self, name: str, **changes) -> RaftSettings:
        fields = {
            "node_id": name,
            "peers": self.peers,
            "data_dir": self.directory,
            "password": b"p" * 32,
            "genesis_number": 0,
            "genesis_hash": bytes(32),
        }
        return RaftSettings(**{**fields, **changes})

    def open(self, name: str, **changes) -> Endpoint:
        endpoint = self.endpoints[name] = Endpoint(self.settings(name, **changes), self.clock)
        endpoint.transport.listen()
        return endpoint

    def close(self, name: str) -> None:
        self.endpoints.pop(name).transport.destroy()

    def until(self, condition, *, passing_s: float = 0.0) -> None:
        deadline = time.monotonic() + WAIT_S
        while not condition():
            assert time.monotonic() < deadline
            self.clock.now += passing_s
            for endpoint in self.endpoints.values():
                endpoint.transport.maintain_links()
                endpoint.poller.poll()

    def connect(self) -> tuple[Endpoint, Endpoint]:
        a = self.open("a")
        b = self.open("b")
        self.until(lambda: a.transport.connected() == {"b"} and b.transport.connected() == {"a"}, passing_s=0.03)
        return a, b


@pytest.fixture
def harness(tmp_path):
    harness = TransportHarness(tmp_path)
    yield harness
    for name in list(harness.endpoints):
        harness.close(name)


A = SimpleNamespace(id="a")
B = SimpleNamespace(id="b")


def test_members_find_each_other_and_exchange_messages(harness):
    a, b = harness.connect()
    assert (a.events, b.events) == ([("up", "b")], [("up", "a")])
    assert a.transport.send(B, {"type": "x", "term": 1})
    assert b.transport.send(A, {"type": "y", "data": b"\x00\xff"})
    harness.until(lambda: a.messages and b.messages)
    assert b.messages == [("a", {"type": "x", "term": 1})]
    assert a.messages == [("b", {"type": "y", "data": b"\x00\xff"})]


def test_large_message_arrives_intact_despite_partial_sends(harness):
    a, b = harness.connect()
    large = {"type": "x", "data": bytes(20_000_000)}
    assert a.transport.send(B, large)
    assert a.transport._links["b"].backlog_bytes > 0
    harness.until(lambda: b.messages)
    assert b.messages == [("a", large)]
    assert a.transport._links["b"].backlog_bytes == 0


@pytest.mark.extended
def test_link_stays_open_while_a_message_takes_longer_than_its_timeout(harness):
    a, b = harness.connect()
    b.transport.set_leader("a")
    contacts = []
    b.transport.on_partial_message = lambda node: contacts.append(node.id)
    a.transport.send(B, {"type": "x", "data": bytes(60_000_000)})
    started_at = harness.clock.now
    harness.until(lambda: b.messages or len(b.events) > 1, passing_s=0.1)
    assert harness.clock.now - started_at > harness.settings("b").connection_timeout_s
    assert (b.events, set(contacts)) == ([("up", "a")], {"a"})


def test_identical_append_is_encoded_once(harness):
    transport = harness.open("a").transport
    entries = [(b"command", 5, 2)]
    message = {"type": "append_entries", "term": 2, "commit_index": 4, "entries": entries}
    first = transport._encode(message)
    assert transport._encode({**message, "entries": list(entries)}) is first
    assert transport._encode({**message, "commit_index": 5}) != first
    assert transport._encode({**message, "entries": [(b"command", 6, 2)]}) != first


def test_broken_connection_reports_peer_death_and_is_redialled(harness):
    a, b = harness.connect()
    harness.close("a")
    harness.until(lambda: ("dead", "a") in b.events)
    assert b.events == [("up", "a"), ("down", "a"), ("dead", "a")]
    assert not b.transport.send(A, {"type": "x"})
    a = harness.open("a")
    harness.until(lambda: a.transport.connected() == {"b"}, passing_s=0.05)
    harness.until(lambda: b.transport.connected() == {"a"}, passing_s=0.05)
    assert b.events[-1] == ("up", "a")


@pytest.mark.parametrize(("leader", "timeout_s"), [("a", 0.5), ("b", 0.5), ("c", 2.0), (None, 2.0)])
def test_idle_timeout_closes_link_without_reporting_peer_death(harness, leader, timeout_s):
    _, b = harness.connect()
    silent = harness.endpoints.pop("a")
    try:
        b.transport.set_leader(leader)
        started_at = harness.clock.now
        harness.until(lambda: ("down", "a") in b.events, passing_s=0.05)
        assert ("dead", "a") not in b.events
        assert harness.clock.now - started_at == pytest.approx(timeout_s, abs=0.15)
    finally:
        silent.transport.destroy()


def test_new_leader_resets_idle_timers(harness):
    _, b = harness.connect()
    silent = harness.endpoints.pop("a")
    try:
        started_at = harness.clock.now
        harness.until(lambda: harness.clock.now > started_at + 1.0, passing_s=0.05)
        b.transport.set_leader("b")
        b.transport.maintain_links()
        assert b.events == [("up", "a")]
    finally:
        silent.transport.destroy()


@pytest.mark.extended
def test_idle_links_are_kept_alive(harness):
    a, b = harness.connect()
    started_at = harness.clock.now
    harness.until(lambda: harness.clock.now > started_at + 3.0, passing_s=0.03)
    assert (a.events, b.events) == ([("up", "b")], [("up", "a")])
    assert a.messages == b.messages == []


def test_own_stall_does_not_time_out_peers(harness):
    _, b = harness.connect()
    harness.clock.now += 10.0
    b.transport.maintain_links()
    assert b.events == [("up", "a")]


def test_exceeding_backlog_limit_closes_link(harness):
    harness.open("a", link_backlog_bytes_max=10_000_000)
    b = harness.open("b")
    a = harness.endpoints["a"]
    harness.until(lambda: a.transport.connected() and b.transport.connected(), passing_s=0.03)
    while a.transport.send(B, {"type": "x", "data": bytes(3_000_000)}):
        pass
    assert a.events[-1] == ("down", "b")


def dial(harness: TransportHarness, name: str = "a") -> socket.socket:
    host, port = harness.peers[name].split(":")
    sock = socket.create_connection((host, int(port)))
    sock.settimeout(WAIT_S)
    return sock


def handshake(
    node: str, to: str, members: list[str] | None = None, version: int = 1, protocol=PROTOCOL, chain=CHAIN
) -> bytes:
    return _encode(Handshake(node, to, members or ["a", "b"], version, protocol, chain, tells_time=True))


def receive(harness: TransportHarness, sock: socket.socket) -> bytes:
    harness.until(lambda: bool(select.select([sock], [], [], 0)[0]))
    return sock.recv(65_536)


def connect_with_handshake(harness: TransportHarness, data: bytes, name: str = "b") -> tuple[socket.socket, Channel]:
    """Connect with the certificate of the member `name`, and send the given bytes as the handshake."""
    sock = dial(harness)
    channel = Channel(Credentials(name, keys_of(b"p" * 32), cluster_context(harness.settings("b"))), initiator=True)
    sock.sendall(channel.take_output())
    while channel.peer is None:
        channel.feed(receive(harness, sock))
    sock.sendall(channel.take_output() + b"".join(channel.encrypt(data)))
    return sock, channel


@pytest.mark.parametrize(
    ("name", "data"),
    [
        ("unknown", handshake("unknown", "a")),
        ("c", handshake("b", "a")),
        ("b", handshake("b", "c")),
        ("a", handshake("a", "a")),
        ("b", handshake("b", "a", members=["a", "b", "c"])),
        ("b", b"\x80\x05cos\nsystem\n(S'true'\ntR."),
        ("b", b""),
    ],
)
def test_invalid_handshake_closes_connection(harness, name, data):
    a = harness.open("a")
    sock, _ = connect_with_handshake(harness, data, name)
    harness.until(lambda: a.transport.rejected_connections == 1)
    assert a.transport.connected() == set()
    assert sock.recv(1) == b""
    sock.close()


def test_member_of_another_chain_with_the_same_password_and_genesis_is_rejected(harness, caplog):
    a = harness.open("a", chain=ChainIdentity("901", run="aa"))
    sock, _ = connect_with_handshake(harness, handshake("b", "a", chain=ChainIdentity("901", run="bb")))
    harness.until(lambda: a.transport.rejected_connections == 1)
    assert "'b' belongs to another chain (chain id 901, run bb)" in caplog.text
    sock.close()


def test_accepts_member_with_other_membership_version(harness):
    a = harness.open("a")
    sock, _ = connect_with_handshake(harness, handshake("b", "a", members=["a", "b", "c"], version=2))
    harness.until(lambda: a.transport.connected() == {"b"})
    sock.close()


@pytest.mark.parametrize(
    "data",
    [b"\xc1 is no message", b"\x81\xa1\xff\x01", b"\x81\xa1a" + b"\x91" * 5_000],
    ids=["no message", "no text", "too deep"],
)
def test_undecodable_message_closes_link(harness, data):
    a = harness.open("a")
    sock, channel = connect_with_handshake(harness, handshake("b", "a"))
    harness.until(lambda: a.transport.connected() == {"b"})
    sock.sendall(b"".join(channel.encrypt(data)))
    harness.until(lambda: a.transport.connected() == set())
    assert a.messages == []
    sock.close()


def test_new_connection_replaces_old_without_reporting_peer_death(harness):
    a = harness.open("a")
    old, _ = connect_with_handshake(harness, handshake("b", "a"))
    harness.until(lambda: a.transport.connected() == {"b"})
    new, channel = connect_with_handshake(harness, handshake("b", "a"))
    harness.until(lambda: a.events == [("up", "b"), ("down", "b"), ("up", "b")])
    new.sendall(b"".join(channel.encrypt(_encode({"type": "x"}))))
    harness.until(lambda: a.messages == [("b", {"type": "x"})])
    assert old.recv(100) is not None
    old.close()
    new.close()


def test_unauthenticated_connections_are_limited_in_number_and_time(harness):
    a = harness.open("a")
    sockets = [dial(harness) for _ in range(UNAUTHENTICATED_LINKS_MAX + 5)]
    harness.until(lambda: len(a.transport._unauthenticated) == UNAUTHENTICATED_LINKS_MAX)
    harness.until(lambda: a.transport.rejected_connections == UNAUTHENTICATED_LINKS_MAX, passing_s=0.05)
    assert not a.transport._unauthenticated
    for sock in sockets:
        sock.close()


def test_port_in_use_raises_and_destroy_releases_it(harness):
    harness.open("a")
    with pytest.raises(OSError, match="in use"):
        Endpoint(harness.settings("a"), harness.clock).transport.listen()
    harness.close("a")
    harness.open("a")


def test_incompatible_peer_is_rejected_with_both_versions_and_told_ours(harness, caplog):
    a = harness.open("a")
    for attempt in (1, 2):
        sock, channel = connect_with_handshake(harness, handshake("b", "a", protocol=VersionRange(98, 99)))
        harness.until(lambda: a.transport.rejected_connections == attempt)  # noqa: B023
        assert channel.feed(receive(harness, sock)) == [handshake("a", "b")]
        sock.close()
    reason = a.transport.status()["incompatible"]["b"]
    assert "version 98 to 99" in reason
    assert f"version {PROTOCOL};" in reason
    assert caplog.text.count(reason) == 1
    sock, _ = connect_with_handshake(harness, handshake("b", "a"))
    harness.until(a.transport.connected)
    assert a.transport.status()["incompatible"] == {}
    sock.close()


def test_members_use_the_highest_version_that_all_speak(harness, monkeypatch):
    oldest = PROTOCOL.lowest
    monkeypatch.setattr(transport_module, "PROTOCOL", VersionRange(oldest, oldest + 1))
    a = harness.open("a")
    assert a.transport.protocol_version() == oldest
    for highest, used in ((oldest + 5, oldest + 1), (oldest, oldest)):
        with_later_field = _encode(["hi", "b", "a", ["a", "b"], 1, [oldest, highest], CHAIN, True, "a later release's"])
        sock, _ = connect_with_handshake(harness, with_later_field)
        harness.until(a.transport.connected)
        sock.close()
        harness.until(lambda: not a.transport.connected())
        assert a.transport.status()["protocol"] == used


OLD = b"o" * 32
NEW = b"n" * 32


@pytest.mark.extended
@pytest.mark.parametrize("order", ["ab", "ba"])
def test_password_rotation_replaces_the_link_without_reporting_peer_death(harness, order):
    passwords = dict.fromkeys("ab", Keys(OLD, (OLD,)))
    a, b = (harness.open(name, password=lambda name=name: passwords[name], handshake_timeout_s=1e9) for name in "ab")

    def settled(name: str) -> bool:
        transport = harness.endpoints[name].transport
        links = [each.transport._links.get(other) for each, other in ((a, "b"), (b, "a"))]
        if None in links or a.transport._dialling or b.transport._dialling:
            return False
        own = transport._credentials
        return own.passwords == passwords[name] and links["ab".index(name)].channel.authority == own.authority

    harness.until(lambda: settled("a"), passing_s=0.03)
    old_authority = a.transport.status()["certificate_authority"]
    for phase in (Keys(OLD, (OLD, NEW)), Keys(NEW, (NEW, OLD)), Keys(NEW, (NEW,))):
        for name in order:
            passwords[name] = phase
            harness.until(lambda: settled(name), passing_s=0.03)  # noqa: B023
            is_halfway = passwords["a"].current != passwords["b"].current
            assert a.transport.status()["outdated_links"] == (["b"] if is_halfway else [])
    assert a.transport.status()["certificate_authority"] != old_authority
    assert [kind for kind, _ in a.events] == [kind for kind, _ in b.events] == ["up", "down", "up", "down", "up"]
    a.transport.send(B, {"type": "x"})
    harness.until(lambda: b.messages)


def test_rotating_a_password_out_closes_its_links_and_rejects_new_ones(harness, caplog):
    passwords = [Keys(NEW, (NEW, OLD))]
    a = harness.open("a", password=lambda: passwords[-1])
    harness.open("b", password=lambda: Keys(OLD, (OLD, NEW)))
    harness.until(a.transport.connected, passing_s=0.03)
    passwords.append(Keys(NEW, (NEW,)))
    harness.until(lambda: "different Raft passwords" in caplog.text, passing_s=0.03)
    assert "rotated out" in caplog.text
    assert a.transport.connected() == set()


def test_appends_that_differ_in_one_index_or_term_are_encoded_separately(harness):
    transport = harness.open("a").transport
    entries = [(b"x", 5, 2), (b"x", 6, 3), (b"x", 7, 3)]
    others = (entries[1:], entries[:2], [(b"x", 5, 3), *entries[1:]], [*entries[:2], (b"x", 7, 4)])
    for first, second in (*((entries, other) for other in others), (entries[1:], entries[2:])):
        for each in (first, second):
            assert transport._encode({"entries": each}) == _encode({"entries": each})


def test_busy_link_sends_no_keepalive_and_an_idle_one_does(harness):
    a, _ = harness.connect()
    a.transport.set_leader("a")
    a.transport.send(B, {"type": "x"})
    link, sent_at = a.transport._links["b"], harness.clock.now
    for elapsed_s, expected in ((0.1, sent_at), (0.2, sent_at + 0.2)):
        harness.clock.now = sent_at + elapsed_s
        a.transport.maintain_links()
        assert link.sent_at == expected


def test_open_link_is_not_dialled_again(harness):
    a, b = harness.connect()
    later = harness.clock.now + 2 * transport_module.REVERSE_DIAL_AFTER_S
    harness.until(lambda: harness.clock.now > later, passing_s=0.1)
    assert (a.events, b.events) == ([("up", "b")], [("up", "a")])


def test_status_names_the_links_that_a_password_rotation_has_not_replaced_yet(harness):
    old, new = b"p" * 32, b"q" * 32
    a = harness.open("a", password=lambda: Keys(new, (new, old)))
    harness.open("b", password=lambda: Keys(old, (old, new)))
    harness.until(a.transport.connected, passing_s=0.03)
    outdated = a.transport.status()
    assert (outdated["outdated_links"], outdated["incompatible"]) == (["b"], {})
    harness.close("b")
    harness.until(lambda: not a.transport.connected())
    b = harness.open("b", password=lambda: Keys(new, (new, old)))
    harness.until(lambda: a.transport.connected() and b.transport.connected(), passing_s=0.03)
    assert a.transport.status() == b.transport.status() == {**outdated, "outdated_links": []}
    assert outdated["certificate_authority"]


def test_earlier_name_dials_only_after_a_delay_and_is_accepted(harness):
    a, b = harness.open("a"), harness.open("b")
    b.transport._dial_if_needed = lambda name, now: None
    started_at = harness.clock.now
    harness.until(lambda: a.events and b.events, passing_s=0.03)
    assert harness.clock.now - started_at >= transport_module.REVERSE_DIAL_AFTER_S
    assert (a.events, b.events) == ([("up", "b")], [("up", "a")])


def test_when_both_sides_dial_the_connection_of_the_later_name_is_kept(harness):
    a, b = harness.open("a"), harness.open("b")
    for endpoint, other in ((a, "b"), (b, "a")):
        endpoint.transport._dial(other, *endpoint.transport._addresses[other], harness.clock.now)
    kept = b.transport._dialling["a"]
    harness.until(lambda: a.events and b.events and not a.transport._dialling and not b.transport._unauthenticated)
    assert b.transport._links == {"a": kept}
    assert (a.events, b.events) == ([("up", "b")], [("up", "a")])


def test_refused_connection_is_no_death_and_a_host_name_is_resolved_again(harness):
    b = harness.open("b")
    port = harness.peers["a"].split(":")[1]
    b.transport.addNode(SimpleNamespace(id="0", address=f"localhost:{port}"))
    b.transport._resolve("0")
    for name in "0a":
        b.transport._dial(name, *b.transport._addresses[name], harness.clock.now)
    b.transport.maintain_links = lambda: None
    harness.until(lambda: not b.transport._dialling)
    assert (set(b.transport._addresses), b.events, b.transport.rejected_connections) == ({"a"}, [], 0)


def test_authenticated_non_members_are_heard_up_to_a_limit(harness, monkeypatch):
    monkeypatch.setattr(transport_module, "NON_MEMBERS_MAX", 1)
    a = harness.open("a")
    a.transport._create_non_member = lambda name: SimpleNamespace(id=name)
    first, channel = connect_with_handshake(harness, handshake("x", "a"), "x")
    first.sendall(b"".join(channel.encrypt(_encode({"type": "request_vote"}))))
    harness.until(lambda: a.messages)
    assert a.messages == [("x", {"type": "request_vote"})]
    second, _ = connect_with_handshake(harness, handshake("y", "a"), "y")
    harness.until(lambda: a.transport.rejected_connections == 1)
    assert a.transport.connected() == {"x"}
    assert a.transport.status()["incompatible"] == {}
    first.close()
    second.close()


def test_member_with_a_wrong_password_is_not_called_incompatible(harness):
    a = harness.open("a")
    b = harness.open("b", password=b"q" * 32)
    harness.until(lambda: a.transport.rejected_connections, passing_s=0.03)
    assert a.transport.status()["incompatible"] == b.transport.status()["incompatible"] == {}


def test_handshake_accepts_a_member_whose_log_has_another_change(harness):
    a = harness.open("a")
    a.transport.set_membership(["a", "b", "c"], 2)
    accepted, _ = connect_with_handshake(harness, handshake("b", "a", members=["a", "b", "d"], version=2))
    harness.until(a.transport.connected)
    a.transport.dropNode(B)
    assert a.transport.connected() == set()
    accepted.close()


def test_password_that_is_rotated_out_during_a_handshake_is_rejected(harness, caplog):
    passwords = [keys_of(b"p" * 32)]
    a = harness.open("a", password=lambda: passwords[-1])
    sock, _ = connect_with_handshake(harness, handshake("b", "a"))
    with sock:
        passwords.append(keys_of(b"q" * 32))
        a.transport._follow_password()
        harness.until(lambda: a.events or a.transport.rejected_connections)
    assert not a.events and "rotated out" in caplog.text


def test_connected_non_member_is_reported_as_connected_when_it_becomes_a_member(harness):
    a = harness.open("a")
    a.transport.dropNode(B)
    a.transport._create_non_member = lambda name: SimpleNamespace(id=name)
    sock, _ = connect_with_handshake(harness, handshake("b", "a"))
    with sock:
        harness.until(a.transport.connected)
        a.events.clear()
        a.transport.addNode(SimpleNamespace(id="b", address=harness.peers["b"]))
    assert a.events == [("up", "b")]


def test_failed_accept_is_repeated_only_after_the_next_maintenance(harness, monkeypatch):
    attempts = []

    def accept_without_descriptors(listener):
        attempts.append(listener)
        raise OSError(errno.EMFILE, "Too many open files")

    a = harness.open("a")
    harness.open("b")
    with monkeypatch.context() as patch:
        patch.setattr(socket.socket, "accept", accept_without_descriptors)
        harness.until(lambda: attempts)
        a.poller.poll()
    assert len(attempts) == 1
    harness.until(a.transport.connected, passing_s=0.01)


def unreachable(endpoint, name):
    return endpoint.transport.status()["unreachable"].get(name, "")


def test_member_that_stays_away_is_named_with_the_reason_until_it_connects(harness, caplog):
    a = harness.open("a")
    started_at = harness.clock.now
    harness.until(lambda: unreachable(a, "b"), passing_s=0.1)
    assert harness.clock.now - started_at >= LASTING_S
    problem = f"cannot reach the Raft port of b at {harness.peers['b']}: Connection refused"
    harness.until(lambda: harness.clock.now > started_at + 2 * LASTING_S, passing_s=0.5)
    assert unreachable(a, "b") == problem and caplog.messages == [problem]
    b = harness.open("b")
    harness.until(a.transport.connected, passing_s=0.03)
    assert a.transport.status()["unreachable"] == b.transport.status()["unreachable"] == {}


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (socket.gaierror(socket.EAI_NONAME, "Name or service not known"), "resolve (Name or service not known)"),
        (UnicodeError("label empty or too long"), "resolve (label empty or too long)"),
    ],
)
def test_host_name_that_does_not_resolve_is_named_until_the_member_is_removed(harness, monkeypatch, error, reason):
    harness.peers["a"] = "a.test:1"
    b = harness.open("b")
    monkeypatch.setattr(socket, "getaddrinfo", raising(error))
    harness.until(lambda: unreachable(b, "a").endswith(f"at a.test:1: the host name does not {reason}"), passing_s=0.5)
    b.transport.dropNode(A)
    harness.until(lambda: not b.transport._resolving)
    assert not unreachable(b, "a")


@pytest.mark.parametrize(
    ("name", "changes", "reason"),
    [
        ("c", {}, "c answers there"),
        ("a", {"password": b"q" * 32}, "different Raft passwords"),
        ("a", {"chain": ChainIdentity("901", run="bb")}, "see its log"),
    ],
)
def test_wrong_member_at_an_address_is_named(harness, monkeypatch, name, changes, reason):
    monkeypatch.setattr("flashblocks.raft.unreachable.LASTING_S", 0.0)
    other = harness.open(name, peers={name: harness.peers["a"], "b": harness.peers["b"]}, **changes)
    other.transport._dial_if_needed = lambda name, now: None
    b = harness.open("b", chain=ChainIdentity("901", run="aa"))
    harness.until(lambda: reason in unreachable(b, "a"), passing_s=0.03)


def test_host_name_is_resolved_again_if_its_address_has_no_route(harness, monkeypatch):
    harness.peers["a"] = harness.peers["a"].replace("127.0.0.1", "localhost")
    b = harness.open("b")
    with monkeypatch.context() as patch:
        patch.setattr(socket.socket, "connect", raising(OSError(errno.ENETUNREACH, "Network is unreachable")))
        b.transport._resolve("a")
        b.transport.maintain_links()
        assert "a" not in b.transport._addresses
        harness.until(lambda: unreachable(b, "a").endswith("Network is unreachable"), passing_s=0.5)
    harness.until(lambda: not b.transport._resolving)
