"""Who gets in at a port: so many connections in all and of one address, and no web page where only programs belong."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Container
from functools import partial
from ipaddress import ip_address
from urllib.parse import urlsplit

from aiohttp.web_protocol import RequestHandler

from flashblocks.actors.links.held import Ended, bare
from flashblocks.actors.links.plain_posts import PlainPosts, Service
from flashblocks.wire.forwarded_for import is_loopback, rate_limit_key


class Door:
    """Counts connections as they are accepted, before a byte is read: a flood of one address keeps nobody else out."""

    def __init__(
        self, make_handler: Callable[[], RequestHandler], service: Service, total_max: int, per_ip_max: int
    ) -> None:
        self._make_handler, self._total_max, self._per_ip_max = make_handler, total_max, per_ip_max
        self._service = service
        # Transports, not their handlers: once it is over, a transport holds nothing of what was said on it.
        self._silent: set[asyncio.Transport] = set()
        self._inside: dict[asyncio.Transport, str] = {}
        self._by_ip: Counter[str] = Counter()
        self._serving: set[asyncio.Task[None]] = set()

    def __call__(self) -> asyncio.Protocol:
        """Make the protocol of a connection that was just accepted (for `loop.create_server`)."""
        return _Threshold(self)

    def enter(self, transport: asyncio.Transport) -> None:
        """Let a connection in, or cut it off."""
        peer = transport.get_extra_info("peername")
        address = rate_limit_key(str(peer[0])) if isinstance(peer, tuple) else ""
        if self._full(address):
            self._forget_gone()
        if self._full(address):
            transport.abort()
            return
        self._inside[transport] = address
        self._by_ip[address] += 1
        posts = PlainPosts(self._service, address, self._serving, self._give_to_aiohttp)
        transport.set_protocol(posts)
        posts.connection_made(transport)

    def _give_to_aiohttp(self, transport: asyncio.Transport, received: bytes) -> None:
        handler = self._make_handler()
        transport.set_protocol(handler)
        handler.connection_made(transport)
        if handler._task_handler is not None:
            self._serving.add(handler._task_handler)
            handler._task_handler.add_done_callback(self._serving.discard)
            handler._task_handler.add_done_callback(partial(_let_go, handler))
        self._silent.add(transport)
        asyncio.get_running_loop().call_later(self._service.idle_s_max, self._expect, transport)
        handler.data_received(received)

    async def end(self, seconds: float) -> None:
        """End the connections that aiohttp does not have, once they are answered or after so long."""
        posts = [protocol for each in self._inside if isinstance(protocol := each.get_protocol(), PlainPosts)]
        await asyncio.gather(*(each.end(seconds) for each in posts))

    async def clear(self) -> None:
        """End what is still being answered, also to who has gone: aiohttp forgets them, and their questions run on."""
        left = list(self._serving)
        for task in left:
            if not task.cancelling():
                task.cancel()
        await asyncio.gather(*left, return_exceptions=True)

    def asked(self, transport: asyncio.Transport | None) -> None:
        """The head of a request has arrived on this connection."""
        if transport is not None:
            self._silent.discard(transport)

    def _expect(self, transport: asyncio.Transport) -> None:
        if transport in self._silent:
            self._silent.discard(transport)
            handler = transport.get_protocol()
            if isinstance(handler, RequestHandler):
                handler.force_close()

    def _full(self, address: str) -> bool:
        return len(self._inside) >= self._total_max or self._by_ip[address] >= self._per_ip_max

    def _forget_gone(self) -> None:
        self._inside = {each: address for each, address in self._inside.items() if each.get_protocol() is not None}
        self._by_ip = Counter(self._inside.values())


def _let_go(handler: RequestHandler, _: object) -> None:
    """A connection is over: free the requests that nobody will answer, broken ones with all they hold."""
    Ended.connections += 1
    while handler._messages:
        message, _ = handler._messages.popleft()
        bare(getattr(message, "exc", None))


class _Threshold(asyncio.Protocol):
    """Stands at a connection's beginning until the door has decided."""

    def __init__(self, door: Door) -> None:
        self._door = door

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._door.enter(transport)


def why_no_page(origin: str | None, host: str, allowed: Collection[str], bound_to: str) -> str | None:
    """Why a browser's request is refused, or None: it must come from an allowed origin, and mean this host.

    A page of a stranger can send a plain POST to any port that its reader's machine reaches, and open WebSockets there;
    the browser only says from where (`Origin`).  A name that was pointed at 127.0.0.1 for the purpose (DNS rebinding)
    shows in `Host`: on loopback only addresses and localhost are right.
    """
    if "*" in allowed:
        return None
    if origin is not None and origin not in allowed:
        return f"web pages of {ascii(origin[:100])[1:-1]} are not served here"
    if "," in host:
        return "invalid host specified"
    if bound_to not in ("127.0.0.1", "::1", "localhost"):
        return None
    name = _name_of(host)
    if name and name != "localhost" and not name.endswith(".localhost") and not _is_address(name):
        return "invalid host specified"
    return None


def own_origin(host: str) -> frozenset[str]:
    """The origin of the pages that a server at *host* (the header) serves itself; none where a name may lead astray."""
    name = _name_of(host)
    return frozenset({f"http://{host}"}) if name == "localhost" or _is_address(name) else frozenset()


def _name_of(host: str) -> str:
    try:
        return urlsplit("//" + host).hostname or ""
    except ValueError:
        return host


PASSED_ON = ("x-forwarded-for", "forwarded", "via", "x-real-ip")
"""What a proxy adds to the request of somebody else."""


def is_here(transport: asyncio.BaseTransport | None, headers: Container[str]) -> bool:
    """Whether a program of this machine asks, for itself: over loopback, or from the address that it asks.

    No packet from outside gets in with an address of our own; the kernel drops it.
    """
    peer = transport.get_extra_info("peername") if transport is not None else None
    if not isinstance(peer, tuple) or any(map(headers.__contains__, PASSED_ON)):
        return False
    assert transport is not None
    return is_loopback(str(peer[0])) or peer[0] == transport.get_extra_info("sockname")[0]


def is_strange_page(origin: str | None) -> bool:
    """Whether a browser asks for a page that is not of this machine: it speaks for nobody who sits here."""
    if origin is None:
        return False
    name = _name_of(origin.partition("://")[2])
    return not (name.endswith(".localhost") or is_loopback(name))


def _is_address(name: str) -> bool:
    try:
        ip_address(name)
    except ValueError:
        return False
    return True
