"""Observer of one rpc-node: records its `pending` block several times a second, and its invalidations."""

import asyncio
import contextlib
from typing import Any

import orjson
from websockets.exceptions import ConnectionClosed, InvalidHandshake

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import call_batch
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.actors.links.stream_reader import RETRY_S
from flashblocks.chaos.clients.subscribers import EventRecorder
from flashblocks.chaos.history import ConnectionChanged, PendingRead, PreconfirmationInvalidated

READ_PERIOD_S = 0.25
READ_S_MAX = 2.0
MESSAGE_SIZE_BYTES_MAX = 16 * 1024 * 1024


class RpcObserver:
    """Polls `latest` and then `pending` in one batch request, and subscribes to `flashblockInvalidations`."""

    def __init__(
        self, name: str, http: str, ws: str, record: EventRecorder, platform: Platform = REAL_PLATFORM
    ) -> None:
        self.name = name
        self._client = platform.rpc_client(http, timeout_s=READ_S_MAX)
        self._platform = platform
        self._clock = platform.schedule_time
        self._ws = ws
        self._record = record

    async def run(self) -> None:
        """Poll and listen until cancelled, retrying if the node does not respond."""
        listening = asyncio.create_task(self._listen())
        try:
            while True:
                with contextlib.suppress(RpcNoResponse, RpcRejected):
                    await self.read()
                await asyncio.sleep(READ_PERIOD_S)
        finally:
            listening.cancel()
            await asyncio.gather(listening, return_exceptions=True)
            await self.close()

    async def read(self) -> None:
        """Read `latest` and `pending` once and record them.

        Raises RpcNoResponse or RpcRejected if the request fails.
        """
        calls = [("eth_blockNumber", ()), ("eth_getBlockByNumber", ("pending", False))]
        latest, pending = await call_batch(self._client, calls)
        if latest is None or latest[1] is not None or pending is None or pending[1] is not None:
            return  # an explicit error or a missing response is not a wrong result
        block = pending[0]
        number = None if block is None else int(block["number"], 16)
        transactions = () if block is None else tuple(block["transactions"])
        head = int(latest[0], 16)
        head_hash = str(block.get("parentHash", "")) if number == head + 1 else ""
        self._record(PendingRead(self._clock(), self.name, head, number, transactions, head_hash))

    async def close(self) -> None:
        """Close the HTTP connection that `read` uses."""
        await self._client.close()

    async def _listen(self) -> None:
        while True:
            try:
                async with self._platform.websocket_client(self._ws, max_size=MESSAGE_SIZE_BYTES_MAX) as websocket:
                    request = {"jsonrpc": "2.0", "id": 1, "method": "eth_subscribe"}
                    await websocket.send(orjson.dumps({**request, "params": ["flashblockInvalidations"]}).decode())
                    self._record(ConnectionChanged(self._clock(), self.name, True))
                    async for message in websocket:
                        self._record_invalidation(orjson.loads(message))
            except OSError, ConnectionClosed, InvalidHandshake, TimeoutError:
                pass
            self._record(ConnectionChanged(self._clock(), self.name, False))
            await asyncio.sleep(RETRY_S)

    def _record_invalidation(self, message: dict[str, Any]) -> None:
        if message.get("method") != "eth_subscription":
            return
        invalidation = message["params"]["result"]
        number = int(invalidation["blockNumber"], 16)
        transactions = tuple(invalidation["transactions"])
        self._record(PreconfirmationInvalidated(self._clock(), self.name, number, transactions))
