"""Tells a client that has half-closed its connection, and awaits the response (RFC 9112 §9.6), from one that has left.

Both send the same FIN. Only data shows the difference, because a closed socket answers it with a reset. The first bytes
of a status line are always the same, so they can be sent before the response is known.
"""

import asyncio
import socket
from collections.abc import Iterable
from typing import Any

STATUS_LINE_PREFIX = b"HTTP/1."


def is_client_gone(transport: asyncio.Transport | None) -> bool:
    """Return whether the client of the running request has disconnected. Call it before writing any response.

    The transport's protocol must have the attributes `at_eof` and `transport`.
    """
    if transport is None or transport.is_closing():
        return True
    protocol: Any = transport.get_protocol()
    if not protocol.at_eof:
        return False
    if protocol.transport is transport:
        transport.write(STATUS_LINE_PREFIX)
        protocol.transport = _PrefixedTransport(transport)
    if transport.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        transport.abort()
    return transport.is_closing()


class _PrefixedTransport:
    """Replaces a transport until the next write, from which it removes the prefix that was already sent."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def write(self, data: bytes) -> None:
        protocol: Any = self._transport.get_protocol()
        protocol.transport = self._transport
        self._transport.write(data.removeprefix(STATUS_LINE_PREFIX))

    def writelines(self, chunks: Iterable[bytes]) -> None:
        self.write(b"".join(chunks))
