"""Finds out whether Ray's connections are encrypted, without sending the token."""

import contextlib
import enum
import socket
import ssl
import time
from pathlib import Path

from flashblocks.wire.host_port import split_host_port

RESPONSE_S_MAX = 3.0
RECONNECT_S_MAX = 6.0  # a raylet that has lost its head tries again every 2 s
GREETING_S_MAX = 0.2
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HTTP2_FRAME_START = b"\x00"  # the high byte of a frame's length
TLS_HANDSHAKE_START = b"\x16"


class Mode(enum.Enum):
    """How the nodes of a Ray cluster connect. Nodes of different modes cannot reach each other."""

    PLAIN = "plain"
    TLS = "tls"


def probe_server(address: str) -> Mode | None:
    """Return the mode of the gRPC server at ``HOST:PORT``, or None if it does not respond."""
    with contextlib.suppress(OSError, ValueError):
        if _exchange(address, _client_hello()) == TLS_HANDSHAKE_START:
            return Mode.TLS
        if _exchange(address, HTTP2_PREFACE) == HTTP2_FRAME_START:
            return Mode.PLAIN
    return None


def has_plain_clients(port: int) -> bool:
    """Listen in place of a stopped GCS, and return whether a node without TLS is waiting for it."""
    deadline = time.monotonic() + RECONNECT_S_MAX
    with contextlib.suppress(OSError), socket.create_server(("", port)) as server:
        while (remaining_s := deadline - time.monotonic()) > 0:
            server.settimeout(remaining_s)
            with server.accept()[0] as connection, contextlib.suppress(OSError):
                connection.settimeout(GREETING_S_MAX)
                with connection.makefile("rb") as stream:  # gRPC sends a frame after the preface, and a probe does not
                    if stream.read(len(HTTP2_PREFACE) + 1) == HTTP2_PREFACE + HTTP2_FRAME_START:
                        return True
    return False


def verify_server(address: str, credentials: Path) -> None:
    """Connect to ``HOST:PORT`` as Ray would. Raise `ssl.SSLCertVerificationError` or another `OSError` on failure."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(credentials)
    context.load_cert_chain(credentials)
    context.set_alpn_protocols(["h2"])
    host, port = split_host_port(address)
    with socket.create_connection((host, port), RESPONSE_S_MAX) as connection:
        context.wrap_socket(connection, server_hostname=host).close()


def _exchange(address: str, greeting: bytes) -> bytes:
    """Return the first byte of the response, or b"" if the server closes the connection."""
    with (
        socket.create_connection(split_host_port(address), RESPONSE_S_MAX) as connection,
        contextlib.suppress(ConnectionError),
    ):
        connection.sendall(greeting)
        return connection.recv(1)
    return b""


def _client_hello() -> bytes:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # gRPC logs an error for a server name that it lacks
    outgoing = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
    return outgoing.read()
