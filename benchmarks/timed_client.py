"""A blocking JSON-RPC client that adds up how long it waits for a node, without its own encoding and decoding."""

import http.client
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from urllib.parse import urlsplit

import orjson
from websockets.sync.client import ClientConnection, connect

from flashblocks.wire.jsonrpc import request_object

RESPONSE_S_MAX = 600.0
IDLE_S_MAX = 30.0  # a server closes an idle connection
POLL_S = 0.002

type Call = Sequence[Any]
"""A method and its parameters."""


class RequestFailed(Exception):
    """The node answered with an error, or not in time."""


class TimedClient:
    """Calls one node, which serves HTTP and WebSocket at `url`."""

    def __init__(self, url: str) -> None:
        self.waited_s = 0.0
        self._address = urlsplit(url).netloc
        self._http = http.client.HTTPConnection(self._address, timeout=RESPONSE_S_MAX)
        self._used_at = time.monotonic()

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the duration of the context."""
        started_at = time.perf_counter()
        yield
        self.waited_s += time.perf_counter() - started_at

    def call(self, *call: Any) -> Any:
        return _result(self._post(request_object(*call)))

    def batch(self, calls: Sequence[Call]) -> list[Any]:
        return [_result(each) for each in self._post(_numbered(calls))]

    def receipt(self, tx_hash: str) -> dict[str, Any]:
        """Poll for the receipt of a transaction, which must succeed."""
        deadline = time.monotonic() + RESPONSE_S_MAX
        while (receipt := self.call("eth_getTransactionReceipt", tx_hash)) is None and time.monotonic() < deadline:
            with self.waiting():
                time.sleep(POLL_S)
        if receipt is None or receipt["status"] != "0x1":
            raise RequestFailed(f"transaction {tx_hash} has {'failed' if receipt else 'no receipt'}")
        return receipt

    def open_websocket(self) -> ClientConnection:
        return connect(f"ws://{self._address}", compression=None, max_size=None, proxy=None, ping_interval=None)

    def call_each(self, websocket: ClientConnection, calls: Sequence[Call]) -> list[Any]:
        """Send each call as a message of its own, and then read the responses."""
        messages = [orjson.dumps(each) for each in _numbered(calls)]
        with self.waiting():
            for message in messages:
                websocket.send(message, text=True)
        return [_result(each) for each in self.receive(websocket, len(calls))]

    def receive(self, websocket: ClientConnection, count: int) -> list[Any]:
        """Return the next messages."""
        with self.waiting():
            messages = [websocket.recv(RESPONSE_S_MAX, decode=False) for _ in range(count)]
        return [orjson.loads(each) for each in messages]

    def _post(self, request: Any) -> Any:
        body = orjson.dumps(request)
        if time.monotonic() - self._used_at > IDLE_S_MAX:
            self._http.close()
        with self.waiting():
            self._http.request("POST", "/", body, {"Content-Type": "application/json"})
            response = self._http.getresponse().read()
        self._used_at = time.monotonic()
        return orjson.loads(response)


def _numbered(calls: Sequence[Call]) -> list[dict[str, Any]]:
    return [request_object(*call, identifier=number) for number, call in enumerate(calls)]


def _result(response: dict[str, Any]) -> Any:
    if "error" in response:
        raise RequestFailed(response["error"]["message"][:200])
    return response["result"]
