"""Subscribers who all get the same messages, at little more than the cost of the system calls.

Nearly all of them read at once, so that nothing ever waits for them. Their sockets are written to in one row, with no
Python in between. Whoever has anything else going on – a ping, a goodbye, a full socket – leaves the row, and is
offered messages the ordinary way until nothing waits for it again.
"""

import os
from collections.abc import Iterator
from functools import partial
from itertools import chain, repeat
from typing import Generic, TypeVar

from flashblocks.actors.links.websocket.connections import SubscriberConnection

C = TypeVar("C", bound=SubscriberConnection)


class BroadcastGroup(Generic[C]):
    """A connection is in one crowd at most."""

    def __init__(self) -> None:
        self._fast_path: dict[int, C] = {}  # by socket
        self._slow_path: dict[C, None] = {}

    def __len__(self) -> int:
        return len(self._fast_path) + len(self._slow_path)

    def __iter__(self) -> Iterator[C]:
        return chain(self._fast_path.values(), self._slow_path)

    def add(self, connection: C) -> None:
        """It gets every message from now on."""
        self._slow_path[connection] = None

    def discard(self, connection: C) -> None:
        """It gets no more, if it was here."""
        connection.mark_busy()
        self._slow_path.pop(connection, None)

    def broadcast(self, message: bytes) -> list[C]:
        """As `offer` to each of them; returns those that are too slow."""
        slow = []
        for connection in list(self._slow_path):
            socket = connection.idle_socket()
            if socket is not None:
                del self._slow_path[connection]
                self._fast_path[socket], connection.on_busy = connection, partial(self._leave_fast_path, socket)
            elif not connection.try_send(message):
                slow.append(connection)
        sockets = list(self._fast_path)
        sent = _write_to_sockets(sockets, message)
        if sum(sent) < len(message) * len(sockets):
            for socket, size in zip(sockets, sent, strict=True):
                if size < len(message):
                    self._fast_path[socket].try_send(message[size:])  # nothing else waits: the rest comes next
        return slow

    def _leave_fast_path(self, socket: int) -> None:
        self._slow_path[self._fast_path.pop(socket)] = None


def _write_to_sockets(sockets: list[int], message: bytes) -> list[int]:
    """How many bytes each of them took."""
    sends = map(os.write, sockets, repeat(message))
    sent: list[int] = []
    while len(sent) < len(sockets):
        try:
            sent.extend(sends)
        except OSError:  # the next one is full, or gone: its transport finds out which
            sent.append(0)
    return sent
