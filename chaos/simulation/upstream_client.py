"""A stand-in for op-geth and op-reth: our fallback EL, which executes the blocks, with their engine port.

`tests/upstream/test_contract.py` compares it with the real op-geth. Its op-reth follows that program's source only.
"""

from __future__ import annotations

from typing import Any, Final, Literal

import msgspec

from flashblocks.actors.fallback_el.actor import FallbackEl, Settings
from flashblocks.actors.links.platform import Platform
from flashblocks.tracing.logs import Logger
from flashblocks.wire.engine import VALID, ForkchoiceState
from flashblocks.wire.hexadecimal import to_bytes, to_int
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

FORKCHOICE: Final = "engine_forkchoiceUpdatedV3"
ZERO_HASH: Final = bytes(32)


class UpstreamPrograms(msgspec.Struct, frozen=True, kw_only=True):
    """The choice and the flags of upstream's execution client and op-node."""

    client: Literal["op-geth", "op-reth"] = "op-geth"
    client_apis: tuple[str, ...] = ("eth", "debug", "miner")
    has_admin_api: bool = True
    reset_s: float = 0.05
    """How long an op-node's reset takes. A real one's grows with the chain, up to a sequencing window."""


def forkchoice(block_hash: bytes) -> ForkchoiceState:
    """Return the forkchoice state that names only a head."""
    return ForkchoiceState(block_hash, ZERO_HASH, ZERO_HASH)


class UpstreamClient(FallbackEl):
    """One process. Its RPC port stays ours, and stands in for the peer-to-peer network."""

    def __init__(self, programs: UpstreamPrograms, settings: Settings, log: Logger, platform: Platform) -> None:
        super().__init__(settings, log, platform)
        self._is_reth = programs.client == "op-reth"
        server = self.client.engine_server
        self._update_forkchoice = server.methods[FORKCHOICE]
        methods = {**server.methods, FORKCHOICE: self._forkchoice_updated, "debug_setHead": self._set_head}
        if self._is_reth:
            del methods["eth_getBalance"]
        namespaces = {"engine", "eth", *({"debug", "miner"} & set(programs.client_apis))}
        server.methods = {name: method for name, method in methods.items() if name.partition("_")[0] in namespaces}

    async def _move_head(self, block_hash: bytes, attributes: Any = None) -> Any:
        return await self._update_forkchoice(forkchoice(block_hash).to_json(), attributes)

    async def _forkchoice_updated(self, state: Any, attributes: Any = None) -> Any:
        """Build on an ancestor of the head if asked to, but never make it the head."""
        wanted = to_bytes(state["headBlockHash"])
        chain = self.client.live.chain
        head = chain.head
        if all(chain.canonical_hash(number) != wanted for number in range(head.number)):
            return await self._move_head(wanted, attributes)
        if attributes is None:
            return {"payloadStatus": {"status": VALID, "latestValidHash": state["headBlockHash"]}, "payloadId": None}
        response = await self._move_head(wanted, attributes)
        await self._move_head(head.hash)
        return response

    async def _set_head(self, number: str) -> None:
        if self._is_reth:
            return
        chain = self.client.live.chain
        block_hash = chain.canonical_hash(to_int(number))
        if block_hash is None or block_hash == chain.head.hash:
            raise RpcError(SERVER_ERROR, "not allowed to rewind to a future block")
        await self._move_head(block_hash)
