"""Open a plain WebSocket connection, through the environment's HTTP proxy only if that can reach the server."""

from ipaddress import ip_address
from typing import Any
from urllib.parse import urlsplit

from websockets.asyncio.client import connect

from flashblocks.actors.links.websocket.connections import LinkClientConnection


def connect_websocket(url: str, **options: Any) -> connect:
    """Return an uncompressed connection to `url`; `options` are those of `websockets.connect`."""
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
