"""Who asks a JSON-RPC port, as far as its request says so."""

from __future__ import annotations

import asyncio
from collections.abc import Container, Mapping
from contextvars import ContextVar
from typing import NamedTuple

from flashblocks.actors.links.http.admission import is_foreign_origin, is_local_request
from flashblocks.actors.links.jsonrpc.parsing import sanitize_header
from flashblocks.wire.forwarded_for import client_address


class Caller(NamedTuple):
    """Who is asking: the socket's address, and the X-Forwarded-For header as it came (only a trusted hop's counts).

    `traceparent` is the W3C header as it came, `authorization` the header that may carry a JWT; `here` is a program of
    this machine that asks for itself, `strange_page` a browser that asks for somebody else's page.
    """

    address: str = ""
    forwarded_for: str = ""
    traceparent: str = ""
    authorization: str = ""
    user_agent: str = ""
    is_local: bool = False
    is_foreign_origin: bool = False

    def client_ip(self, trusted: Container[str]) -> str:
        """The address that a limit counts: the last one that is no trusted hop's."""
        return client_address(self.address, self.forwarded_for, trusted)


UNKNOWN_CALLER = Caller(is_local=True)  # nobody asked over a socket
CALLER: ContextVar[Caller] = ContextVar("caller", default=UNKNOWN_CALLER)
"""The caller of the method that runs, for limits per address; set for every HTTP request and WebSocket."""


def caller_from_request(address: str, transport: asyncio.BaseTransport | None, headers: Mapping[str, str]) -> Caller:
    """Of a request with these headers, whose names are found in small letters."""
    names = ("x-forwarded-for", "traceparent", "authorization", "user-agent")
    forwarded_for, traceparent, authorization, agent = [
        sanitize_header(headers[name]) if name in headers else "" for name in names
    ]
    foreign_origin = is_foreign_origin(headers.get("origin"))
    is_local = not foreign_origin and is_local_request(transport, headers)
    return Caller(address, forwarded_for, traceparent, authorization, agent, is_local, foreign_origin)
