"""The limits on a port's connections: in total and per IP address, and by Origin and Host."""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Container
from ipaddress import ip_address
from urllib.parse import urlsplit

from aiohttp.web_protocol import RequestHandler

from flashblocks.actors.links.http.aiohttp_internals import connection_task, discard_queued_requests
from flashblocks.actors.links.http.fast_path import FastPostProtocol, PostService
from flashblocks.wire.forwarded_for import is_loopback, rate_limit_key


class ConnectionLimiter:
    """Protocol factory that enforces connection limits at accept time, before any byte is read.

    The per-IP limit keeps a flood from one address from locking out other clients.
    """

    def __init__(
        self, make_handler: Callable[[], RequestHandler], service: PostService, total_max: int, per_ip_max: int
    ) -> None:
        self._make_handler = make_handler
        self._total_max = total_max
        self._per_ip_max = per_ip_max
        self._service = service
        # Track transports, not their handlers: a closed transport retains no request data.
        self._awaiting_request: set[asyncio.Transport] = set()
        self._connections: dict[asyncio.Transport, str] = {}
        self._by_ip: Counter[str] = Counter()
        self._handler_tasks: set[asyncio.Task[None]] = set()

    def __call__(self) -> asyncio.Protocol:
        """Create the protocol for a newly accepted connection (for `loop.create_server`)."""
        return _AdmissionProtocol(self)

    def admit(self, transport: asyncio.Transport) -> None:
        """Start serving a connection, or abort it if a limit is reached."""
        peer = transport.get_extra_info("peername")
        address = rate_limit_key(str(peer[0])) if isinstance(peer, tuple) else ""
        if self._at_limit(address):
            self._prune_closed()
        if self._at_limit(address):
            transport.abort()
            return
        self._connections[transport] = address
        self._by_ip[address] += 1
        posts = FastPostProtocol(self._service, address, self._handler_tasks, self._hand_off_to_aiohttp)
        transport.set_protocol(posts)
        posts.connection_made(transport)

    def _hand_off_to_aiohttp(self, transport: asyncio.Transport, received: bytes) -> None:
        handler = self._make_handler()
        transport.set_protocol(handler)
        handler.connection_made(transport)
        task = connection_task(handler)
        if task is not None:
            self._handler_tasks.add(task)
            task.add_done_callback(self._handler_tasks.discard)
            task.add_done_callback(lambda _: discard_queued_requests(handler))
        self._awaiting_request.add(transport)
        head_s_max = min(self._service.idle_s_max, self._service.request_s_max)
        asyncio.get_running_loop().call_later(head_s_max, self._close_if_idle, transport)
        handler.data_received(received)

    async def close_fast_path(self, seconds: float) -> None:
        """Close the connections not served by aiohttp, waiting up to `seconds` for their running requests."""
        posts = [
            protocol for each in self._connections if isinstance(protocol := each.get_protocol(), FastPostProtocol)
        ]
        await asyncio.gather(*(each.close(seconds) for each in posts))

    async def cancel_handlers(self) -> None:
        """Cancel all request handlers, including those of disconnected clients, which aiohttp leaves running."""
        left = list(self._handler_tasks)
        for task in left:
            if not task.cancelling():
                task.cancel()
        await asyncio.gather(*left, return_exceptions=True)

    def on_request(self, transport: asyncio.Transport | None) -> None:
        """Record that a request head has arrived on `transport`, so that it is not closed as idle."""
        if transport is not None:
            self._awaiting_request.discard(transport)

    def _close_if_idle(self, transport: asyncio.Transport) -> None:
        if transport in self._awaiting_request:
            self._awaiting_request.discard(transport)
            handler = transport.get_protocol()
            if isinstance(handler, RequestHandler):
                handler.force_close()

    def _at_limit(self, address: str) -> bool:
        return len(self._connections) >= self._total_max or self._by_ip[address] >= self._per_ip_max

    def _prune_closed(self) -> None:
        self._connections = {
            each: address for each, address in self._connections.items() if each.get_protocol() is not None
        }
        self._by_ip = Counter(self._connections.values())


class _AdmissionProtocol(asyncio.Protocol):
    """Placeholder protocol that passes a new connection to the `ConnectionLimiter`."""

    def __init__(self, limiter: ConnectionLimiter) -> None:
        self._limiter = limiter

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._limiter.admit(transport)


def check_origin_and_host(origin: str | None, host: str, allowed: Collection[str], bound_to: str) -> str | None:
    """Return the reason to reject a request because of its Origin or Host header, or None to accept it.

    Any web page can send a simple POST, or open a WebSocket, to any port that the user's machine can reach; the browser
    only reports the page in `Origin`. A name that was pointed at 127.0.0.1 for an attack (DNS rebinding) shows in
    `Host`, so a server on loopback accepts only IP addresses and localhost there.

    Args:
        origin: The Origin header, if any.
        host: The Host header.
        allowed: Allowed origins; ``*`` disables both checks.
        bound_to: The address that the server listens on.
    """
    if "*" in allowed:
        return None
    if origin is not None and origin not in allowed:
        return f"origin {ascii(origin[:100])[1:-1]} is not allowed"
    if "," in host:
        return "invalid host specified"
    if bound_to not in ("127.0.0.1", "::1", "localhost"):
        return None
    name = _hostname(host)
    if name and name != "localhost" and not name.endswith(".localhost") and not _is_ip_address(name):
        return "invalid host specified"
    return None


def same_origin(host: str) -> frozenset[str]:
    """Return the server's own origin for a Host header; empty for a DNS name, which could have been rebound."""
    name = _hostname(host)
    return frozenset({f"http://{host}"}) if name == "localhost" or _is_ip_address(name) else frozenset()


def _hostname(host: str) -> str:
    try:
        return urlsplit("//" + host).hostname or ""
    except ValueError:
        return host


PROXY_HEADERS = ("x-forwarded-for", "forwarded", "via", "x-real-ip")
"""Headers that a proxy adds when it forwards a request."""


def is_local_request(transport: asyncio.BaseTransport | None, headers: Container[str]) -> bool:
    """Return whether a program on this machine sent the request directly, not through a proxy.

    The peer must be on loopback or have the server's own address. That cannot be spoofed: the kernel drops external
    packets with a local source address.
    """
    peer = transport.get_extra_info("peername") if transport is not None else None
    if not isinstance(peer, tuple) or any(map(headers.__contains__, PROXY_HEADERS)):
        return False
    assert transport is not None
    return is_loopback(str(peer[0])) or peer[0] == transport.get_extra_info("sockname")[0]


def is_foreign_origin(origin: str | None, host: str) -> bool:
    """Return whether the Origin header names a page that is served neither by this port nor on localhost."""
    if origin is None or origin in same_origin(host):
        return False
    name = _hostname(origin.partition("://")[2])
    return not (name.endswith(".localhost") or is_loopback(name))


def _is_ip_address(name: str) -> bool:
    try:
        ip_address(name)
    except ValueError:
        return False
    return True
