"""Open a WebSocket connection with its URL's credentials, and through the HTTP proxy that applies to it."""

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from http import HTTPStatus
from typing import Any

from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import InvalidProxy, InvalidStatus, InvalidURI
from websockets.uri import parse_uri

from flashblocks.actors.links.websocket.connections import LinkClientConnection
from flashblocks.actors.links.websocket.stream_check import ADVICE, NotAStream
from flashblocks.proxy_choice import UnusableProxy, internal_proxy_for, proxy_for
from flashblocks.wire.urls import split_credentials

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
    connection = await open_websocket(url, **options)
    try:
        yield connection
    finally:
        await connection.close()


async def open_websocket(url: str, token: Mapping[str, str] | None = None, **options: Any) -> LinkClientConnection:
    """Open an uncompressed connection. The URL's credentials are sent in place of the headers of a component's `token`.

    Raises:
        ValueError: If the URL is malformed. The message omits it.
        NotAStream: If the server answers as a plain HTTP server.
    """
    url, credentials = split_credentials(url)
    try:
        parse_uri(url)
    except InvalidURI, ValueError:
        raise ValueError(f"expected a WebSocket URL, not an HTTP or a malformed one; {ADVICE}") from None
    proxy = await internal_proxy_for(url) if token is not None else proxy_for(url)
    try:
        connection = await connect(
            url,
            additional_headers=credentials or token,
            proxy=proxy,
            compression=None,
            create_connection=LinkClientConnection,
            **options,
        )
    except (InvalidProxy, ImportError) as error:  # the text of the first has the proxy's password
        raise UnusableProxy(f"cannot use the proxy: {error.msg}") from None
    except InvalidStatus as error:
        if (status := error.response.status_code) < HTTPStatus.MULTIPLE_CHOICES:
            raise NotAStream(f"this is an HTTP endpoint (status {status}), not a flashblock stream", status) from None
        raise
    assert isinstance(connection, LinkClientConnection)
    return connection
