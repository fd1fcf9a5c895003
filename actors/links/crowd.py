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

from flashblocks.actors.links.fanout import SubscriberConnection

C = TypeVar("C", bound=SubscriberConnection)


class Crowd(Generic[C]):
    """A connection is in one crowd at most."""

    def __init__(self) -> None:
        self._row: dict[int, C] = {}  # by socket
        self._others: dict[C, None] = {}

    def __len__(self) -> int:
        return len(self._row) + len(self._others)

    def __iter__(self) -> Iterator[C]:
        return chain(self._row.values(), self._others)

    def add(self, connection: C) -> None:
        """It gets every message from now on."""
        self._others[connection] = None

    def discard(self, connection: C) -> None:
        """It gets no more, if it was here."""
        connection.stir()
        self._others.pop(connection, None)

    def offer(self, message: bytes) -> list[C]:
        """As `offer` to each of them; returns those that are too slow."""
        slow = []
        for connection in list(self._others):
            socket = connection.idle_socket()
            if socket is not None:
                del self._others[connection]
                self._row[socket], connection.on_stirred = connection, partial(self._leave_row, socket)
            elif not connection.offer(message):
                slow.append(connection)
        sockets = list(self._row)
        sent = _send(sockets, message)
        if sum(sent) < len(message) * len(sockets):
            for socket, size in zip(sockets, sent, strict=True):
                if size < len(message):
                    self._row[socket].offer(message[size:])  # nothing else waits: the rest comes next
        return slow

    def _leave_row(self, socket: int) -> None:
        self._others[self._row.pop(socket)] = None


def _send(sockets: list[int], message: bytes) -> list[int]:
    """How many bytes each of them took."""
    sends = map(os.write, sockets, repeat(message))
    sent: list[int] = []
    while len(sent) < len(sockets):
        try:
            sent.extend(sends)
        except OSError:  # the next one is full, or gone: its transport finds out which
            sent.append(0)
    return sent
