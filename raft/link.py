"""A TCP connection between two members: a non-blocking socket around a `Channel`, run by the Raft thread."""

import errno
import logging
import os
import socket
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

from flashblocks.raft.channel import Channel, ChannelError

READ: Final = 1
WRITE: Final = 2
ERROR: Final = 4
"""Event bits of the poller."""

READ_BYTES_MAX: Final = 4 * 1024 * 1024
"""Maximum bytes read from one link before other links are served."""
RECEIVE_BUFFER_BYTES: Final = 256 * 1024
KEEPALIVE: Final = b""
"""The keepalive: an empty message."""

_WOULD_BLOCK: Final = (errno.EAGAIN, errno.EWOULDBLOCK, errno.EINPROGRESS)

_log = logging.getLogger(__name__)


class Poller(Protocol):
    """The part of PySyncObj's poller that a link uses: callbacks by file descriptor."""

    def subscribe(self, descr: int, callback: Callable[[int, int], None], eventMask: int) -> None:
        """Watch `descr` for the events in the mask, replacing any earlier subscription."""

    def unsubscribe(self, descr: int) -> None:
        """Stop watching `descr`."""


class Link:
    """A connection that is connecting, handshaking or open. It reports each message, and its closing once.

    `on_partial` is called for received bytes that complete no message.
    In `on_closed(link, peer_closed)`, `peer_closed` is True if the other side closed or reset an established connection
    (its process has probably died), and False if this side closed it.
    """

    def __init__(
        self,
        poller: Poller,
        sock: socket.socket,
        channel: Channel,
        on_message: Callable[[Link, bytearray], None],
        on_partial: Callable[[Link], None],
        on_closed: Callable[[Link, bool], None],
        *,
        remote: str,
        now: float,
        connecting: bool,
        backlog_bytes_max: int,
    ) -> None:
        self._poller = poller
        self._socket: socket.socket | None = sock
        self._descriptor = sock.fileno()
        self.channel = channel
        self.remote = remote
        """The name of the dialled member, or the IP address that an accepted connection comes from."""
        self._on_message = on_message
        self._on_partial = on_partial
        self._on_closed = on_closed
        self._connecting = connecting
        self._backlog_bytes_max = backlog_bytes_max
        self._backlog: deque[memoryview] = deque()
        self._waiting_for_tls: list[bytes] = []
        self._receive_buffer = memoryview(bytearray(RECEIVE_BUFFER_BYTES))
        self._events = 0
        self.backlog_bytes = 0
        self.opened_at = now
        self.established_at = now
        """When the peer's handshake arrived."""
        self.received_at = now
        self.sent_at = now
        self.peer: str | None = None
        """The name of the member at the other end, once its handshake has arrived."""
        self.error: ValueError | None = None
        """The peer's error, if `reject` closed the link."""
        self.close_reason = ""
        self._subscribe(writable=connecting)

    @property
    def alive(self) -> bool:
        """Whether the socket is still open."""
        return self._socket is not None

    def send(self, message: bytes, now: float) -> None:
        """Encrypt and send a message, buffering whatever the socket does not accept immediately."""
        if self._socket is None:
            return
        self.sent_at = now
        if self.channel.peer is None:
            self._waiting_for_tls.append(message)
            return
        for chunk in self.channel.encrypt(message):
            self._write(chunk)

    def reject(self, error: ValueError) -> None:
        """Close the link because of the peer's error."""
        self.error = error
        self._write(self.channel.take_output())  # a TLS alert tells the peer why
        self.close(str(error))

    def close(self, reason: str, peer_closed: bool = False) -> None:
        """Close the socket and call `on_closed`; idempotent."""
        if self._socket is None:
            return
        self._poller.unsubscribe(self._descriptor)
        self._socket.close()
        self._socket = None
        self._backlog.clear()
        self.backlog_bytes = 0
        self.close_reason = reason
        _log.debug("link with %s closed: %s", self.peer or self.remote, reason)
        self._on_closed(self, peer_closed)

    def _subscribe(self, writable: bool) -> None:
        events = READ | ERROR | (WRITE if writable else 0)
        if events != self._events:
            self._events = events
            self._poller.subscribe(self._descriptor, self._on_ready, events)

    def _write(self, data: bytes) -> None:
        if not data or self._socket is None:
            return
        self._backlog.append(memoryview(data))
        self.backlog_bytes += len(data)
        if self.backlog_bytes > self._backlog_bytes_max:
            self.close(f"{self.backlog_bytes} bytes unsent, at most {self._backlog_bytes_max} allowed")
            return
        self._flush()

    def _flush(self) -> None:
        while self._backlog and self._socket is not None:
            try:
                sent = self._socket.send(self._backlog[0])
            except OSError as error:
                if error.errno not in _WOULD_BLOCK:
                    self.close(f"cannot send: {error.strerror}", peer_closed=True)
                break
            self.backlog_bytes -= sent
            if sent == len(self._backlog[0]):
                self._backlog.popleft()
            else:
                self._backlog[0] = self._backlog[0][sent:]
        if self._socket is not None:
            self._subscribe(writable=bool(self._backlog))

    def _on_ready(self, _descriptor: int, events: int) -> None:
        if self._socket is None:
            return
        if self._connecting and not self._connected():
            return
        if events & WRITE:
            self._flush()
        if events & (READ | ERROR):
            self._receive()

    def _connected(self) -> bool:
        assert self._socket is not None
        code = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if code:
            self.close(os.strerror(code))
            return False
        self._connecting = False
        self._write(self.channel.take_output())
        return self._socket is not None

    def _receive(self) -> None:
        received_bytes = 0
        while self._socket is not None and received_bytes < READ_BYTES_MAX:
            try:
                count = self._socket.recv_into(self._receive_buffer)
            except OSError as error:
                if error.errno not in _WOULD_BLOCK:
                    self.close(f"cannot receive: {error.strerror}", peer_closed=True)
                return
            if count == 0:
                self.close("closed by the peer", peer_closed=True)
                return
            received_bytes += count
            self._deliver(count)
            if count < RECEIVE_BUFFER_BYTES:
                return

    def _deliver(self, count: int) -> None:
        try:
            messages = self.channel.feed(self._receive_buffer[:count])
        except ChannelError as error:
            self.reject(error)
            return
        self._write(self.channel.take_output())
        if self._waiting_for_tls and self.channel.peer is not None:
            waiting = self._waiting_for_tls
            self._waiting_for_tls = []
            for queued in waiting:
                self.send(queued, self.sent_at)
        if not messages and self._socket is not None:
            self._on_partial(self)
        for message in messages:
            if self._socket is not None:
                self._on_message(self, message)
