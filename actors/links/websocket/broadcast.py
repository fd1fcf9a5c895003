"""Broadcast of WebSocket messages to many subscribers at little more than the cost of the system calls.

Nearly all subscribers read promptly, so nothing is buffered for them. Their sockets are on the fast path: they are
written in one C-level loop, with no Python code in between. A connection with any other activity (a ping, a close
frame, a full socket) moves to the slow path and uses `SubscriberConnection.try_send` until its buffers are empty again.
"""

import os
from collections.abc import Iterator
from functools import partial
from itertools import chain, repeat

from flashblocks.actors.links.websocket.connections import FRAGMENT_BYTES, SubscriberConnection


class BroadcastGroup[C: SubscriberConnection]:
    """A set of connections that all receive the same messages. A connection belongs to at most one group."""

    def __init__(self) -> None:
        self._fast_path: dict[int, C] = {}  # by file descriptor
        self._slow_path: dict[C, None] = {}

    def __len__(self) -> int:
        return len(self._fast_path) + len(self._slow_path)

    def __iter__(self) -> Iterator[C]:
        return chain(self._fast_path.values(), self._slow_path)

    def add(self, connection: C) -> None:
        """Add a connection; it receives every later message."""
        self._slow_path[connection] = None

    def discard(self, connection: C) -> None:
        """Remove a connection if it is in the group."""
        connection.mark_busy()
        self._slow_path.pop(connection, None)

    def broadcast(self, message: bytes, *, is_overdue: bool = False) -> list[C]:
        """Send a serialised message to every connection, and return the connections that are too slow."""
        if len(message) > FRAGMENT_BYTES:
            return [each for each in list(self) if not each.try_send(message, is_overdue=is_overdue)]
        slow = []
        for connection in list(self._slow_path):
            socket = connection.idle_socket()
            if socket is not None:
                del self._slow_path[connection]
                self._fast_path[socket], connection.on_busy = connection, partial(self._leave_fast_path, socket)
            elif not connection.try_send(message, is_overdue=is_overdue):
                slow.append(connection)
        sockets = list(self._fast_path)
        sent = _write_to_sockets(sockets, message)
        if sum(sent) < len(message) * len(sockets):
            for socket, size in zip(sockets, sent, strict=True):
                if size < len(message):
                    # Nothing else is buffered, so the remainder stays in order.
                    self._fast_path[socket].try_send(message[size:])
        return slow

    def _leave_fast_path(self, socket: int) -> None:
        self._slow_path[self._fast_path.pop(socket)] = None


def _write_to_sockets(sockets: list[int], message: bytes) -> list[int]:
    """Write `message` to each file descriptor, and return the number of bytes written to each."""
    sends = map(os.write, sockets, repeat(message))
    sent: list[int] = []
    while len(sent) < len(sockets):
        try:
            sent.extend(sends)
        except OSError:  # the next socket is full or closed; its transport will detect which
            sent.append(0)
    return sent
