"""The gas, data-availability (DA) and size budgets of the next flashblock.

All limits are cumulative over the block: flashblock j of F may fill the block up to j/F of each limit. Unused budget
therefore carries over, and the deposits of index 0 count against the first share. A transaction is admitted by its gas
*limit*; afterwards its gas *used* counts.
"""

import enum
from dataclasses import dataclass, replace

import msgspec

from flashblocks.wire.sizes import BLOCK_BYTES_MAX

FLASHBLOCK_BYTES_MAX = 512 * 1024
"""The maximum encoded size of a flashblock's transactions and receipts, unless it has only one from the pool.

The leader sends each flashblock to four followers at once. At 100 Mbit/s this size takes 170 ms, which is less than
both the flashblock interval and the election timeout.
"""


class ExceededLimit(enum.Enum):
    """The limit that a transaction would exceed. The value is the name of the builder's counter for it."""

    TRANSACTION_DA = "tx_da_size_exceeded_total"
    BLOCK_DA = "block_da_size_exceeded_total"
    DA_FOOTPRINT = "da_footprint_exceeded_total"
    GAS = "block_gas_limit_exceeded_total"
    UNCOMPRESSED = "block_uncompressed_size_exceeded_total"


@dataclass(frozen=True, slots=True)
class BlockLimits:
    """The limits of one block; None means unlimited. The operator's ``miner_set…`` calls override some of them."""

    gas_limit: int
    da_bytes_per_transaction: int | None = None
    da_bytes_per_block: int | None = None
    da_footprint_gas_scalar: int | None = None
    uncompressed_bytes_per_block: int | None = None
    gas_per_transaction: int | None = None
    tip_wei_min: int = 0  # the lowest effective tip per gas that is included
    flashblock_bytes: int = FLASHBLOCK_BYTES_MAX

    def with_da_size(self, per_transaction: int, per_block: int) -> BlockLimits:
        """Apply ``miner_setMaxDASize(maxTx, maxBlock)``, in bytes. 0 means unlimited."""
        return replace(self, da_bytes_per_transaction=per_transaction or None, da_bytes_per_block=per_block or None)

    def with_gas_limit(self, gas_limit: int | None) -> BlockLimits:
        """Apply ``miner_setGasLimit``: it throttles filling and never raises the block's own limit."""
        return self if gas_limit is None else replace(self, gas_limit=min(self.gas_limit, gas_limit))


class BlockUsage(msgspec.Struct, frozen=True):
    """Resources used by the block so far, deposits included: gas, estimated compressed bytes and encoded bytes."""

    gas: int = 0
    da_bytes: int = 0
    uncompressed_bytes: int = 0

    def plus(self, gas: int, da_bytes: int, uncompressed_bytes: int) -> BlockUsage:
        """Return the usage after one more transaction."""
        return BlockUsage(self.gas + gas, self.da_bytes + da_bytes, self.uncompressed_bytes + uncompressed_bytes)


@dataclass(frozen=True, slots=True)
class FlashblockBudget:
    """How much of each block limit may be used by the end of one flashblock."""

    limits: BlockLimits
    gas: int
    da_bytes: int | None
    da_footprint_gas: int | None

    def minus_bytes(self, size_bytes: int) -> FlashblockBudget:
        """Return this budget with the flashblock's size limit reduced by ``size_bytes``."""
        remaining = self.limits.flashblock_bytes - size_bytes
        return replace(self, limits=replace(self.limits, flashblock_bytes=remaining))

    def exceeded_limit(
        self, usage: BlockUsage, gas_limit: int, da_bytes: int, size_bytes: int, *, may_overdraw: bool = False
    ) -> ExceededLimit | None:
        """Return the first limit that a transaction would exceed after ``usage``, or None if it fits.

        The checks run in op-rbuilder's order.

        Args:
            may_overdraw: Allow using the shares of later flashblocks. Meant for a flashblock's first transaction: one
                larger than a share would otherwise starve while blocks are full.
        """
        limits = self.limits
        if may_overdraw:
            return flashblock_budget(limits, 1, 1).exceeded_limit(usage, gas_limit, da_bytes, size_bytes)
        if limits.da_bytes_per_transaction is not None and da_bytes > limits.da_bytes_per_transaction:
            return ExceededLimit.TRANSACTION_DA
        if self.da_bytes is not None and usage.da_bytes + da_bytes > self.da_bytes:
            return ExceededLimit.BLOCK_DA
        if (
            limits.da_footprint_gas_scalar is not None
            and self.da_footprint_gas is not None
            and (usage.da_bytes + da_bytes) * limits.da_footprint_gas_scalar > self.da_footprint_gas
        ):
            return ExceededLimit.DA_FOOTPRINT
        if usage.gas + gas_limit > self.gas:
            return ExceededLimit.GAS
        uncompressed = limits.uncompressed_bytes_per_block
        block_bytes = usage.uncompressed_bytes + size_bytes
        if block_bytes > BLOCK_BYTES_MAX or (uncompressed is not None and block_bytes > uncompressed):
            return ExceededLimit.UNCOMPRESSED
        return None


def flashblock_budget(limits: BlockLimits, share: int, shares: int) -> FlashblockBudget:
    """Return the budget of flashblock ``share`` of ``shares``, counted from 1 (index 0 has no pool transactions)."""
    if not 1 <= share <= shares:
        raise ValueError(f"budget share {share} is not between 1 and {shares}")

    def part(limit: int) -> int:
        # The last share gets the full limit, so that rounding down wastes nothing.
        return limit if share == shares else limit // shares * share

    return FlashblockBudget(
        limits=limits,
        gas=part(limits.gas_limit),
        da_bytes=None if limits.da_bytes_per_block is None else part(limits.da_bytes_per_block),
        da_footprint_gas=None if limits.da_footprint_gas_scalar is None else part(limits.gas_limit),
    )
