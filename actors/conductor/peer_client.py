"""The clients with which a conductor calls its peers."""

import asyncio
import time
from functools import wraps
from typing import Any

from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcOtherChain, RpcRejected
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.links.platform import Platform
from flashblocks.wire.jwt import has_valid_token
from flashblocks.wire.keys import Secret


class PeerConnection:
    """A client that can leave a wrong server while other tasks use it. Regular calls would keep a connection open."""

    def __init__(self, client: RpcClient) -> None:
        self.url = client.url
        self._client = client
        self._calls_in_flight = 0
        self._closing = asyncio.Lock()

    async def call(self, method: str, *params: Any, timeout_s: float | None = None) -> Any:
        """Call a method and return its result. Raises RpcRejected or RpcNoResponse."""
        try:
            return await self._call(method, params, timeout_s)
        except RpcRejected, RpcOtherChain:  # a stale name may have led to another program, or to another chain
            await self.close_if_idle()
            raise

    async def _call(self, method: str, params: tuple[Any, ...], timeout_s: float | None) -> Any:
        async with self._closing:
            self._calls_in_flight += 1
        try:
            return await self._client.call(method, *params, timeout_s=timeout_s)
        finally:
            self._calls_in_flight -= 1

    async def close_if_idle(self) -> None:
        """Make the next call resolve the host name again. aiohttp would cancel a task that is connecting."""
        async with self._closing:
            if not self._calls_in_flight:
                await self._client.close()

    async def close(self) -> None:
        """Close the connections."""
        await self._client.close()


class PeerClient:
    """For the calls that change something, or that make an execution client work.

    It authenticates with `peer_secret`, which comes from the Raft password, because each host may have its own JWT.
    """

    def __init__(self, url: str, peer_secret: Secret, platform: Platform) -> None:
        self.url = url
        self._connection = PeerConnection(platform.rpc_client(url, jwt_secret=peer_secret))
        self._other_conductor: str | None = None

    async def on_identity(self, node: str, responder: str) -> None:
        """Make no calls while a conductor other than `node` responds at the URL, and keep no connection to it."""
        self._other_conductor = None if responder == node else responder
        if self._other_conductor is not None:
            await self._connection.close_if_idle()

    async def call(self, method: str, *params: Any, timeout_s: float) -> Any:
        """Call a method and return its result. Raises RpcRejected or RpcNoResponse."""
        if self._other_conductor is not None:
            raise RpcNoResponse(f"{self._other_conductor} answers at its URL in --peer-urls")
        return await self._connection.call(method, *params, timeout_s=timeout_s)

    async def close(self) -> None:
        """Close the connections."""
        await self._connection.close()


def admit_peers(peer_secret: Secret, unguarded: Method, guarded: Method) -> Method:
    """Return a method that calls `unguarded` for another conductor, and `guarded` for any other caller."""

    @wraps(unguarded)
    async def call(*params: Any) -> Any:
        is_peer = has_valid_token(peer_secret, CALLER.get().authorization, time.time())
        return await (unguarded if is_peer else guarded)(*params)

    return call
