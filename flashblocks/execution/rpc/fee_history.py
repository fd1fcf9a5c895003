"""Fee suggestions: eth_feeHistory, and the priority fee needed for inclusion in the next block."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from flashblocks.execution.block.fees import next_base_fee
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.rpc.serialization import RpcBlock
from flashblocks.wire.hexadecimal import WireError, quantity

FEE_HISTORY_BLOCKS_MAX = 1_024
PERCENTILES_MAX = 100
TIP_WEI_DEFAULT = 1_000_000  # op-geth's minimum suggestion (MinSuggestedPriorityFee)
TIP_WEI_MAX = 500 * 10**9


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


class BlockFees(NamedTuple):
    """What a fee history needs of one block: its header, and the tip at each of the requested percentiles."""

    header: Header
    rewards: list[int]

    @staticmethod
    def of(block: RpcBlock, percentiles: Sequence[float]) -> BlockFees:
        """Reduce a block."""
        return BlockFees(block.header, _rewards(block, percentiles) if percentiles else [])


def fee_history(spec: ChainSpec, blocks: Sequence[BlockFees]) -> dict[str, Any]:
    """Build the eth_feeHistory result for one or more consecutive `blocks`, oldest first.

    The last base fee in the result is that of the block after them.
    """
    response: dict[str, Any] = {
        "oldestBlock": quantity(blocks[0].header.number),
        "baseFeePerGas": [
            *(quantity(block.header.base_fee_per_gas) for block in blocks),
            quantity(next_base_fee(spec, blocks[-1].header)),
        ],
        "gasUsedRatio": [block.header.gas_used / block.header.gas_limit for block in blocks],
        "baseFeePerBlobGas": ["0x1"] * (len(blocks) + 1),
        "blobGasUsedRatio": [block.header.blob_gas_used / block.header.gas_limit for block in blocks],
    }
    if blocks[0].rewards:
        response["reward"] = [[quantity(tip) for tip in block.rewards] for block in blocks]
    return response


def _rewards(block: RpcBlock, percentiles: Sequence[float]) -> list[int]:
    """Return the tip at each percentile of the block's gas, cheapest first. Deposits pay none and are excluded."""
    base_fee = block.header.base_fee_per_gas
    paid = sorted(
        (tx.effective_gas_price(base_fee) - base_fee, receipt.gas_used)
        for tx, receipt in zip(block.transactions, block.receipts, strict=True)
        if tx.is_signed
    )
    if not paid:
        return [0] * len(percentiles)
    total = sum(gas for _, gas in paid)
    rewards = []
    position = 0
    seen = paid[0][1]
    for percentile in percentiles:
        while seen < total * percentile / 100 and position < len(paid) - 1:
            position += 1
            seen += paid[position][1]
        rewards.append(paid[position][0])
    return rewards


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
