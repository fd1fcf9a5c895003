"""A client for tests of the rpc-node's subscriptions."""

import asyncio
from collections import defaultdict
from typing import Any

import orjson
import websockets

from flashblocks.actors.links.jsonrpc.client import RpcRejected


class WebSocketClient:
    """A JSON-RPC WebSocket client that collects notifications by subscription id."""

    def __init__(self, connection: websockets.ClientConnection) -> None:
        self._connection = connection
        self._responses: dict[int, asyncio.Future[Any]] = {}
        self.notifications: dict[str, list[Any]] = defaultdict(list)
        self._reader = asyncio.create_task(self._read())
        self._next = 0

    async def _read(self) -> None:
        async for message in self._connection:
            obj = orjson.loads(message)
            if "id" in obj:
                self._responses.pop(obj["id"]).set_result(obj)
            else:
                self.notifications[obj["params"]["subscription"]].append(obj["params"]["result"])

    async def call(self, method: str, *params: Any) -> Any:
        self._next += 1
        response = self._responses[self._next] = asyncio.get_running_loop().create_future()
        await self._connection.send(
            orjson.dumps({"jsonrpc": "2.0", "id": self._next, "method": method, "params": params}).decode()
        )
        obj = await response
        if "error" in obj:
            raise RpcRejected(obj["error"]["code"], obj["error"]["message"], obj["error"].get("data"))
        return obj["result"]

    async def close(self) -> None:
        await self._connection.close()
        await self._reader
