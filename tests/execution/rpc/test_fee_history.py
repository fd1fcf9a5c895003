"""Fee history and suggested tips over real blocks."""

from typing import Any

import msgspec
import pytest

from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.execution.rpc.fee_history import (
    TIP_WEI_DEFAULT,
    BlockFees,
    fee_history,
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


def test_history(block_factory: Any) -> None:
    blocks = blocks_with_tips(block_factory, [[5, 1, 3, 2, 4], []])
    response = fee_history(block_factory.spec, [BlockFees.of(each, [0, 20, 50, 100]) for each in blocks])
    assert response["oldestBlock"] == "0x1"
    assert response["reward"] == [["0x1", "0x1", "0x3", "0x5"], ["0x0"] * 4]
    assert len(response["baseFeePerGas"]) == 3
    fees = [int(fee, 16) for fee in response["baseFeePerGas"]]
    assert fees[:2] == [block.header.base_fee_per_gas for block in blocks] and fees[2] < fees[1]
    assert response["gasUsedRatio"] == [block.header.gas_used / block.header.gas_limit for block in blocks]
    assert "reward" not in fee_history(block_factory.spec, [BlockFees.of(each, []) for each in blocks])


def test_percentiles_are_weighted_by_gas(block_factory: Any) -> None:
    (block,) = blocks_with_tips(block_factory, [[1, 9]])
    heavy = msgspec.structs.replace(block.receipts[2], gas_used=210_000)
    weighted = ChainBlock(block.header, block.transactions, (*block.receipts[:2], heavy), None)
    assert fee_history(block_factory.spec, [BlockFees.of(weighted, [9, 10])])["reward"] == [["0x1", "0x9"]]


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
