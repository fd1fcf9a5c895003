import pytest
from hypothesis import given
from hypothesis import strategies as st

from flashblocks.builder.budget import BlockLimits, BlockUsage, ExceededLimit, flashblock_budget


def test_targets_grow_by_equal_parts_and_the_last_one_is_the_whole_limit() -> None:
    limits = BlockLimits(gas_limit=140_000_003, da_bytes_per_block=101, da_footprint_gas_scalar=400)
    assert [flashblock_budget(limits, share, 10).gas for share in (1, 2, 9, 10)] == [
        14_000_000,
        28_000_000,
        126_000_000,
        140_000_003,
    ]
    assert [flashblock_budget(limits, share, 10).da_bytes for share in (1, 10)] == [10, 101]
    assert flashblock_budget(limits, 5, 10).da_footprint_gas == 70_000_000


def test_unused_gas_carries_over() -> None:
    limits = BlockLimits(gas_limit=1000)
    first = flashblock_budget(limits, 1, 10)
    second = flashblock_budget(limits, 2, 10)
    used = BlockUsage(gas=40)
    assert first.exceeded_limit(used, 61, 0, 0) is ExceededLimit.GAS
    assert first.exceeded_limit(used, 60, 0, 0) is None
    assert second.exceeded_limit(used, 160, 0, 0) is None


@pytest.mark.parametrize(
    ("usage", "gas_limit", "da", "size", "expected"),
    [
        (BlockUsage(), 21_000, 51, 100, ExceededLimit.TRANSACTION_DA),
        (BlockUsage(da_bytes=60), 21_000, 41, 100, ExceededLimit.BLOCK_DA),
        (BlockUsage(da_bytes=40), 21_000, 50, 100, ExceededLimit.DA_FOOTPRINT),
        (BlockUsage(gas=90_000), 21_000, 1, 100, ExceededLimit.GAS),
        (BlockUsage(uncompressed_bytes=950), 21_000, 1, 51, ExceededLimit.UNCOMPRESSED),
        (BlockUsage(uncompressed_bytes=950), 21_000, 1, 50, None),
        # The order of the checks decides which reason is counted.
        (BlockUsage(gas=100_000, da_bytes=100, uncompressed_bytes=1000), 21_000, 51, 100, ExceededLimit.TRANSACTION_DA),
        (BlockUsage(gas=100_000, da_bytes=100, uncompressed_bytes=1000), 21_000, 1, 100, ExceededLimit.BLOCK_DA),
        (BlockUsage(gas=100_000, uncompressed_bytes=1000), 21_000, 1, 100, ExceededLimit.GAS),
    ],
)
def test_each_limit_and_the_order_they_are_checked_in(
    usage: BlockUsage, gas_limit: int, da: int, size: int, expected: ExceededLimit | None
) -> None:
    limits = BlockLimits(
        gas_limit=100_000,
        da_bytes_per_transaction=50,
        da_bytes_per_block=100,
        da_footprint_gas_scalar=1200,
        uncompressed_bytes_per_block=1000,
    )
    assert flashblock_budget(limits, 1, 1).exceeded_limit(usage, gas_limit, da, size) is expected


def test_operator_calls_replace_limits() -> None:
    limits = BlockLimits(gas_limit=100)
    assert limits.with_da_size(7, 0) == BlockLimits(gas_limit=100, da_bytes_per_transaction=7)
    assert limits.with_gas_limit(30).gas_limit == 30
    assert limits.with_gas_limit(300).gas_limit == 100
    assert limits.with_gas_limit(None) is limits


@pytest.mark.parametrize(("share", "shares"), [(0, 10), (11, 10), (1, 0)])
def test_share_out_of_range_raises_value_error(share: int, shares: int) -> None:
    with pytest.raises(ValueError):
        flashblock_budget(BlockLimits(gas_limit=1), share, shares)


@given(gas=st.integers(0, 10**9), shares=st.integers(1, 20))
def test_targets_never_shrink_and_never_exceed_the_block(gas: int, shares: int) -> None:
    targets = [flashblock_budget(BlockLimits(gas_limit=gas), share, shares).gas for share in range(1, shares + 1)]
    assert targets == sorted(targets)
    assert targets[-1] == gas
