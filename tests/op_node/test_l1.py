import pytest

import flashblocks.op_node.l1 as l1_module
from flashblocks.op_node.deposits import DepositRejected, UserDeposit
from flashblocks.op_node.l1 import L1_BLOCK_TIME_S, L1Origin, SimulatedL1

GENESIS_TIME = 1_700_000_000
DEPOSIT = UserDeposit(sender=b"\1" * 20, to=b"\2" * 20, mint=7)


def test_two_op_nodes_see_the_same_l1() -> None:
    one = SimulatedL1(b"seed", GENESIS_TIME)
    other = SimulatedL1(b"seed", GENESIS_TIME)
    assert [one.block(n) for n in range(20)] == [other.block(n) for n in range(20)]
    assert SimulatedL1(b"another", GENESIS_TIME).block(3).hash != one.block(3).hash


def test_blocks_are_a_chain_twelve_seconds_apart() -> None:
    l1 = SimulatedL1(b"seed", GENESIS_TIME)
    for number in range(1, 10):
        assert l1.block(number).parent_hash == l1.block(number - 1).hash
        assert l1.block(number).timestamp - l1.block(number - 1).timestamp == 12
        assert 875_000_000 <= l1.block(number).base_fee <= 1_125_000_000


@pytest.mark.parametrize(("after_s", "number"), [(-5, 0), (0, 0), (11.9, 0), (12, 1), (25, 2)])
def test_the_head_follows_the_clock(after_s: float, number: int) -> None:
    assert SimulatedL1(b"", GENESIS_TIME).head(GENESIS_TIME + after_s).number == number


@pytest.mark.parametrize(("after_s", "number"), [(0, 1), (7.9, 1), (8, 2), (11, 2), (12, 2)])
def test_a_deposit_goes_to_a_block_far_enough_ahead(after_s: float, number: int) -> None:
    assert SimulatedL1(b"", GENESIS_TIME).next_deposit_block(GENESIS_TIME + after_s) == number


def test_deposits_are_ordered_by_id_and_may_arrive_twice() -> None:
    l1 = SimulatedL1(b"", GENESIS_TIME)
    other = UserDeposit(sender=b"\3" * 20, to=None)
    assert l1.add_deposit(5, b"b", DEPOSIT)
    assert l1.add_deposit(5, b"a", other)
    assert not l1.add_deposit(5, b"b", DEPOSIT)
    assert l1.deposits(5) == (other, DEPOSIT)
    assert l1.deposits(4) == ()
    assert l1.deposits_from(5) == [(5, b"a", other), (5, b"b", DEPOSIT)]
    assert l1.deposits_from(6) == []


def test_rejects_different_deposit_with_same_id() -> None:
    l1 = SimulatedL1(b"", GENESIS_TIME)
    l1.add_deposit(5, b"a", DEPOSIT)
    with pytest.raises(DepositRejected, match="a different deposit"):
        l1.add_deposit(5, b"a", UserDeposit(sender=b"\3" * 20, to=None))


def test_deposits_are_limited_to_l2_block_capacity() -> None:
    l1 = SimulatedL1(b"", GENESIS_TIME)
    with pytest.raises(DepositRejected, match="invalid deposit"):
        l1.add_deposit(5, b"x", UserDeposit(sender=b"\1" * 20, to=None, mint=1 << 256))
    large = UserDeposit(sender=b"\1" * 20, to=None, gas=1 << 24)
    assert l1.add_deposit(5, b"a", large)
    assert l1.add_deposit(5, b"b", large)
    with pytest.raises(DepositRejected, match="deposit limit reached"):
        l1.add_deposit(5, b"c", DEPOSIT)


def test_deposit_count_per_block_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(l1_module, "DEPOSITS_PER_BLOCK_MAX", 1)
    l1 = SimulatedL1(b"", GENESIS_TIME)
    l1.add_deposit(5, b"a", DEPOSIT)
    with pytest.raises(DepositRejected, match="deposit limit reached"):
        l1.add_deposit(5, b"b", DEPOSIT)
    assert l1.add_deposit(6, b"b", DEPOSIT)
    assert L1_BLOCK_TIME_S == 12


def test_removed_deposits_free_their_capacity(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(l1_module, "DEPOSITS_TOTAL_BYTES_MAX", l1_module.DEPOSIT_OVERHEAD_BYTES + len(DEPOSIT.data))
    l1 = SimulatedL1(b"", GENESIS_TIME)
    l1.add_deposit(5, b"a", DEPOSIT)
    l1.remove_deposits([b"a", b"unknown"])
    assert l1.add_deposit(6, b"b", DEPOSIT)
    assert l1.deposits_from(0) == [(6, b"b", DEPOSIT)]


def test_hashes_are_those_of_earlier_releases_in_any_order_of_access() -> None:
    expected = bytes.fromhex("787c478144a066f241ce87aedf0d4ab53cf64ba0eb951460f8f7a9a5e54e1c93")
    l1 = SimulatedL1(b"seed", GENESIS_TIME)
    for number in (256, 255, 1024, 3, 999, 768):
        assert l1.block(number).parent_hash == l1.block(number - 1).hash
    assert l1.block(1000).hash == expected


def test_checkpoints_of_another_l1_are_ignored() -> None:
    origin = L1Origin(7, "0x" + "ab" * 32, 1, 1)
    other = SimulatedL1(b"seed", GENESIS_TIME + 1, origin=origin)
    l1 = SimulatedL1(b"seed", GENESIS_TIME, origin=origin)
    hash_of_other = other.block(600).hash
    l1.restore_checkpoints(other.checkpoints())
    assert l1.block(600).hash != hash_of_other
