"""Add up the gas that a load's own transactions used, in blocks that may hold other senders' too."""

import asyncio
from collections.abc import Container, Sequence
from itertools import groupby
from typing import Final

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected

ATTEMPTS_MAX: Final = 8
RETRY_S: Final = 0.25


class GasMeter:
    """Reads two receipts per run of consecutive transactions, because a block's receipts would load the node."""

    def __init__(self, rpc: RpcClient) -> None:
        self._rpc = rpc
        self._gas_used = 0
        self._runs: asyncio.Queue[tuple[str, str]] = asyncio.Queue()  # the hashes of the first and last transaction

    def add_block(self, hashes: Sequence[str], own: Container[bytes]) -> None:
        """Count those of a sealed block's transactions that are in `own`."""
        for is_own, group in groupby(hashes, lambda text: bytes.fromhex(text[2:]) in own):
            if is_own:
                run = list(group)
                self._runs.put_nowait((run[0], run[-1]))

    async def run(self) -> None:
        """Read receipts until cancelled."""
        while True:
            first, last = await self._runs.get()
            try:
                start = await self._gas_range(first)
                end = start if last == first else await self._gas_range(last)
                if start is not None and end is not None:
                    self._gas_used += end.stop - start.start
            finally:
                self._runs.task_done()

    async def total(self, timeout_s: float) -> int:
        """Return the gas of the added blocks, without transactions whose receipts the node does not serve in time."""
        waiting = asyncio.ensure_future(self._runs.join())
        await asyncio.wait([waiting], timeout=timeout_s)
        waiting.cancel()
        return self._gas_used

    async def _gas_range(self, transaction: str) -> range | None:
        """Return the block's gas used before and after a transaction."""
        for _ in range(ATTEMPTS_MAX):
            try:
                receipt = await self._rpc.call("eth_getTransactionReceipt", transaction)
            except RpcNoResponse, RpcRejected:
                receipt = None
            if receipt is not None:
                after = int(receipt["cumulativeGasUsed"], 16)
                return range(after - int(receipt["gasUsed"], 16), after)
            await asyncio.sleep(RETRY_S)
        return None
