"""Open a plain WebSocket connection, through the environment's HTTP proxy only if that can reach the server."""

from ipaddress import ip_address
from typing import Any
from urllib.parse import urlsplit

from websockets.asyncio.client import connect

from flashblocks.actors.links.websocket.connections import LinkClientConnection

# The library's defaults notice a silent server after 50 s, and a proxy retains 32 s of the stream.
OPEN_TIMEOUT_S = 5.0
PING_INTERVAL_S = 2.0
PONG_TIMEOUT_S = 5.0
CLOSE_TIMEOUT_S = 1.0


def connect_websocket(url: str, **options: Any) -> connect:
    """Return an uncompressed connection that ends if the server falls silent. `options` are those of `connect`."""
    options = {
        "open_timeout": OPEN_TIMEOUT_S,
        "ping_interval": PING_INTERVAL_S,
        "ping_timeout": PONG_TIMEOUT_S,
        "close_timeout": CLOSE_TIMEOUT_S,
        **options,
    }
    if _is_on_own_network(url):
        options["proxy"] = None
    return connect(url, compression=None, create_connection=LinkClientConnection, **options)


def _is_on_own_network(url: str) -> bool:
    """Return whether the URL has a loopback or private address."""
    host = urlsplit(url).hostname or ""
    try:
        return ip_address(host).is_private
    except ValueError:
        return host == "localhost"
