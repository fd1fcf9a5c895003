"""Tests that forced deposits are included in the next block, and only once."""

import pytest

from flashblocks.execution.state.fork_import import FetchedAccount, FetchedState, encode_import_deposit
from flashblocks.op_node.deposits import (
    BYTES_PER_BLOCK_MAX,
    GAS_PER_DEPOSIT_MAX,
    DepositRejected,
    UserDeposit,
    encode_deposit,
)
from flashblocks.op_node.forced_deposits import ForcedDeposits
from tests.op_node.chain import deposit


def test_repeated_deposit_is_included_once() -> None:
    forced, (first, second) = ForcedDeposits(), (deposit(1), deposit(2))
    for transaction in (first, second, first):
        forced.add(transaction)
    assert forced.for_next_block() == (first, second)
    assert forced.for_next_block() == (first, second), (
        "deposits stay queued until included, since a build may be abandoned"
    )
    forced.mark_included((deposit(0), first))
    forced.add(first)
    assert forced.for_next_block() == (second,)


def test_deposits_per_block_are_limited_by_gas() -> None:
    forced = ForcedDeposits()
    transactions = [deposit(name, GAS_PER_DEPOSIT_MAX) for name in range(3)]
    for transaction in transactions:
        forced.add(transaction)
    assert forced.for_next_block() == tuple(transactions[:2])


def test_deposits_fit_into_a_block_with_a_low_gas_limit() -> None:
    forced = ForcedDeposits(is_forked=True)
    large_import = encode_import_deposit(FetchedState({bytes(20): FetchedAccount(1, b"", b"\x01" * 90_000)}), b"")
    transactions = [large_import, deposit(1, 2_500_000), deposit(2, 2_500_000)]
    for transaction in transactions:
        forced.add(transaction, 3_000_000)
    assert forced.for_next_block(3_000_000) == tuple(transactions[:2]), "an import uses no gas"
    with pytest.raises(DepositRejected, match="exceeds block gas limit"):
        forced.add(deposit(3, 3_000_000), 3_000_000)


def deposit_with(**wrong: object) -> bytes:
    return encode_deposit(bytes(32), UserDeposit(**{"sender": b"\1" * 20, "to": None, **wrong}))  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "wrong",
    [
        *(b"", b"\x02\xc0", b"\x7e\xc0", b"\x7e\xff", deposit_with(sender=b"\1" * 3), deposit_with(to=b"\1")),
        *(
            deposit_with(mint=1 << 128),
            deposit_with(value=1 << 256),
            deposit_with(gas=1 << 64),
            deposit_with(gas=GAS_PER_DEPOSIT_MAX + 1),
        ),
        *(deposit_with(gas=20_999), deposit_with(gas=GAS_PER_DEPOSIT_MAX, data=bytes(BYTES_PER_BLOCK_MAX))),
    ],
)
def test_rejects_deposit_that_fits_no_block(wrong: bytes) -> None:
    """Such a deposit would make every attempt to build the next block fail."""
    with pytest.raises(DepositRejected):
        ForcedDeposits().add(wrong)
