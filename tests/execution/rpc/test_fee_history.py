"""Fee history and suggested tips over real blocks."""

from typing import Any

import msgspec
import pytest

from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.flashblock_executor import run_to_completion
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.execution.rpc.fee_history import (
    TIP_WEI_DEFAULT,
    TIPS_CACHED_MAX,
    FeeHistory,
    read_percentiles,
    suggested_tip,
)
from flashblocks.wire.hexadecimal import WireError


def blocks_with_tips(forge: Any, tips: list[list[int]]) -> list[ChainBlock]:
    header = forge.block.header
    state = forge.state
    built = []
    nonces = [0] * 10
    for block_tips in tips:
        raws = []
        for account, tip in enumerate(block_tips):
            raws.append(forge.transfer(account, nonces[account], tip=tip))
            nonces[account] += 1
        sealed = forge.seal(header, state, raws)
        transactions = tuple(decode_transaction(raw) for raw in sealed.transactions)
        built.append(ChainBlock(sealed.header, transactions, sealed.receipts, sealed.state))
        header = sealed.header
        state = sealed.state
    return built


class Blocks:
    """A fee history of some blocks, which counts how often it loads one."""

    def __init__(self, forge: Any, blocks: list[ChainBlock]) -> None:
        self.by_hash = {block.hash: block for block in blocks}
        self.load_count = 0
        self.fees = FeeHistory(forge.spec, self._load)
        self._blocks = blocks

    def history(self, *percentiles: float) -> dict[str, Any]:
        return run_to_completion(self.fees.steps(lambda: self._blocks[-1], len(self._blocks), percentiles))

    def _load(self, block_hash: bytes) -> ChainBlock | None:
        self.load_count += 1
        return self.by_hash.get(block_hash)


def test_history(block_factory: Any) -> None:
    blocks = blocks_with_tips(block_factory, [[5, 1, 3, 2, 4], []])
    response = Blocks(block_factory, blocks).history(0, 20, 50, 100)
    assert response["oldestBlock"] == "0x1"
    assert response["reward"] == [["0x1", "0x1", "0x3", "0x5"], ["0x0"] * 4]
    assert len(response["baseFeePerGas"]) == 3
    fees = [int(fee, 16) for fee in response["baseFeePerGas"]]
    assert fees[:2] == [block.header.base_fee_per_gas for block in blocks] and fees[2] < fees[1]
    assert response["gasUsedRatio"] == [block.header.gas_used / block.header.gas_limit for block in blocks]
    assert "reward" not in Blocks(block_factory, blocks).history()


def test_percentiles_are_weighted_by_gas(block_factory: Any) -> None:
    (block,) = blocks_with_tips(block_factory, [[1, 9]])
    heavy = msgspec.structs.replace(block.receipts[2], gas_used=210_000)
    weighted = ChainBlock(block.header, block.transactions, (*block.receipts[:2], heavy), None)
    assert Blocks(block_factory, [weighted]).history(9, 10)["reward"] == [["0x1", "0x9"]]


def test_block_is_loaded_at_most_once_for_all_percentiles(block_factory: Any) -> None:
    older, added, newest = blocks_with_tips(block_factory, [[3, 1, 1, 2], [7, 8], []])
    blocks = Blocks(block_factory, [older, added, newest])
    blocks.fees.add(added)
    assert blocks.history(50, 51)["reward"] == [["0x1", "0x2"], ["0x7", "0x8"], ["0x0", "0x0"]]
    assert blocks.history(100)["reward"] == [["0x3"], ["0x8"], ["0x0"]]
    assert "reward" not in blocks.history()
    assert blocks.load_count == 1


def test_block_with_many_tips_is_exact_at_any_percentile(block_factory: Any) -> None:
    one, newest = blocks_with_tips(block_factory, [[1], []])
    count = 100
    assert count > TIPS_CACHED_MAX
    transactions = tuple(decode_transaction(block_factory.transfer(0, n, tip=n + 1)) for n in range(count))
    blocks = Blocks(block_factory, [ChainBlock(one.header, transactions, one.receipts[-1:] * count, None), newest])
    for percentiles in [(), (10, 50), (1, 10, 10, 99), (100,)] * 2:
        assert blocks.history(*percentiles).get("reward", [[]])[0] == [hex(each) for each in percentiles]
    assert blocks.load_count == 4


def test_history_begins_after_pruned_blocks(block_factory: Any) -> None:
    pruned, *kept = blocks_with_tips(block_factory, [[1], [2], [3]])
    blocks = Blocks(block_factory, [pruned, *kept])
    del blocks.by_hash[pruned.hash]
    response = blocks.history(50)
    assert (response["oldestBlock"], response["reward"]) == ("0x2", [["0x2"], ["0x3"]])


def test_suggested_tip_rises_only_when_block_is_full(block_factory: Any) -> None:
    """op-geth's rule for full blocks: suggest the median tip plus 10 %."""
    unit = 10**8
    one, other = blocks_with_tips(block_factory, [[unit, unit], [10 * unit, unit, 100 * unit]])
    assert suggested_tip(one) == suggested_tip(other) == TIP_WEI_DEFAULT == 1_000_000, "the blocks are not full"
    largest = max(receipt.gas_used for receipt in one.receipts)

    def limited(block: ChainBlock, gas_limit: int) -> ChainBlock:
        header = msgspec.structs.replace(block.header, gas_limit=gas_limit)
        return ChainBlock(header, block.transactions, block.receipts, None)

    assert suggested_tip(limited(one, one.header.gas_used + largest)) == TIP_WEI_DEFAULT, "one more fits"
    assert suggested_tip(limited(one, one.header.gas_used + largest - 1)) == 110_000_000
    assert suggested_tip(limited(other, other.header.gas_used)) == 11 * unit
    assert suggested_tip(limited(one, 2 * one.header.gas_used)) == TIP_WEI_DEFAULT, (
        "a half-full block gives the default"
    )


@pytest.mark.parametrize("value", [5, [101], [-1], [50, 10], ["1"], [True], [1] * 101])
def test_rejects_invalid_percentiles(value: Any) -> None:
    with pytest.raises(WireError):
        read_percentiles(value)


def test_percentiles() -> None:
    assert read_percentiles(None) == [] and read_percentiles([0, 12.5, 100]) == [0, 12.5, 100]
