"""Fee suggestions: eth_feeHistory, and the priority fee needed for inclusion in the next block."""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Any

import msgspec

from flashblocks.execution.block.fees import next_base_fee
from flashblocks.execution.chain.flashblock_executor import Steps
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.rpc.serialization import RpcBlock
from flashblocks.wire.bounded_dict import BoundedDict
from flashblocks.wire.hexadecimal import WireError, quantity

FEE_HISTORY_BLOCKS_MAX = 1_024
FEES_CACHED_MAX = 2 * FEE_HISTORY_BLOCKS_MAX
TIPS_CACHED_MAX = 64
"""Of a block with more distinct tips, only those at a request's percentiles are cached."""
PERCENTILES_MAX = 100
TIP_WEI_DEFAULT = 1_000_000  # op-geth's minimum suggestion (MinSuggestedPriorityFee)
TIP_WEI_MAX = 500 * 10**9

type Percentiles = tuple[float, ...]


def read_percentiles(value: Any) -> list[float]:
    """Parse the rewardPercentiles argument of eth_feeHistory. Raises WireError."""
    if value is None:
        return []
    if not isinstance(value, list) or len(value) > PERCENTILES_MAX:
        raise WireError(f"reward percentiles: expected an array of at most {PERCENTILES_MAX}")
    percentiles: list[float] = []
    for each in value:
        if isinstance(each, bool) or not isinstance(each, int | float) or not 0 <= each <= 100:
            raise WireError(f"invalid reward percentile: {each}")
        if percentiles and each < percentiles[-1]:
            raise WireError(f"invalid reward percentile: {each} after {percentiles[-1]}")
        percentiles.append(each)
    return percentiles


class BlockFees(msgspec.Struct, frozen=True, gc=False):
    """What a fee history needs of one block. Its fees are QUANTITYs."""

    parent_hash: bytes
    base_fee: str
    gas_used_ratio: float
    blob_gas_used_ratio: float
    tips: list[str]
    """The distinct tips, cheapest first. Deposits pay none and are excluded."""
    cumulative_gas: tuple[int, ...]
    """For each tip, the gas that paid at most as much."""

    @staticmethod
    def of(block: RpcBlock, *, with_tips: bool = True) -> BlockFees:
        """Reduce a block. Only its tips require decoding its transactions."""
        header = block.header
        base_fee = header.base_fee_per_gas
        gas_by_tip: dict[int, int] = {}
        if with_tips:
            for tx, receipt in zip(block.transactions, block.receipts, strict=True):
                if tx.is_signed:
                    tip = tx.effective_gas_price(base_fee) - base_fee
                    gas_by_tip[tip] = gas_by_tip.get(tip, 0) + receipt.gas_used
        tips = sorted(gas_by_tip)
        return BlockFees(
            header.parent_hash,
            quantity(base_fee),
            header.gas_used / header.gas_limit,
            header.blob_gas_used / header.gas_limit,
            list(map(quantity, tips)) or ["0x0"],
            tuple(accumulate(gas_by_tip[tip] for tip in tips)) or (0,),
        )

    def positions(self, percentiles: Sequence[float]) -> list[int]:
        """Return the index of the tip at each percentile of the block's gas."""
        gas = self.cumulative_gas
        total, last = gas[-1], len(gas) - 1
        return [bisect_left(gas, total * percentile / 100, 0, last) for percentile in percentiles]

    def restricted_to(self, percentiles: Sequence[float]) -> BlockFees:
        """Return the fees without the tips that these percentiles do not need."""
        kept = sorted({*self.positions(percentiles), len(self.tips) - 1})
        return msgspec.structs.replace(
            self, tips=[self.tips[at] for at in kept], cumulative_gas=tuple(self.cumulative_gas[at] for at in kept)
        )


class FeeHistory:
    """Computes eth_feeHistory from the cached fees of recent blocks. Any thread may use it.

    Args:
        load: Returns the block with a hash, or None if it has been pruned.
    """

    def __init__(self, spec: ChainSpec, load: Callable[[bytes], RpcBlock | None]) -> None:
        self._spec = spec
        self._load = load
        # By block hash, and for fees that lack some tips, by block hash and percentiles.
        self._cache = BoundedDict[bytes | tuple[bytes, Percentiles], BlockFees](FEES_CACHED_MAX)

    def add(self, block: RpcBlock) -> None:
        """Cache the fees of a new block, if that is cheap, so that no request needs to load it again."""
        if block.transaction_count <= TIPS_CACHED_MAX:
            self._cache[block.hash] = BlockFees.of(block)

    def steps(self, newest: Callable[[], RpcBlock], count: int, percentiles: Percentiles) -> Steps[dict[str, Any]]:
        """Return the history of `count` blocks up to the newest, or of fewer if the others have been pruned.

        A step ends before each earlier block that is not cached.
        """
        block = newest()
        header = block.header
        history = [BlockFees.of(block, with_tips=bool(percentiles))]
        del block
        cached = self._cache.get
        block_hash = header.parent_hash
        for _ in range(count - 1):
            fees = cached(block_hash) or cached((block_hash, percentiles))
            if fees is None:
                yield None
                if (fees := self._load_fees(block_hash, percentiles)) is None:
                    break
            history.append(fees)
            block_hash = fees.parent_hash
        history.reverse()
        return _history_json(history, header.number, next_base_fee(self._spec, header), percentiles)

    def _load_fees(self, block_hash: bytes, percentiles: Percentiles) -> BlockFees | None:
        if (block := self._load(block_hash)) is None:
            return None
        fees = BlockFees.of(block, with_tips=bool(percentiles))
        if percentiles and len(fees.tips) <= TIPS_CACHED_MAX:
            self._cache[block_hash] = fees
        else:
            fees = self._cache[block_hash, percentiles] = fees.restricted_to(percentiles)
        return fees


def _history_json(blocks: list[BlockFees], newest: int, next_fee: int, percentiles: Percentiles) -> dict[str, Any]:
    response: dict[str, Any] = {
        "oldestBlock": quantity(newest - len(blocks) + 1),
        "baseFeePerGas": [fees.base_fee for fees in blocks] + [quantity(next_fee)],
        "gasUsedRatio": [fees.gas_used_ratio for fees in blocks],
        "baseFeePerBlobGas": ["0x1"] * (len(blocks) + 1),
        "blobGasUsedRatio": [fees.blob_gas_used_ratio for fees in blocks],
    }
    if count := len(percentiles):
        response["reward"] = [
            fees.tips * count if len(fees.tips) == 1 else [fees.tips[at] for at in fees.positions(percentiles)]
            for fees in blocks
        ]
    return response


def suggested_tip(block: RpcBlock) -> int:
    """Suggest a priority fee, in wei, for a transaction after this block, using op-geth's rule.

    If another transaction as large as the block's largest would have fitted, return the minimum, because the single
    builder includes anything that pays. Otherwise return the median tip plus 10 %.
    """
    header = block.header
    receipts = block.receipts
    largest = max((receipt.gas_used for receipt in receipts), default=0)
    most_data = max((receipt.blob_gas_used or 0 for receipt in receipts), default=0)
    if max(header.gas_used + largest, header.blob_gas_used + most_data) <= header.gas_limit or not receipts:
        return TIP_WEI_DEFAULT
    base_fee = header.base_fee_per_gas
    tips = sorted(tx.effective_gas_price(base_fee) - base_fee if tx.is_signed else 0 for tx in block.transactions)
    median = tips[len(tips) // 2]
    return min(max(median + median // 10, TIP_WEI_DEFAULT), TIP_WEI_MAX)
