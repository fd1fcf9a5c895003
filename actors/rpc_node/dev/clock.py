"""The time methods of a development chain. They make no block: the next transaction or mined block takes the time."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.rpc_node.anvil.arguments import parse_quantity
from flashblocks.actors.rpc_node.dev.sealer import Sealer
from flashblocks.actors.rpc_node.driver import PendingDriver
from flashblocks.execution.rpc.serialization import RpcBlock
from flashblocks.rpc_node.requested_time import RequestedTime
from flashblocks.wire.jsonrpc import INVALID_PARAMS, SERVER_ERROR, RpcError
from flashblocks.wire.seal_request import TIMESTAMP_BITS

TIMESTAMP_MAX = 1 << (TIMESTAMP_BITS - 1)
"""The latest time that may be requested. The other half of the range is left for the chain to run on."""
MILLISECONDS_ABOVE = 10**12  # as in anvil's evm_setTime
OPEN_BLOCK_LEAD_S_MAX = 600
"""A time this far after the head's is later than the open block's, which a jump therefore need not wait to see."""


class RpcClock:
    """Holds the time that a client requests, and starts the block that has it."""

    def __init__(
        self,
        driver: PendingDriver,
        sealer: Sealer,
        replace_empty_block: Callable[[int, Sequence[bytes]], Awaitable[bool]],
    ) -> None:
        self._driver = driver
        self._sealer = sealer
        self._replace_empty_block = replace_empty_block
        self._lock = asyncio.Lock()

    def operator_methods(self) -> dict[str, Method]:
        """Return the RPC handlers by method name."""
        return {
            "evm_increaseTime": self.increase_time,
            "evm_setNextBlockTimestamp": self.set_next_block_timestamp,
            "evm_setTime": self.set_time,
        }

    async def increase_time(self, seconds: Any) -> int:
        """evm_increaseTime: move the clock forward, and return the sum of all increases."""
        self._hold(self._sealer.requested_time.increased(parse_quantity(seconds, "seconds")))
        return self._sealer.requested_time.total_s

    async def set_next_block_timestamp(self, timestamp: Any) -> None:
        """evm_setNextBlockTimestamp: give the block of the next transaction, or the next mined one, this time."""
        self._set(parse_quantity(timestamp, "timestamp"), is_fixed=True)

    async def set_time(self, timestamp: Any) -> int:
        """evm_setTime: set the clock, in seconds or milliseconds, and return the seconds by which it moves."""
        wanted = parse_quantity(timestamp, "timestamp")
        self._set(wanted // 1000 if wanted > MILLISECONDS_ABOVE else wanted, is_fixed=False)
        return self._sealer.requested_timestamp() - self._driver.chain.head.header.timestamp

    def _set(self, wanted: int, *, is_fixed: bool) -> None:
        head_time = self._driver.chain.head.header.timestamp
        if wanted < head_time:
            raise RpcError(INVALID_PARAMS, f"Timestamp error: {wanted} is lower than previous block's timestamp")
        if wanted == head_time and not self._sealer.has_subsecond_blocks:
            raise RpcError(
                INVALID_PARAMS, f"Timestamp error: {wanted} is the previous block's timestamp; use a later one"
            )
        self._hold(self._sealer.requested_time.at(wanted, is_fixed=is_fixed))

    def _hold(self, requested: RequestedTime) -> None:
        check_timestamp(requested.next_timestamp(self._driver.chain.head, self._driver.pending()))
        self._sealer.requested_time = requested

    async def apply(self) -> RpcBlock | None:
        """Start the block with the requested time and return it, or return None if no time is requested."""
        async with self._lock:  # a concurrent send must not overtake the jump
            timestamp, is_exact = self._take()
            if is_exact:
                await self._ensure_not_passed(timestamp)
            return await self._sealer.advance_to(timestamp) if timestamp else None

    async def mine_at_requested_time(self) -> bool:
        """Seal one block with the requested time. Return False if no time is requested."""
        async with self._lock:
            timestamp, is_exact = self._take()
            if is_exact:
                await self._ensure_not_passed(timestamp)
            if timestamp:
                await self._sealer.seal_at(timestamp)
            return bool(timestamp)

    async def take_for_deposits(self, deposits: Sequence[bytes]) -> int:
        """Return the requested time, or 0, for raw deposits that are about to be forced into the next block."""
        async with self._lock:
            timestamp, is_exact = self._take()
            if is_exact:
                await self._ensure_not_passed(timestamp, deposits)
            return timestamp

    async def replace_open_block(self, timestamp: int) -> None:
        """Give the open block another timestamp, unless a client has a preconfirmation from it."""
        await self._replace_empty_block(timestamp, ())

    async def next_block(self, timestamp: int = 0) -> RpcBlock:
        """Return the open block once there is one, or the head if blocks are never open. A new one gets `timestamp`."""
        sealer = self._sealer
        sealer.open_block(timestamp)
        await sealer.wait_until(lambda: sealer.has_subsecond_blocks or self._driver.pending() is not None)
        return sealer.newest_block()

    def _take(self) -> tuple[int, bool]:
        """Use up the requested time. Return it, or 0, and whether it is exact rather than a minimum."""
        requested, timestamp = self._sealer.requested_time, self._sealer.requested_timestamp()
        self._sealer.requested_time = requested.applied()
        return timestamp, bool(requested.timestamp)

    async def _ensure_not_passed(self, timestamp: int, deposits: Sequence[bytes] = ()) -> None:
        """Have the open block be no later than this time, or raise RpcError.

        Deposits cannot join an open block. It must therefore be earlier, or start again with them.
        """
        chain = self._driver.chain
        if timestamp > chain.head.header.timestamp + OPEN_BLOCK_LEAD_S_MAX:
            return
        latest = timestamp - 1 if deposits and not self._sealer.has_subsecond_blocks else timestamp
        block = await self.next_block(0 if deposits else timestamp)
        is_replaceable = block.header.timestamp > latest and timestamp > chain.head.header.timestamp
        if is_replaceable and await self._replace_empty_block(timestamp, deposits):
            latest = timestamp
        if (reached := (await self.next_block()).header.timestamp) > latest:
            raise RpcError(
                SERVER_ERROR,
                f"the chain is at timestamp {reached}, too late for a block at {timestamp}; request a later time",
            )


def check_timestamp(timestamp: int) -> None:
    """Raise RpcError if a block cannot have this timestamp."""
    if timestamp > TIMESTAMP_MAX:
        raise RpcError(INVALID_PARAMS, f"Timestamp error: {timestamp} is above {TIMESTAMP_MAX}; the unit is seconds")
