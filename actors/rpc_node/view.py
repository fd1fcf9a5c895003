"""The chain and its open block as one client sees them: `flashblocks.rpc_node.names` decides, this waits for it.

A client is an address: its programs follow one another (`cast send`, then `forge script`), each with connections of its
own. Behind a gateway it is the address that the gateway names.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container

from flashblocks.actors.execution.historical_states import HistoricalStateReader
from flashblocks.actors.execution.view import ChainView
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.rpc_node.follower import PreconfFollower
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.arguments import BlockId
from flashblocks.execution.rpc.serialization import RpcBlock
from flashblocks.execution.state.world import WorldState
from flashblocks.rpc_node.block_resolution import (
    BlockPrefix,
    ReceiptWatermarks,
    Resolution,
    UseOpenBlock,
    UseSealedBlock,
    WaitForSeal,
    resolve_block,
    resolve_state,
)
from flashblocks.rpc_node.chain_updates import ChainRewound, ChainUpdate, HeadChanged
from flashblocks.rpc_node.pending_snapshot import PendingSnapshot
from flashblocks.wire.jsonrpc import REQUEST_TIMED_OUT, RpcError

SEAL_WAIT_S = 8.0
"""A block takes two seconds, and some more where its leader dies; libraries give up after ten."""
SEAL_WAIT_BLOCKS = 4  # where blocks take longer
SEAL_WAIT_S_MAX = 60.0  # the first block after an old genesis seems to take years

Resolver = Callable[[BlockId, int, BlockPrefix | None, BlockPrefix | None], Resolution]


class PreconfView(ChainView):
    """Reads of the rpc-node's chain."""

    def __init__(
        self,
        follower: PreconfFollower,
        past: HistoricalStateReader | None,
        seen: Callable[[WorldState], WorldState],
        trusted_proxies: Container[str],
    ) -> None:
        super().__init__(follower.chain, past, seen)
        self._follower, self._trusted_proxies = follower, trusted_proxies
        self._watermarks = ReceiptWatermarks()
        self._head_changed: asyncio.Future[None] | None = None
        follower.listeners.append(self._on_update)

    async def find_block(self, name: BlockId) -> RpcBlock | None:
        """The block of this name, when it is sealed if that is what the caller's receipts ask for."""
        return await self._resolve(name, resolve_block)

    async def find_state_block(self, name: BlockId) -> RpcBlock | None:
        """The block whose state is the one of this name."""
        return await self._resolve(name, resolve_state)

    def find_transaction(self, tx_hash: bytes) -> tuple[RpcBlock, int] | None:
        """Where a transaction is: the sealed block first, then the open one."""
        sealed = self.chain.find_transaction(tx_hash)
        if sealed is not None:
            return sealed
        pending = self._follower.pending()
        position = None if pending is None else pending.find(tx_hash)
        if pending is not None and position is not None:
            return pending, position
        # The thread that seals may have done so between the two looks; what was shown must not seem gone.
        return self.chain.find_transaction(tx_hash)

    def is_included(self, transaction: Transaction) -> bool:
        """Whether the open block or a sealed one holds it. In this order: what is sealed meanwhile is not missed."""
        pending = self._follower.pending()
        return (pending is not None and pending.find(transaction.hash) is not None) or super().is_included(transaction)

    def find_transaction_for_caller(self, tx_hash: bytes) -> tuple[RpcBlock, int] | None:
        """The same, for an answer to the caller: nothing that it asks next is older."""
        location = self.find_transaction(tx_hash)
        if location is not None and isinstance(location[0], PendingSnapshot):
            self._watermarks.advance(self._client_address(), BlockPrefix(location[0].number, location[1] + 1))
        return location

    async def _resolve(self, name: BlockId, resolver: Resolver) -> RpcBlock | None:
        if name.hash is not None or name.tag in ("earliest", "safe", "finalized"):
            return await super().find_block(name)
        client, loop = self._client_address(), asyncio.get_running_loop()
        started_at = loop.time()
        while True:
            head = self.chain.head
            pending = self._follower.pending_on(head)
            prefix = None if pending is None else BlockPrefix(pending.number, len(pending.transactions))
            match resolver(name, head.number, prefix, self._watermarks.get(client)):
                case UseSealedBlock(number):
                    return head if number == head.number else self.chain.by_number(number)
                case UseOpenBlock():
                    return pending
                case WaitForSeal(number):
                    block_s = 0 if pending is None else pending.header.timestamp - head.header.timestamp
                    seconds = min(max(SEAL_WAIT_S, SEAL_WAIT_BLOCKS * block_s), SEAL_WAIT_S_MAX)
                    await self._wait_for_head_change(started_at + seconds - loop.time(), number)
                case None:
                    return None

    async def _wait_for_head_change(self, seconds: float, number: int) -> None:
        """Until the chain is another one; raises RpcError after so long."""
        if self._head_changed is None:
            self._head_changed = asyncio.get_running_loop().create_future()
        await asyncio.wait((self._head_changed,), timeout=max(0.0, seconds))
        if seconds <= 0:
            text = f"block {number}, of which you have a receipt, is not sealed yet: no leader goes on with it"
            raise RpcError(REQUEST_TIMED_OUT, text)

    def _on_update(self, update: ChainUpdate) -> None:
        if not isinstance(update, HeadChanged | ChainRewound):
            return
        if isinstance(update, ChainRewound) or update.removed:
            self._watermarks.clear()
        self._watermarks.on_sealed(self.chain.head.number)
        if self._head_changed is not None:
            self._head_changed.set_result(None)
            self._head_changed = None

    def _client_address(self) -> str:
        return CALLER.get().client_ip(self._trusted_proxies)
