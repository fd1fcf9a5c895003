"""Raft's production transport on the in-memory network. Only the socket and its TLS are replaced."""

from collections.abc import Callable
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import Any, Final

from flashblocks.chaos.simulation.bandwidth import PARTIAL, Backlog
from flashblocks.chaos.simulation.kernel import Override, Process
from flashblocks.chaos.simulation.network import Connection, Network, split_url
from flashblocks.raft import transport
from flashblocks.raft.certificates import Identity
from flashblocks.raft.settings import RaftSettings
from flashblocks.raft.transport import Message, Peer, Transport
from flashblocks.wire.keys import Keys

AUTHORITY: Final = "simulation"
FIN: Final = None


def _credentials(member: str, passwords: Keys, context: bytes) -> SimpleNamespace:
    return SimpleNamespace(passwords=passwords, authority=AUTHORITY, trusted_authorities={AUTHORITY})


OVERRIDES: Final[tuple[Override, ...]] = (
    (transport, "Credentials", _credentials),
    (transport, "is_ip_address", lambda address, label: True),
    (transport, "resolve", lambda address, label: (0, address)),
)


class SimulatedTransport(Transport):
    """The production transport, whose links are `SimulatedLink`s.

    Args:
        poller: Has a method `enqueue`, which runs a function when the Raft thread next reads its sockets.
    """

    def __init__(
        self,
        network: Network,
        process: Process,
        on_sent: Callable[[str, Message], None],
        settings: RaftSettings,
        poller: Any,
        *arguments: Any,
    ) -> None:
        super().__init__(settings, poller, *arguments)
        self._network = network
        self._process = process
        self._on_sent = on_sent
        self._enqueue: Callable[[Callable[[], None]], None] = poller.enqueue
        self._port = split_url(settings.peers[settings.node_id])[1]
        self._link_numbers = count()

    def listen(self) -> None:
        """Accept the connections of other members."""
        self._process.bind(int(self._port), self)

    def send(self, node: Peer, message: Message) -> bool:
        """Send a message, and report it with the receiver's name to `on_sent`."""
        self._on_sent(node.id, message)
        return super().send(node, message)

    def destroy(self) -> None:
        """Close the port and all links."""
        self._process.ports.pop(self._port, None)
        super().destroy()

    def _dial(self, name: str, family: int, address: Any, now: float) -> None:
        link: Any = self._create_link(name, now)
        self._dialling[name] = link
        server = find_listener(self._network, self._process, address)
        if server is None:  # refused, or without a route; the next attempt comes `connection_retry_s` later
            self._process.after(0.0, link.deliver, FIN)
            return
        accepted: Any = server._create_link(self._self_id, now)
        accepted.channel.peer = Identity(self._self_id, AUTHORITY)
        link.channel.peer = Identity(server._self_id, AUTHORITY)
        connection = Connection(self._network, self._process, server._process, accepted, link)
        link.attach(connection, is_server=False)
        accepted.attach(connection, is_server=True)
        server._unauthenticated.add(accepted)
        link.send(self._encode_handshake(name), now)

    def _create_link(self, remote: str, now: float) -> SimulatedLink:
        number = next(self._link_numbers)
        return SimulatedLink(
            self._process, number, remote, now, self._enqueue, self._on_message, self._on_partial, self._on_closed
        )

    @property
    def member(self) -> str:
        """The name in this member's certificate."""
        return self._self_id


def find_listener(network: Network, client: Process, address: str) -> SimulatedTransport | None:
    """Return the transport that accepts the client's connection at `address`, or None."""
    name, port = split_url(address)
    slot = network.slots.get(name)
    if slot is None or slot.process is None or not network.reachable(client.host, slot.host):
        return None
    listener = slot.process.ports.get(port)
    return listener if isinstance(listener, SimulatedTransport) else None


class SimulatedLink:
    """One end of a connection, with the interface of `raft.link.Link`."""

    error: ValueError | None = None
    peer: str | None = None
    close_reason = ""

    def __init__(
        self,
        process: Process,
        number: int,
        remote: str,
        now: float,
        enqueue: Callable[[Callable[[], None]], None],
        on_message: Callable[[Any, Any], None],
        on_partial: Callable[[Any], None],
        on_closed: Callable[[Any, bool], None],
    ) -> None:
        self.alive = True
        self.remote = remote
        self.opened_at = self.received_at = self.sent_at = now
        self.channel = SimpleNamespace(authority=AUTHORITY, peer=None)
        self._process = process
        self._number = number
        self._enqueue = enqueue
        self._on_message = on_message
        self._on_partial = on_partial
        self._on_closed = on_closed
        self._connection: Connection | None = None
        self._backlog: Backlog | None = None
        self._is_server = False

    def __hash__(self) -> int:
        return self._number  # so that a set of links has the same order in every run

    def attach(self, connection: Connection, *, is_server: bool) -> None:
        """Make this link one end of a connection."""
        self._connection = connection
        self._is_server = is_server
        self._backlog = Backlog(partial(connection.send, is_server), lambda: connection.broken)

    @property
    def backlog_bytes(self) -> int:
        """How many bytes wait for a path with a rate."""
        return 0 if self._backlog is None else self._backlog.size_bytes

    def send(self, message: bytes | None, now: float) -> None:
        """Send a message, unless the link is closed."""
        if not self.alive or self._connection is None:
            return
        self.sent_at = now
        if self._process.blocked_s:
            self._process.after(self._process.blocked_s, self._transmit, message)
        else:
            self._transmit(message)

    def _transmit(self, message: bytes | None) -> None:
        connection, backlog = self._connection, self._backlog
        assert connection is not None and backlog is not None
        receiver = connection.client if self._is_server else connection.server
        bottleneck = connection.network.bottlenecks.get((self._process.host, receiver.host))
        if bottleneck is None:
            backlog.deliver(message)
        else:
            bottleneck.send(backlog, message)

    def reject(self, error: ValueError) -> None:
        """Close the link because of the peer's error."""
        self.error = error
        self.close(str(error))

    def close(self, failure: str, peer_closed: bool = False) -> None:
        """Close this end. The peer learns of it after the earlier messages, and not while the path is cut."""
        if self.alive:
            self.send(FIN, self.sent_at)
            self.alive = False
            self.close_reason = failure
            self._on_closed(self, peer_closed)

    def deliver(self, message: bytes | None) -> None:
        """Keep a received message until the Raft thread reads it."""
        is_reset = not self.alive and self.backlog_bytes  # a closed socket that gets data discards its own
        if (message is FIN or is_reset) and self._connection is not None:
            self._connection.break_now()
        self._enqueue(partial(self._read, message))

    def _read(self, message: bytes | None) -> None:
        if message is FIN:
            self.close("closed by the peer", peer_closed=True)
        elif self.alive and message is PARTIAL:
            self._on_partial(self)
        elif self.alive:
            self._on_message(self, message)

    def on_peer_frame(self, connection: Connection, message: bytes | None) -> None:
        """Receive a message at the server's end."""
        self.deliver(message)

    def on_connection_lost(self, connection: Connection) -> None:
        """Handle a reset."""
        self.deliver(FIN)

    on_peer_lost = on_connection_lost
