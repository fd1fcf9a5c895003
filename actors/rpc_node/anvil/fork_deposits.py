"""The fork state that injected deposits need. A deposit cannot wait in a pool, so its state is imported before it."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from flashblocks.actors.execution.fork.discovery import UNPREDICTABLE_STATE, StateDiscovery
from flashblocks.actors.execution.rpc.view import ChainView
from flashblocks.actors.fork.endpoints import ForkFetchError
from flashblocks.actors.fork.reader import ForkReader
from flashblocks.execution.errors import MissingState
from flashblocks.execution.pool.validation import FORK_STATE_UNAVAILABLE
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.arguments import PENDING
from flashblocks.execution.rpc.serialization import RpcBlock
from flashblocks.execution.state.world import WorldState
from flashblocks.fork.dry_run import BLOCK_TIME_S_DEFAULT, DryRunBlock
from flashblocks.fork.requests import StateKey
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

WINDOW_BLOCKS: Final = 4
"""The consecutive blocks for which state is imported: an op-node may have started the next block already."""
LEAD_S_MAX: Final = 30
RESTARTS_MAX: Final = 100
"""How often a long fetch goes on in a newer block, because the state of its own was pruned."""
POLL_INTERVAL_S: Final = 0.02


class ForkDeposits:
    """Prepares the import deposits that precede injected deposits, and recognizes a deposit that still missed state."""

    def __init__(self, reader: ForkReader, view: ChainView) -> None:
        self._discovery = StateDiscovery(reader)
        self._reader = reader
        self._view = view

    async def imports_for(self, deposits: Sequence[Transaction]) -> list[bytes]:
        """Return the deposits that import what these deposits need if they are injected now. Raises RpcError."""
        try:
            _, state = await self._view.state_of(PENDING)
            await self._reader.read(StateKey(tx.sender) for tx in deposits if state.stored_account(tx.sender) is None)
            for _ in range(RESTARTS_MAX):
                with suppress(MissingState):
                    return await self._imports_for(deposits)
            raise ForkFetchError("the endpoint is too slow")
        except ForkFetchError as error:
            raise RpcError(SERVER_ERROR, FORK_STATE_UNAVAILABLE + str(error)) from None

    async def imports_for_account(self, account: bytes) -> list[bytes]:
        """Return the deposit that imports an account without its slots, unless the chain has it. Raises RpcError."""
        _, state = await self._view.state_of(PENDING)
        if state.stored_account(account) is not None:
            return []
        try:
            await self._reader.read([StateKey(account)])
        except ForkFetchError as error:
            raise RpcError(SERVER_ERROR, FORK_STATE_UNAVAILABLE + str(error)) from None
        return self._discovery.deposits([StateKey(account)], WorldState())

    async def nonce(self, account: bytes) -> int:
        """Return the pending nonce of the sender of a deposit that `imports_for` has prepared."""
        _, state = await self._view.state_of(PENDING)
        return state.nonce(account)

    async def missed_state(self, deposit: Transaction, nonce_before: int) -> bool:
        """Return whether an included deposit failed for lack of fork state, and so had no effect at all.

        Such a deposit has nonce 0 in its receipt. Unlike other failed deposits, it does not raise the sender's nonce.
        """
        location = self._view.find_transaction(deposit.hash)
        if location is None:
            return False
        receipt = location[0].receipts[location[1]]
        if receipt.status or receipt.deposit_nonce or receipt.gas_used != deposit.gas_limit:
            return False
        return nonce_before > 0 or await self.nonce(deposit.sender) == 0

    async def _imports_for(self, deposits: Sequence[Transaction]) -> list[bytes]:
        block = await self._newest_block()
        keys = await self._discovery.fetch_in_blocks(block, deposits, [1])
        lead = 1
        while lead <= block.blocks_in(LEAD_S_MAX):
            block = await self._newest_block()
            window_keys = await self._discovery.fetch_in_blocks(block, deposits, range(lead, lead + WINDOW_BLOCKS))
            # Slots that depend on the block's number or time are of use only if the window has not begun.
            if window_keys.keys() == keys.keys() or await self._wait_until_next_is(block.header.number + lead):
                return self._discovery.deposits(window_keys, (await self._newest_block()).state)
            lead *= 2
        raise ForkFetchError(UNPREDICTABLE_STATE)

    async def _wait_until_next_is(self, number: int) -> bool:
        """Wait until block `number` is the next to be opened. Return False if it is open already."""
        try:
            async with asyncio.timeout(2 * LEAD_S_MAX):
                while (newest := (await self._pending()).number) < number - 1:  # noqa: ASYNC110
                    await asyncio.sleep(POLL_INTERVAL_S)
        except TimeoutError:
            raise RpcError(
                SERVER_ERROR, "the chain is not advancing; check the cluster with: flashblocks status"
            ) from None
        return newest < number

    async def _pending(self) -> RpcBlock:
        """Return the open block, or the head if none is open."""
        found = await self._view.find_state_block(PENDING)
        assert found is not None, "every chain has a head"
        return found

    async def _newest_block(self) -> DryRunBlock:
        view = self._view
        newest = await self._pending()
        header = newest.header
        state = await view.state_after(newest)
        parent = view.chain.block(header.parent_hash)
        is_regular = parent is not None and parent.number > view.chain.genesis_number
        block_time_s = header.timestamp - parent.header.timestamp if parent and is_regular else BLOCK_TIME_S_DEFAULT
        return DryRunBlock(view.spec, header, state, view.block_hashes(header), block_time_s)
