"""Tells a JSON-RPC server's WebSocket from a quiet flashblock stream. Both accept the connection and answer pings.

If a server does not speak our frames and sends nothing at first, it gets one JSON-RPC request. Only a response counts
against it: our streams discard what a subscriber sends, as do those of op-rbuilder, rollup-boost, websocket-proxy and
op-conductor.
"""

import asyncio
from contextlib import suppress

import orjson
from websockets.asyncio.client import ClientConnection
from websockets.exceptions import InvalidHandshake
from websockets.protocol import State

QUIET_S = 1.0
REQUEST = b'{"jsonrpc":"2.0","id":1,"method":"eth_chainId","params":[]}'
RESPONSE_BYTES_MAX = 4096
ADVICE = "use the stream's URL, such as ws://127.0.0.1:8550/ws"


class NotAStream(InvalidHandshake):
    """The server is not a flashblock stream. `status` is that of its response to the handshake."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(f"{message}; {ADVICE}")
        self.status = status


class StreamCheck:
    """Checks one connection. Give it every message, and close it with the connection."""

    def __init__(self, connection: ClientConnection) -> None:
        self._connection = connection
        self._timer: asyncio.TimerHandle | None = None
        self._has_asked = False
        if connection.subprotocol is None:
            self._timer = connection.loop.call_later(QUIET_S, self._ask)

    def on_message(self, message: str | bytes) -> None:
        """Raise NotAStream if the connection's first message is a JSON-RPC response."""
        if self._timer is None:
            return
        self.close()
        if self._has_asked and len(message) <= RESPONSE_BYTES_MAX:
            with suppress(orjson.JSONDecodeError):
                if isinstance(response := orjson.loads(message), dict) and "jsonrpc" in response:
                    raise NotAStream("this is a JSON-RPC endpoint, not a flashblock stream", 101)

    def close(self) -> None:
        """Send no request from now on."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _ask(self) -> None:
        if self._connection.state is State.OPEN:
            self._has_asked = True
            self._connection.protocol.send_text(REQUEST)
            self._connection.send_data()
