"""The mining methods of a chain that is not a development chain, which can only wait for its blocks."""

import asyncio
from typing import Any

from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.rpc_node.anvil.arguments import parse_quantity
from flashblocks.actors.rpc_node.driver import PendingDriver
from flashblocks.execution.rpc.serialization import block_time_ms
from flashblocks.rpc_node.chain_updates import ChainUpdate, HeadChanged
from flashblocks.rpc_node.unsupported_methods import NEEDS_DEV_CHAIN, UNSUPPORTED_METHODS
from flashblocks.wire.base_time import BLOCKS_IN_TWO_SECONDS
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

MINED_BLOCKS_MAX = 30
"""The most 2 s blocks that one call waits for. That is a minute, after which clients have timed out."""
BLOCK_S_MAX = 30.0


class RpcBlockWaits:
    """The mining methods of a chain that produces blocks on a schedule: they wait for blocks."""

    def __init__(self, driver: PendingDriver) -> None:
        self._driver = driver
        self._head_changed = asyncio.Event()
        driver.listeners.append(self._on_update)

    def methods(self) -> dict[str, Method]:
        """Return the RPC handlers by method name."""
        return {
            "anvil_mine": self.mine,
            "evm_mine": self.evm_mine,
            "anvil_getAutomine": self.get_automine,
            "evm_setAutomine": self.set_automine,
        }

    async def mine(self, blocks: Any = 1, interval: Any = None) -> None:
        """Wait until `blocks` more blocks are sealed."""
        count = 1 if blocks is None else parse_quantity(blocks, "blocks")
        # Hardhat always names an interval of 1, also for a single block.
        if interval is not None and parse_quantity(interval, "interval") > (1 if count <= 1 else 0):
            raise RpcError(SERVER_ERROR, f"an interval {NEEDS_DEV_CHAIN}")
        head = self._driver.chain.head
        limit = MINED_BLOCKS_MAX * (BLOCKS_IN_TWO_SECONDS if block_time_ms(head) is not None else 1)
        if count > limit:
            raise RpcError(SERVER_ERROR, f"mining more than {limit} blocks at a time {NEEDS_DEV_CHAIN}")
        wanted = head.number + count
        try:
            while self._driver.chain.head.number < wanted:
                self._head_changed.clear()
                async with asyncio.timeout(BLOCK_S_MAX):
                    await self._head_changed.wait()
        except TimeoutError:
            raise RpcError(
                SERVER_ERROR, "timed out waiting for a block; check the cluster with: flashblocks status"
            ) from None

    async def evm_mine(self, options: Any = None) -> str:
        """Wait for one block, or for `options["blocks"]` blocks. A timestamp option is rejected."""
        fields = options if isinstance(options, dict) else {"timestamp": options}
        if fields.get("timestamp") is not None and parse_quantity(fields["timestamp"], "timestamp"):
            raise RpcError(SERVER_ERROR, f"a timestamp {NEEDS_DEV_CHAIN}")
        await self.mine(fields.get("blocks"))
        return "0x0"

    async def get_automine(self) -> bool:
        """Return False: `eth_sendTransaction` returns before its transaction is executed."""
        return False

    async def set_automine(self, on: Any) -> bool:
        """Accept True, because every chain includes transactions without a call to mine. Reject anything else."""
        if on is not True:
            raise RpcError(SERVER_ERROR, UNSUPPORTED_METHODS["evm_setIntervalMining"])
        return True

    def _on_update(self, update: ChainUpdate) -> None:
        if isinstance(update, HeadChanged):
            self._head_changed.set()
