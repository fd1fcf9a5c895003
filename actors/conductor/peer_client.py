"""Calls between conductors that change something, or that make an execution client work."""

from __future__ import annotations

import time
from functools import wraps
from typing import Any

from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.actors.links.jsonrpc.operator_methods import FOR_OPERATORS
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.links.platform import Platform
from flashblocks.wire.jwt import has_valid_token
from flashblocks.wire.keys import Secret


class PeerClient:
    """Authenticates with `peer_secret`, which comes from the Raft password, because each host may have its own JWT.

    A conductor of 0.3.0 accepts only its JWT secret, so a refused call is repeated with this host's.
    """

    def __init__(self, url: str, peer_secret: Secret, jwt_secret: Secret | None, platform: Platform) -> None:
        self.url = url
        self._as_peer: RpcClient = platform.rpc_client(url, jwt_secret=peer_secret)
        self._as_operator: RpcClient = platform.rpc_client(url, jwt_secret=jwt_secret)

    async def call(self, method: str, *params: Any, timeout_s: float) -> Any:
        """Call a method and return its result. Raises RpcRejected or RpcNoResponse."""
        try:
            return await self._as_peer.call(method, *params, timeout_s=timeout_s)
        except RpcRejected as error:
            if FOR_OPERATORS not in error.message:
                raise
        return await self._as_operator.call(method, *params, timeout_s=timeout_s)

    async def close(self) -> None:
        """Close the connections."""
        await self._as_peer.close()
        await self._as_operator.close()


def admit_peers(peer_secret: Secret, unguarded: Method, guarded: Method) -> Method:
    """Return a method that calls `unguarded` for another conductor, and `guarded` for any other caller."""

    @wraps(unguarded)
    async def call(*params: Any) -> Any:
        is_peer = has_valid_token(peer_secret, CALLER.get().authorization, time.time())
        return await (unguarded if is_peer else guarded)(*params)

    return call
