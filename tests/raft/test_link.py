"""One link on a socket whose errors the test chooses."""

import errno
import os
from enum import Enum, auto
from types import SimpleNamespace

import pytest

from flashblocks.raft import link as link_module
from flashblocks.raft.channel import Channel
from flashblocks.raft.link import ERROR, READ, RECEIVE_BUFFER_BYTES, WRITE, Link
from tests.raft.channels import channel_pair, credentials, encrypted


class Closed(Enum):
    """What a link reports when it ends. Only the first is evidence that the peer has died."""

    BY_PEER = auto()
    LOCALLY = auto()


class Harness:
    """Plays the poller and the socket of `link`, whose other end is the channel `peer`."""

    def __init__(self, channel=None, backlog_bytes_max=1_000_000) -> None:
        self.peer, own = channel_pair()
        self.poll_masks = []
        self.messages = []
        self.closed = []
        self.partial_reads = 0
        self.incoming = self.sent = b""
        self.connect_error = self.send_error = 0
        self.receive_error = errno.EAGAIN
        poller = SimpleNamespace(subscribe=self.subscribe, unsubscribe=lambda descriptor: None)
        self.link = Link(
            poller,
            self,
            channel or own,
            self.on_message,
            self.on_partial,
            self.on_closed,
            remote="a",
            now=1.0,
            connecting=channel is not None,
            backlog_bytes_max=backlog_bytes_max,
        )

    def subscribe(self, descriptor, callback, mask) -> None:
        self.on_ready = lambda events: callback(descriptor, events)
        self.poll_masks.append(mask)

    def on_message(self, link, message) -> None:
        self.messages.append(message)

    def on_partial(self, link) -> None:
        self.partial_reads += 1

    def on_closed(self, link, by_peer) -> None:
        self.closed.append(Closed.BY_PEER if by_peer else Closed.LOCALLY)

    def fileno(self) -> int:
        return 7

    def close(self) -> None:
        pass

    def getsockopt(self, level, name) -> int:
        return self.connect_error

    def send(self, data) -> int:
        if self.send_error:
            raise OSError(self.send_error, os.strerror(self.send_error))
        self.sent += data
        return len(data)

    def recv_into(self, buffer) -> int:
        if not self.incoming:
            raise OSError(self.receive_error, os.strerror(self.receive_error))
        part, self.incoming = self.incoming[: len(buffer)], self.incoming[len(buffer) :]
        buffer[: len(part)] = part
        return len(part)


def test_link_waits_for_a_writable_socket_only_while_it_has_a_backlog():
    harness = Harness()
    assert harness.link.received_at == harness.link.sent_at == 1.0
    harness.link.send(b"first", 2.0)
    harness.send_error = errno.EAGAIN
    harness.link.send(b"second", 3.0)
    harness.send_error = 0
    harness.on_ready(READ)
    assert harness.link.backlog_bytes > 0
    harness.incoming = encrypted(harness.peer, b"not announced by the poller")
    harness.on_ready(WRITE)
    assert harness.peer.feed(harness.sent) == [b"first", b"second"]
    assert harness.poll_masks == [READ | ERROR, READ | ERROR | WRITE, READ | ERROR]
    assert harness.messages == [], "a socket that is only writable is not read"


@pytest.mark.parametrize("call", ["send", "receive"])
def test_reset_connection_is_reported_once_as_closed_by_the_peer(call):
    harness = Harness()
    harness.on_ready(READ)
    assert harness.link.alive
    setattr(harness, f"{call}_error", errno.ECONNRESET)
    harness.link.send(b"message", 2.0)
    harness.on_ready(ERROR)
    harness.link.reject(ValueError("too late"))
    assert harness.closed == [Closed.BY_PEER]
    assert harness.link.backlog_bytes == 0


def test_backlog_may_reach_its_limit_and_exceeding_it_is_not_the_peers_death():
    harness = Harness(backlog_bytes_max=len(encrypted(channel_pair()[0], b"message")))
    harness.send_error = errno.EAGAIN
    harness.link.send(b"message", 2.0)
    assert not harness.closed
    harness.link.send(b"message", 2.0)
    assert harness.closed == [Closed.LOCALLY]


def test_refused_connection_is_not_the_peers_death():
    harness = Harness(Channel(credentials("dialler"), initiator=True))
    harness.connect_error = harness.send_error = harness.receive_error = errno.ECONNREFUSED
    harness.on_ready(WRITE | ERROR)
    assert harness.closed == [Closed.LOCALLY]


def test_message_waits_for_the_handshake_and_is_sent_once():
    harness = Harness(Channel(credentials("dialler"), initiator=True))
    listener = Channel(credentials("listener"), initiator=False)
    harness.link.send(b"early", 1.0)
    harness.on_ready(WRITE)
    harness.connect_error = errno.ECONNRESET  # it is only read until the socket has connected
    received = []
    for _ in range(2):
        sent, harness.sent = harness.sent, b""
        received += listener.feed(sent)
        harness.incoming = listener.take_output() or encrypted(listener, b"response")
        harness.on_ready(READ)
    assert received == [b"early"]
    assert harness.sent == b"", "the message is not sent again"
    assert harness.messages == [b"response"]
    assert not harness.closed


def test_one_poll_reads_a_bounded_number_of_bytes(monkeypatch):
    monkeypatch.setattr(link_module, "READ_BYTES_MAX", 2 * RECEIVE_BUFFER_BYTES)
    harness = Harness()
    harness.incoming = whole = encrypted(harness.peer, bytes(3 * RECEIVE_BUFFER_BYTES))
    harness.on_ready(READ)
    assert len(whole) - len(harness.incoming) == 2 * RECEIVE_BUFFER_BYTES
    assert harness.partial_reads == 2
    harness.on_ready(READ)
    assert harness.messages == [bytes(3 * RECEIVE_BUFFER_BYTES)]
