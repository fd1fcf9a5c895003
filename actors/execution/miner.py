"""The `miner_` methods of an execution client, with which an operator or op-batcher limits what goes into blocks."""

from dataclasses import replace
from typing import Any

import msgspec

from flashblocks.actors.component.switches import Switches, SwitchStore
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.builder.budget import BlockLimits
from flashblocks.execution.pool.pool import TransactionPool
from flashblocks.wire.hexadecimal import to_int
from flashblocks.wire.jsonrpc import INVALID_PARAMS, SERVER_ERROR, RpcError

SWITCH_VALUE_MAX = (1 << 63) - 1
"""The largest number that is stored. A size or gas limit this high limits nothing, so higher ones are capped."""


class MinerSwitches(Switches, frozen=True):
    """The settings made with `miner_` methods. 0 means no limit."""

    max_tx_da_bytes: int = 0
    max_block_da_bytes: int = 0
    gas_limit: int = 0
    min_tip_wei: int = 0


class Miner:
    """Holds the `miner_` settings across restarts, and applies them to the pool and to each flashblock's limits."""

    def __init__(self, switches: SwitchStore[MinerSwitches], pool: TransactionPool) -> None:
        self.switches = switches
        self._pool = pool
        self._configured_tip_wei = pool.limits.tip_wei_min
        self._set_pool_tip(switches.current.min_tip_wei)

    def methods(self) -> dict[str, Method]:
        """Return the handlers by RPC method name."""
        return {
            "miner_setMaxDASize": self.set_max_da_size,
            "miner_setGasLimit": self.set_gas_limit,
            "miner_setGasPrice": self.set_gas_price,
            "miner_setExtra": self.set_extra,
        }

    def restrict(self, limits: BlockLimits) -> BlockLimits:
        """Return a block's limits with the current settings applied."""
        current = self.switches.current
        limits = limits.with_da_size(current.max_tx_da_bytes, current.max_block_da_bytes)
        return replace(limits.with_gas_limit(current.gas_limit or None), tip_wei_min=current.min_tip_wei)

    async def set_max_da_size(self, transaction: Any, block: Any) -> bool:
        """miner_setMaxDASize: limit the estimated DA size per transaction and per block, in bytes. 0 is no limit."""
        await self.switches.update(
            max_tx_da_bytes=_limit(transaction, "maxTxSize"), max_block_da_bytes=_limit(block, "maxBlockSize")
        )
        return True

    async def set_gas_limit(self, gas: Any) -> bool:
        """miner_setGasLimit: fill blocks only up to this much gas. The header keeps the attributes' gas limit."""
        await self.switches.update(gas_limit=_limit(gas, "gas limit"))
        return True

    async def set_gas_price(self, price: Any) -> bool:
        """miner_setGasPrice: set the minimum tip in wei per gas, as in op-geth. 0 is no minimum.

        The pool rejects new transactions with a lower tip cap. Pooled ones wait while their effective tip is lower.
        """
        tip_wei = to_int(price, "gas price")
        if tip_wei > SWITCH_VALUE_MAX:
            raise RpcError(INVALID_PARAMS, f"gas price: at most {SWITCH_VALUE_MAX} wei")
        self._set_pool_tip(tip_wei)
        await self.switches.update(min_tip_wei=tip_wei)
        return True

    async def set_extra(self, extra: Any) -> bool:
        """miner_setExtra: accept only an empty value, because the protocol defines an OP Stack block's extraData."""
        if extra not in ("", "0x"):
            raise RpcError(
                SERVER_ERROR,
                "miner_setExtra is not supported: the extraData of an OP Stack block holds its EIP-1559 parameters",
            )
        return True

    def _set_pool_tip(self, tip_wei: int) -> None:
        pool = self._pool
        pool.limits = msgspec.structs.replace(pool.limits, tip_wei_min=max(tip_wei, self._configured_tip_wei))


def _limit(value: Any, name: str) -> int:
    return min(to_int(value, name), SWITCH_VALUE_MAX)
