"""Identity of the client behind a JSON-RPC request, taken from its socket and headers."""

import asyncio
from collections.abc import Container, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple

from flashblocks.actors.links.http.connection_limits import is_foreign_origin, is_local_request
from flashblocks.actors.links.jsonrpc.parsing import sanitize_header
from flashblocks.wire.forwarded_for import client_address, join_forwarded_for


class Caller(NamedTuple):
    """The client that sent a JSON-RPC request.

    Attributes:
        address: IP address of the socket's peer.
        forwarded_for: All X-Forwarded-For lines, joined; meaningful only if the peer is a trusted proxy.
        traceparent: Raw W3C trace context header.
        authorization: Raw Authorization header, which may carry a JWT.
        user_agent: Raw User-Agent header.
        is_local: Whether a program on this machine sent the request directly, not through a proxy.
        is_foreign_origin: Whether a browser sent the request for a page served by another machine.
        is_public: Whether it came to the rpc-node's public endpoint, where all callers are treated alike.
        may_be_ethers: Whether the client may be ethers in spite of its User-Agent, as on the public endpoint.
    """

    address: str = ""
    forwarded_for: str = ""
    traceparent: str = ""
    authorization: str = ""
    user_agent: str = ""
    is_local: bool = False
    is_foreign_origin: bool = False
    is_public: bool = False
    may_be_ethers: bool = False

    @property
    def delays_receipts(self) -> bool:
        """Whether a receipt waits until ethers' cached nonce has expired. In Node.js, ethers sends no User-Agent."""
        return self.may_be_ethers or not self.user_agent

    def client_ip(self, trusted: Container[str]) -> str:
        """Return the IP address to rate-limit: the last hop that is not a trusted proxy."""
        return client_address(self.address, self.forwarded_for, trusted)


UNKNOWN_CALLER = Caller(is_local=True)  # for in-process calls, which have no socket
CALLER: ContextVar[Caller] = ContextVar("caller", default=UNKNOWN_CALLER)
"""The caller of the running RPC method, for per-address limits; set for every HTTP request and WebSocket."""


EARLIER_CALLS: ContextVar[Sequence[asyncio.Task[Any]]] = ContextVar("earlier calls", default=())
"""The calls of the same batch that precede the running one, and run concurrently with it."""


def caller_from_request(
    address: str, transport: asyncio.BaseTransport | None, headers: Mapping[str, str], forwarded_lines: Sequence[str]
) -> Caller:
    """Build a `Caller` from a request's socket, headers and X-Forwarded-For lines. Header names are lowercase."""
    names = ("traceparent", "authorization", "user-agent")
    traceparent, authorization, agent = [sanitize_header(headers[name]) if name in headers else "" for name in names]
    forwarded_for = join_forwarded_for(forwarded_lines) if forwarded_lines else ""
    foreign_origin = is_foreign_origin(headers.get("origin"), headers.get("host", ""))
    is_local = not foreign_origin and is_local_request(transport, headers)
    return Caller(address, forwarded_for, traceparent, authorization, agent, is_local, foreign_origin)
