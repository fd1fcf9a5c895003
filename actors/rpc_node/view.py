"""Per-client view of the chain and its open block. Waits for a seal when `rpc_node.block_resolution` requires it.

A client is identified by IP address, because its programs run one after another (`cast send`, then `forge script`),
each with its own connections. Behind a trusted proxy, the address is the forwarded one. Callers of the public endpoint
are not tracked, so none of their reads waits.
"""

import asyncio
from collections.abc import Callable, Container

from flashblocks.actors.execution.rpc.historical_states import HistoricalStateReader
from flashblocks.actors.execution.rpc.view import ChainView
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.rpc_node.driver import PendingDriver
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.arguments import BlockId
from flashblocks.execution.rpc.serialization import RpcBlock
from flashblocks.execution.state.world import WorldState
from flashblocks.rpc_node.block_resolution import (
    BlockPrefix,
    ReceiptWatermarks,
    Resolution,
    UseSealedBlock,
    WaitForSeal,
    resolve_block,
    resolve_state,
)
from flashblocks.rpc_node.chain_updates import ChainRewound, ChainUpdate, HeadChanged
from flashblocks.rpc_node.next_block import header_after, next_header
from flashblocks.wire.jsonrpc import REQUEST_TIMED_OUT, RpcError

SEAL_WAIT_S = 8.0
"""How long a read waits for a seal. A block takes 2 s, more with a failover; client libraries time out after 10 s."""
SEAL_WAIT_BLOCKS = 4  # the wait in block times, for chains with longer blocks
SEAL_WAIT_S_MAX = 60.0  # a cap, since the first block after an old genesis appears to take years

Resolver = Callable[[BlockId, int, BlockPrefix | None, BlockPrefix | None], Resolution]


class PreconfView(ChainView):
    """Read access to the rpc-node's chain, including the preconfirmed open block."""

    def __init__(
        self,
        driver: PendingDriver,
        past: HistoricalStateReader | None,
        seen: Callable[[WorldState], WorldState],
        trusted_proxies: Container[str],
        block_time_s: int,
    ) -> None:
        super().__init__(driver.chain, past, seen)
        self._driver = driver
        self._block_time_s = block_time_s
        self._trusted_proxies = trusted_proxies
        self._watermarks = ReceiptWatermarks()
        self._head_changed: asyncio.Future[None] | None = None
        driver.listeners.append(self._on_update)

    async def find_block(self, name: BlockId) -> RpcBlock | None:
        """Return the block for a tag, number or hash, waiting for its seal if the caller has a receipt from it."""
        return await self._resolve(name, resolve_block)

    async def find_state_block(self, name: BlockId) -> RpcBlock | None:
        """Return the block whose state a tag, number or hash refers to for this caller."""
        return await self._resolve(name, resolve_state)

    def _next_header(self, newest: RpcBlock) -> Header:
        return next_header(self.spec, newest, self._block_time_s)

    def later_header(self, header: Header) -> Header | None:
        """Return the header after the open block's if the caller has a receipt from that block.

        Many libraries read the latest block between an estimate and its send, and so wait for the seal.
        """
        pending = self._driver.pending()
        if pending is None or header.number != pending.number or self._watermark() is None:
            return None
        return header_after(self.spec, pending, self._block_time_s)

    def find_transaction(self, tx_hash: bytes) -> tuple[RpcBlock, int] | None:
        """Return the block and position of a transaction, or None. The open block goes first, to survive a seal."""
        pending = self._driver.pending()
        position = None if pending is None else pending.find(tx_hash)
        if pending is not None and position is not None:
            return pending, position
        return self.chain.find_transaction(tx_hash)

    def is_included(self, transaction: Transaction) -> bool:
        """Return whether the open block or a sealed one has the transaction; in that order, to survive a concurrent
        seal.
        """
        pending = self._driver.pending()
        return (pending is not None and pending.find(transaction.hash) is not None) or super().is_included(transaction)

    def find_transaction_for_caller(self, tx_hash: bytes) -> tuple[RpcBlock, int] | None:
        """Look up a transaction like `find_transaction`, and advance the caller's receipt watermark to it.

        Use this when the result goes to the caller: none of its later reads is then older than the transaction.
        """
        location = self.find_transaction(tx_hash)
        # While the EVM thread seals a block, its transactions are found slightly before it is the head.
        if location is not None and location[0].number > self.chain.head.number and not CALLER.get().is_public:
            self._watermarks.advance(self._client_address(), BlockPrefix(location[0].number, location[1] + 1))
        return location

    async def _resolve(self, name: BlockId, resolver: Resolver) -> RpcBlock | None:
        if name.hash is not None or name.tag in ("earliest", "safe", "finalized"):
            return await super().find_block(name)
        started_at = None
        while True:
            head = self.chain.head
            pending = self._driver.pending_on(head)
            prefix = None if pending is None else BlockPrefix(pending.number, len(pending.transactions))
            found = resolver(name, head.number, prefix, self._watermark())
            if isinstance(found, UseSealedBlock):  # `match` is several times slower
                return head if found.number == head.number else self.by_number(found.number)
            if not isinstance(found, WaitForSeal):
                return None if found is None else pending
            now = asyncio.get_running_loop().time()
            started_at = now if started_at is None else started_at
            block_s = 0 if pending is None else pending.header.timestamp - head.header.timestamp
            seconds = min(max(SEAL_WAIT_S, SEAL_WAIT_BLOCKS * block_s), SEAL_WAIT_S_MAX)
            await self._wait_for_seal(found.number, started_at + seconds - now)

    async def _wait_for_seal(self, number: int, seconds: float) -> None:
        """Wait up to `seconds` for a head change or a rewind. Raise RpcError if no time is left."""
        if self._head_changed is None:
            self._head_changed = asyncio.get_running_loop().create_future()
        await asyncio.wait((self._head_changed,), timeout=max(0.0, seconds))
        if seconds <= 0:
            text = (
                f"block {number}, from which you have a receipt, is not sealed yet: no leader is building it; try again"
            )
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

    def _watermark(self) -> BlockPrefix | None:
        return None if CALLER.get().is_public else self._watermarks.get(self._client_address())

    def _client_address(self) -> str:
        return CALLER.get().client_ip(self._trusted_proxies)
