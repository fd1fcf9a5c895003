"""Open a plain WebSocket connection, through the environment's HTTP proxy only if the server is public."""

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

from websockets.asyncio.client import ClientConnection, connect

from flashblocks.actors.links.websocket.connections import LinkClientConnection
from flashblocks.http_proxy import bypasses_proxy_async

# The library's defaults notice a silent server after 50 s, and a proxy retains 32 s of the stream.
OPEN_TIMEOUT_S = 5.0
PING_INTERVAL_S = 2.0
PONG_TIMEOUT_S = 5.0
CLOSE_TIMEOUT_S = 1.0

Dial = Callable[..., AbstractAsyncContextManager[ClientConnection]]


@asynccontextmanager
async def connect_websocket(url: str, **options: Any) -> AsyncIterator[ClientConnection]:
    """Yield an uncompressed connection that ends if the server falls silent. `options` are those of `connect`."""
    options = {
        "open_timeout": OPEN_TIMEOUT_S,
        "ping_interval": PING_INTERVAL_S,
        "ping_timeout": PONG_TIMEOUT_S,
        "close_timeout": CLOSE_TIMEOUT_S,
        **options,
    }
    if await bypasses_proxy_async(url):
        options["proxy"] = None
    async with connect(url, compression=None, create_connection=LinkClientConnection, **options) as connection:
        yield connection
