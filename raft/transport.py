"""The Raft transport: one authenticated link to every other member.

It implements PySyncObj's transport interface (hence the camel case) and replaces the built-in one. Messages are
MessagePack maps instead of pickles, links use TLS (`channel.py`), idle links send keepalives, and a broken link
is distinguished from a timed-out one, which allows a fast election when the leader dies. Everything here runs on the
Raft thread.
"""

import ipaddress
import logging
import math
import socket
import threading
from collections.abc import Callable
from functools import partial
from hashlib import sha256
from typing import Any, Final, Protocol

import msgspec

from flashblocks.raft.certificates import Credentials
from flashblocks.raft.channel import Channel
from flashblocks.raft.link import ERROR, KEEPALIVE, READ, Link, Poller
from flashblocks.raft.rejections import RejectionLog
from flashblocks.raft.settings import RaftSettings, split_address
from flashblocks.raft.unreachable import UnreachablePeers
from flashblocks.wire.chain_identity import UNKNOWN_CHAIN, ChainIdentity
from flashblocks.wire.hexadecimal import DECODE_ERRORS
from flashblocks.wire.keys import keys_of
from flashblocks.wire.protocol import PROTOCOL, IncompatibleProtocol, VersionRange, cluster_version, negotiate

LISTEN_BACKLOG: Final = 64
UNAUTHENTICATED_LINKS_MAX: Final = 32
"""Maximum number of accepted connections that have not sent a handshake; further ones are closed immediately."""
NON_MEMBERS_MAX: Final = 8
"""Maximum number of authenticated nodes that are not members according to this node's possibly outdated log."""
REVERSE_DIAL_AFTER_S: Final = 1.0
"""Delay after which this node dials a member that should have dialled it, but may not know of it yet."""
KEEPALIVES_PER_TIMEOUT: Final = 4
FOLLOWER_LINK_TIMEOUT_FACTOR: Final = 4
"""Factor by which the idle timeout between two followers is longer.

The leader detects a hung follower, and all members detect a hung leader. Mistaking another follower for alive only
delays an election by one `election_stagger_s`.
"""
MAINTENANCE_PERIOD_S: Final = 0.02
STALL_S: Final = 0.15
"""If maintenance runs this late, this thread itself was stalled, so no link is timed out in that round."""
REVOKED_REASON: Final = "its certificate belongs to a Raft password that has been rotated out"
UNRESOLVED_REASON: Final = "the name server has not responded"

Message = dict[str, Any]

_log = logging.getLogger(__name__)


class Peer(Protocol):
    """A member as PySyncObj represents it; its id is the member's name."""

    address: str
    """The member's listen address, "host:port"."""

    @property
    def id(self) -> str:
        """The member's name."""


class Handshake(msgspec.Struct, frozen=True, array_like=True, tag="hi"):
    """The first message in each direction. Later releases may append fields, which this one ignores."""

    node: str
    """The sender, which must be the name in its certificate."""
    recipient: str
    members: list[str]
    version: int
    """The version of `members`."""
    protocol: VersionRange
    chain: ChainIdentity = UNKNOWN_CHAIN
    tells_time: bool = True
    """Only release 0.7.0 reads this. Without it, that one skips its vote fence and its clock checks."""


class HandshakeError(ValueError):
    """An authenticated peer's handshake is not acceptable."""


_encode = msgspec.msgpack.Encoder().encode
_decode_message = msgspec.msgpack.Decoder(Message).decode
_decode_handshake = msgspec.msgpack.Decoder(Handshake).decode


class Transport:
    """Links to all other members. In each pair, the member whose name sorts later dials and the other listens.

    An authenticated node that is not a member according to this node's log is still accepted: the membership may have
    changed without this node's knowledge, and an election may need its vote (Raft dissertation, section 4.1).

    When the password is rotated, a member dials again with its new certificate, and the new link replaces the old one
    only once it is open. Links whose peer's certificate is no longer trusted are closed.
    """

    ready = True

    def __init__(
        self,
        settings: RaftSettings,
        poller: Poller,
        clock: Callable[[], float],
        on_peer_death: Callable[[Peer], None],
        create_non_member: Callable[[str], Peer] | None = None,
    ) -> None:
        self._settings = settings
        self._poller = poller
        self._clock = clock
        self._self_id = settings.node_id
        self._context = cluster_context(settings)
        self._credentials = Credentials(self._self_id, keys_of(settings.password), self._context)
        self._rejections = RejectionLog()
        self._handshakes: dict[str, Handshake] = {}  # the latest of each member
        self._incompatible: dict[str, str] = {}
        self._dial_failures: dict[str, str] = {}  # the latest reason, since the member's last link
        self._unreachable = UnreachablePeers("Raft", partial(_log.warning, "%s"))
        self._peers: dict[str, Peer] = {}
        self._links: dict[str, Link] = {}
        self._dialling: dict[str, Link] = {}
        self._unauthenticated: set[Link] = set()
        self._non_members: dict[str, Peer] = {}
        self._missing_since: dict[str, float] = {}
        self._members: list[str] = sorted(settings.peers)
        self._version = 1
        self._dialled_at: dict[str, float] = {}
        self._addresses: dict[str, tuple[int, Any]] = {}
        self._resolving: set[str] = set()
        self._listener: socket.socket | None = None
        self._maintained_at = 0.0
        self._leader: str | None = None
        self._encoded: tuple[object, bytes] = (None, b"")
        self._message_callback: Callable[[Peer, Message], None] | None = None
        self._connected_callback: Callable[[Peer], None] | None = None
        self._disconnected_callback: Callable[[Peer], None] | None = None
        self._on_peer_death: Callable[[Peer], None] | None = on_peer_death
        """Called after the disconnected callback if the peer closed the connection."""
        self._create_non_member = create_non_member
        """Creates the PySyncObj node for a non-member. If unset, non-members are rejected."""
        self.on_partial_message: Callable[[Peer], None] = lambda peer: None
        """Called when bytes arrive that complete no message."""
        self.rejected_connections = 0
        """Number of connections closed because the other side did not authenticate as a member."""

    def set_membership(self, members: list[str], version: int) -> None:
        """Set the sorted member list and the membership version that new links send in their handshake."""
        self._members = members
        self._version = version

    def set_timeouts(self, settings: RaftSettings) -> None:
        """Use the timeouts of these settings from now on."""
        self._settings = settings

    def set_leader(self, leader: str | None) -> None:
        """Set the current leader. Links to the leader carry constant traffic and get a shorter idle timeout."""
        if leader == self._self_id != self._leader:
            for link in self._links.values():
                link.received_at = self._clock()  # these were follower-to-follower links, which may have been idle
        self._leader = leader

    def listen(self) -> None:
        """Bind and listen; raises OSError on failure. Call once, before the Raft thread starts."""
        own = self._settings.listen or self._settings.peers[self._self_id]
        family, address = resolve(own, label=self._self_id)
        listener = socket.socket(family, socket.SOCK_STREAM)
        try:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)  # `::` accepts IPv4 too
            self._set_socket_options(listener)
            listener.setblocking(False)
            listener.bind(address)
            listener.listen(LISTEN_BACKLOG)
        except OSError:
            listener.close()
            raise
        self._listener = listener
        self._poller.subscribe(listener.fileno(), self._on_accept, READ | ERROR)

    @property
    def port(self) -> int:
        """The listening port."""
        assert self._listener is not None
        return int(self._listener.getsockname()[1])

    def connected(self) -> set[str]:
        """Return the names of the members with an open, authenticated link."""
        return set(self._links)

    def protocol_version(self) -> int:
        """Return the protocol version that all members speak. One that has not connected yet counts as the oldest."""
        unknown = VersionRange(PROTOCOL.lowest, PROTOCOL.lowest)
        handshakes = map(self._handshakes.get, list(self._peers))
        return cluster_version([PROTOCOL, *(unknown if each is None else each.protocol for each in handshakes)])

    def status(self) -> dict[str, Any]:
        """Return the protocol version, the members' problems and the state of a password rotation. Thread-safe."""
        authority = self._credentials.authority
        return {
            "protocol": self.protocol_version(),
            "incompatible": dict(self._incompatible),
            "unreachable": dict(self._unreachable.problems),
            "certificate_authority": authority,
            "outdated_links": sorted(
                name
                for name, link in self._links.copy().items()
                if link.channel.peer is None or {link.channel.authority, link.channel.peer.authority} != {authority}
            ),
        }

    def send(self, node: Peer, message: Message) -> bool:
        """Send a message, without a delivery guarantee. Return False if there is no open link."""
        link = self._links.get(node.id)
        if link is None:
            return False
        link.send(self._encode(message), self._clock())
        return link.alive

    def _encode(self, message: Message) -> bytes:
        """Encode a message, caching the result because the leader sends the same entries to every follower.

        Log entries with the same index and term are equal, so the cache key identifies the encoded bytes.
        """
        entries = message.get("entries")
        if not entries:
            return _encode(message)
        head = {name: value for name, value in message.items() if name != "entries"}
        key = (head, entries[0][1], entries[0][2], entries[-1][1], entries[-1][2])
        if self._encoded[0] != key:
            self._encoded = (key, _encode(message))
        return self._encoded[1]

    def maintain_links(self) -> None:
        """Dial missing members, send keepalives and close timed-out links. Called on every tick."""
        now = self._clock()
        if now - self._maintained_at < MAINTENANCE_PERIOD_S:
            return
        stalled = now - self._maintained_at > STALL_S
        self._maintained_at = now
        self._encoded = (None, b"")
        if self._listener is not None:  # `_on_accept` may have unsubscribed it
            self._poller.subscribe(self._listener.fileno(), self._on_accept, READ | ERROR)
        self._follow_password()
        for name in self._peers:
            self._dial_if_needed(name, now)
        for name, link in [*self._links.items()]:
            timeout_s = self._settings.connection_timeout_s
            if self._leader not in (name, self._self_id):
                timeout_s *= FOLLOWER_LINK_TIMEOUT_FACTOR
            if stalled:
                link.received_at = now
            elif now - link.received_at > timeout_s:
                link.close(f"nothing received for {now - link.received_at:.2f} s")
            if now - link.sent_at > timeout_s / KEEPALIVES_PER_TIMEOUT:
                link.send(KEEPALIVE, now)
        for link in [*self._unauthenticated, *self._dialling.values()]:
            if now - link.opened_at > self._settings.handshake_timeout_s:
                link.close("timed out")

    def close_links(self, reason: str) -> None:
        """Close the links to all members. They are dialled again as usual."""
        for link in [*self._links.values()]:
            link.close(reason)

    def _follow_password(self) -> None:
        """Derive new credentials if the password has changed, and close the links that they do not trust."""
        passwords = keys_of(self._settings.password)
        if passwords == self._credentials.passwords:
            return
        self._credentials = Credentials(self._self_id, passwords, self._context)
        for link in [*self._links.values()]:
            if not self._is_trusted(link):
                link.reject(HandshakeError(REVOKED_REASON))

    def _is_trusted(self, link: Link) -> bool:
        return link.channel.peer is not None and link.channel.peer.authority in self._credentials.trusted_authorities

    def _dial_if_needed(self, name: str, now: float) -> None:
        link = self._links.get(name)
        if name in self._dialling or (link is not None and link.channel.authority == self._credentials.authority):
            self._missing_since.pop(name, None)
            return
        if self._self_id < name and now - self._missing_since.setdefault(name, now) < REVERSE_DIAL_AFTER_S:
            return
        if now - self._dialled_at.get(name, -math.inf) < self._settings.connection_retry_s:
            return
        self._dialled_at[name] = now
        if link is None:
            reason = self._dial_failures.get(name, UNRESOLVED_REASON)
            self._unreachable.on_failure(name, self._peers[name].address, reason, now)
        address = self._addresses.get(name)
        if address is not None:
            self._dial(name, *address, now)
        elif name not in self._resolving:
            self._resolving.add(name)
            threading.Thread(target=self._resolve, args=(name,), name=f"raft-resolve-{name}", daemon=True).start()

    def _resolve(self, name: str) -> None:
        """Resolve a member's address in a background thread, so that slow DNS cannot make the leader time out."""
        try:
            peer = self._peers[name]
            found = resolve(peer.address, label=name)
            if self._peers.get(name) is peer:
                self._addresses[name] = found
        except (OSError, UnicodeError) as error:  # the latter for a malformed name
            self._dial_failures[name] = f"the host name does not resolve ({getattr(error, 'strerror', None) or error})"
        except KeyError:
            pass
        finally:
            self._resolving.discard(name)

    def _dial(self, name: str, family: int, address: Any, now: float) -> None:
        sock = socket.socket(family, socket.SOCK_STREAM)
        self._set_socket_options(sock)
        sock.setblocking(False)
        try:
            sock.connect(address)
        except BlockingIOError:
            pass
        except OSError as error:
            sock.close()
            self._on_dial_failure(name, error.strerror or str(error))
            return
        link = self._new_link(sock, name, now, initiator=True)
        self._dialling[name] = link
        link.send(self._encode_handshake(name), now)

    def _on_dial_failure(self, name: str, reason: str) -> None:
        peer = self._peers.get(name)
        if peer is None:
            return
        self._dial_failures[name] = reason
        if not is_ip_address(peer.address, label=name):
            self._addresses.pop(name, None)  # the host name may now resolve to another machine

    def _forget_failures(self, name: str) -> None:
        self._dial_failures.pop(name, None)
        self._unreachable.forget(name)

    def _on_accept(self, _descriptor: int, _events: int) -> None:
        """Accept one connection per poll, so that a flood of TLS handshakes cannot hold up the members' messages."""
        assert self._listener is not None
        try:
            sock, address = self._listener.accept()
        except OSError:  # without a free descriptor the connection stays pending, and every poll would return at once
            self._poller.unsubscribe(self._listener.fileno())
            return
        if len(self._unauthenticated) >= UNAUTHENTICATED_LINKS_MAX:
            sock.close()
            return
        self._set_socket_options(sock)
        sock.setblocking(False)
        remote = address[0].removeprefix("::ffff:")  # an IPv4 peer of a dual-stack socket
        self._unauthenticated.add(self._new_link(sock, remote, self._clock(), initiator=False))

    def _new_link(self, sock: socket.socket, remote: str, now: float, initiator: bool) -> Link:
        channel = Channel(self._credentials, initiator)
        backlog = self._settings.link_backlog_bytes_max
        return Link(
            self._poller,
            sock,
            channel,
            self._on_message,
            self._on_partial,
            self._on_closed,
            remote=remote,
            now=now,
            connecting=initiator,
            backlog_bytes_max=backlog,
        )

    def _set_socket_options(self, sock: socket.socket) -> None:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, self._settings.socket_buffer_bytes)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, self._settings.socket_buffer_bytes)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def _on_message(self, link: Link, data: bytearray) -> None:
        now = self._clock()
        link.received_at = now
        if link.peer is None:
            self._on_handshake(link, data, now)
            return
        if data == KEEPALIVE:
            return
        try:
            message = _decode_message(data)
        except DECODE_ERRORS as error:
            link.reject(ValueError(f"message cannot be decoded: {error}"))
            return
        if self._message_callback is not None:
            self._message_callback(self._peer(link.peer), message)

    def _on_partial(self, link: Link) -> None:
        """Count any bytes as contact, because a large message may take longer than every timeout."""
        if link.peer is not None:
            link.received_at = self._clock()
            self.on_partial_message(self._peer(link.peer))

    def _peer(self, name: str) -> Peer:
        return self._peers.get(name) or self._non_members[name]

    def _encode_handshake(self, recipient: str) -> bytes:
        chain = self._settings.log_identity
        return _encode(Handshake(self._self_id, recipient, self._members, self._version, PROTOCOL, chain))

    def _on_handshake(self, link: Link, data: bytearray, now: float) -> None:
        try:
            handshake = self._check_handshake(link, data, now)
        except (HandshakeError, IncompatibleProtocol) as error:
            link.reject(error)
            return
        name = handshake.node
        if not self._is_expected(link, name) or not self._admit(name):
            link.close(f"unexpected connection with {name!r}")
            return
        self._incompatible.pop(name, None)
        self._handshakes[name] = handshake
        link.peer = name
        link.established_at = now
        if link in self._unauthenticated:
            self._unauthenticated.discard(link)
            link.send(self._encode_handshake(name), now)
            if name in self._dialling:
                self._dialling.pop(name).close("both sides dialled; keeping the peer's connection")
        else:
            del self._dialling[name]
        former = self._links.pop(name, None)
        if former is not None:
            former.close("replaced by a newer connection")
        self._links[name] = link
        self._forget_failures(name)
        if self._connected_callback is not None:
            self._connected_callback(self._peer(name))

    def _check_handshake(self, link: Link, data: bytearray, now: float) -> Handshake:
        """Decode and validate the peer's handshake. Raises HandshakeError or IncompatibleProtocol."""
        assert link.channel.peer is not None
        if not self._is_trusted(link):  # the password changed after the link was opened
            raise HandshakeError(REVOKED_REASON)
        try:
            handshake = _decode_handshake(data)
        except DECODE_ERRORS as error:
            raise HandshakeError(f"invalid handshake: {error}") from None
        name = handshake.node
        if name != link.channel.peer.member:
            raise HandshakeError(f"it claims to be {name!r}, but its certificate names {link.channel.peer.member!r}")
        if handshake.recipient != self._self_id:
            raise HandshakeError(f"{name!r} expects {handshake.recipient!r} at the address of {self._self_id!r}")
        if handshake.chain.conflicts_with(self._settings.log_identity):
            raise HandshakeError(f"{name!r} belongs to another chain ({handshake.chain})")
        try:
            negotiate(handshake.protocol, name)
        except IncompatibleProtocol:
            if link in self._unauthenticated:
                link.send(self._encode_handshake(name), now)  # so that the peer can name both versions too
            raise
        if handshake.version == self._version == 1 and handshake.members != self._members:
            # Different initial members are unsafe. Later versions may differ by a change that Raft will truncate.
            raise HandshakeError(f"{name!r} is configured with different members: {handshake.members}")
        return handshake

    def _is_expected(self, link: Link, name: str) -> bool:
        """Return whether to keep this link. If both sides dial, the one dialled by the later name is kept."""
        if link not in self._unauthenticated:
            return self._dialling.get(name) is link
        is_overtaken = name in self._links and self._links[name].established_at >= link.opened_at
        return name > self._self_id or (name != self._self_id and name not in self._dialling and not is_overtaken)

    def _admit(self, name: str) -> bool:
        if name in self._peers or name in self._non_members:
            return True
        if self._create_non_member is None or len(self._non_members) >= NON_MEMBERS_MAX:
            return False
        self._non_members[name] = self._create_non_member(name)
        return True

    def _on_closed(self, link: Link, peer_closed: bool) -> None:
        if link.error is not None:
            self._report_rejection(link, link.error)
        if link.peer is None:
            if link in self._unauthenticated:
                self._unauthenticated.discard(link)
                self.rejected_connections += 1
            for name, dialled in list(self._dialling.items()):
                if dialled is link:
                    del self._dialling[name]
                    self._on_dial_failure(name, _explain_failed_dial(link, name))
            return
        if self._links.get(link.peer) is link:
            del self._links[link.peer]
            if self._non_members.pop(link.peer, None) is not None:
                self._handshakes.pop(link.peer, None)
        peer = self._peers.get(link.peer)
        if peer is None:
            return
        if self._disconnected_callback is not None:
            self._disconnected_callback(peer)
        # A peer that accepts this node's new link closes the old one, possibly before its handshake arrives here.
        if peer_closed and link.peer not in self._dialling and self._on_peer_death is not None:
            self._on_peer_death(peer)

    def _report_rejection(self, link: Link, error: ValueError) -> None:
        peer = link.remote if link.channel.peer is None else link.channel.peer.member
        reason = str(error)
        self._rejections.report(peer, reason, self._clock())
        if isinstance(error, IncompatibleProtocol) and peer in self._peers:
            self._incompatible[peer] = reason

    # PySyncObj's transport interface.

    def setOnMessageReceivedCallback(self, callback: Callable[[Peer, Message], None] | None) -> None:
        """Set the callback for received messages."""
        self._message_callback = callback

    def setOnNodeConnectedCallback(self, callback: Callable[[Peer], None] | None) -> None:
        """Set the callback for new links."""
        self._connected_callback = callback

    def setOnNodeDisconnectedCallback(self, callback: Callable[[Peer], None] | None) -> None:
        """Set the callback for lost links."""
        self._disconnected_callback = callback

    def setOnReadonlyNodeConnectedCallback(self, callback: object) -> None:
        """Do nothing; read-only members are not supported."""

    def setOnReadonlyNodeDisconnectedCallback(self, callback: object) -> None:
        """Do nothing; read-only members are not supported."""

    def setOnUtilityMessageCallback(self, message: str, callback: object) -> None:
        """Do nothing; status, transfer and membership requests are not accepted over the Raft port."""

    def tryGetReady(self) -> None:
        """Do nothing; `listen` binds the port."""

    def waitReady(self) -> None:
        """Do nothing; `listen` binds the port."""

    def addNode(self, node: Peer) -> None:
        """Start maintaining a link to this member, reusing its link if it was connected as a non-member."""
        self._peers[node.id] = node
        if self._non_members.pop(node.id, None) is not None and self._connected_callback is not None:
            self._connected_callback(node)
        if is_ip_address(node.address, label=node.id):
            self._addresses[node.id] = resolve(node.address, label=node.id)

    def dropNode(self, node: Peer) -> None:
        """Remove this member and close its links."""
        self._peers.pop(node.id, None)
        self._addresses.pop(node.id, None)
        self._handshakes.pop(node.id, None)
        self._incompatible.pop(node.id, None)
        self._forget_failures(node.id)
        for link in (self._links.pop(node.id, None), self._dialling.get(node.id)):
            if link is not None:
                link.close("member dropped")

    def destroy(self) -> None:
        """Close the port and all links without calling any callback."""
        self._message_callback = self._connected_callback = self._disconnected_callback = self._on_peer_death = None
        if self._listener is not None:
            self._poller.unsubscribe(self._listener.fileno())
            self._listener.close()
            self._listener = None
        for link in [*self._links.values(), *self._dialling.values(), *self._unauthenticated]:
            link.close("shutting down")


class Interceptor(Protocol):
    """A hook that sees every message and every new link before PySyncObj does."""

    def intercept_outgoing(self, message: Message) -> Message | None:
        """Return the message to send in place of `message`, or None to drop it."""

    def intercept_incoming(self, deliver: Callable[[Peer, Message], None], node: Peer, message: Message) -> None:
        """Pass a received message to `deliver`, modify it first, or drop it."""

    def intercept_connected(self, deliver: Callable[[Peer], None], node: Peer) -> None:
        """Report a new link by calling `deliver`."""


class InterceptedTransport:
    """The transport given to PySyncObj: a `Transport` with an `Interceptor` in between."""

    def __init__(self, transport: Transport, interceptor: Interceptor) -> None:
        self._transport = transport
        self._interceptor = interceptor

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def send(self, node: Peer, message: Message) -> bool:
        """Send a message through the interceptor; see `Transport.send`."""
        outgoing = self._interceptor.intercept_outgoing(message)
        return outgoing is None or self._transport.send(node, outgoing)

    def setOnMessageReceivedCallback(self, callback: Callable[[Peer, Message], None]) -> None:
        """Set the callback for received messages, which pass through the interceptor first."""
        self._transport.setOnMessageReceivedCallback(partial(self._interceptor.intercept_incoming, callback))

    def setOnNodeConnectedCallback(self, callback: Callable[[Peer], None]) -> None:
        """Set the callback for new links, which pass through the interceptor first."""
        self._transport.setOnNodeConnectedCallback(partial(self._interceptor.intercept_connected, callback))


def _explain_failed_dial(link: Link, name: str) -> str:
    identity = link.channel.peer
    if identity is not None and identity.member != name:
        return f"{identity.member} answers there"
    if identity is not None and link.error is None:
        return f"{link.close_reason}, although it has the Raft password; see its log"
    return link.close_reason


def cluster_context(settings: RaftSettings) -> bytes:
    """Return the context of the certificate authority, so that only members with the same genesis can connect."""
    text = f"flashblocks raft\n{settings.genesis_number}"
    return sha256(text.encode() + settings.genesis_hash).digest()


def is_ip_address(address: str, label: str) -> bool:
    """Return whether the address has a literal IP, so that resolving it needs no DNS lookup."""
    try:
        ipaddress.ip_address(split_address(address, label)[0])
    except ValueError:
        return False
    return True


def resolve(address: str, label: str) -> tuple[int, Any]:
    """Resolve "host:port" to (address family, socket address). Raises OSError if the name does not resolve."""
    host, port = split_address(address, label)
    family, _, _, _, found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    return family, found
