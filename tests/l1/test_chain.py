"""Tests for the simulated L1: all nodes compute the same empty chain, and headers commit to their block's content."""

from collections.abc import Callable

import pytest

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.l1.chain import L1Chain, L1TransactionRejected
from flashblocks.l1.contracts import DEPOSIT_SELECTOR, genesis_state
from flashblocks.l1.headers import CHAIN_ID, DEPOSIT_CONTRACT, SEED, STATE_ROOT
from flashblocks.op_node.l1 import SimulatedL1

GENESIS_TIME_S = 1_750_000_000
SENDER = TEST_ACCOUNTS[3]


def transaction(nonce: int = 0, **fields: object) -> bytes:
    given = {"to": DEPOSIT_CONTRACT, "gas_limit": 100_000, "max_fee_per_gas": 3 * 10**9, "chain_id": CHAIN_ID, **fields}
    return sign_transaction(SENDER.private_key, nonce=nonce, **given)  # type: ignore[arg-type]


def words(*numbers: int) -> bytes:
    return b"".join(number.to_bytes(32, "big") for number in numbers)


def test_op_node_computes_same_headers_as_empty_l1() -> None:
    chain = L1Chain(GENESIS_TIME_S)
    computed = SimulatedL1(SEED.encode(), GENESIS_TIME_S)
    chain.advance(GENESIS_TIME_S + 40)
    assert [chain.block(number).hash for number in range(chain.head.number + 1)] == [
        computed.block(number).hash for number in range(4)
    ]
    header = chain.head.header
    ours = computed.head(GENESIS_TIME_S + 40)
    assert (header.base_fee_per_gas, header.prev_randao) == (ours.base_fee, ours.mix_hash)
    assert (header.parent_beacon_root, header.timestamp) == (ours.parent_beacon_block_root, ours.timestamp)


def test_the_state_root_is_that_of_the_two_contracts() -> None:
    assert genesis_state().root == STATE_ROOT


def test_a_chain_is_the_same_after_a_restart() -> None:
    chain = L1Chain(GENESIS_TIME_S)
    chain.advance(GENESIS_TIME_S + 13)
    chain.submit(transaction(value=5))
    (block,) = chain.advance(GENESIS_TIME_S + 30)
    again = L1Chain(GENESIS_TIME_S, stored={block.number: [each.raw for each in block.transactions]})
    again.advance(GENESIS_TIME_S + 30)
    assert again.head.hash == chain.head.hash != L1Chain(GENESIS_TIME_S).head.hash
    assert again.nonce(SENDER.address, pending=False) == 1


@pytest.mark.parametrize(
    ("data", "value", "deposited"),
    [
        (b"", 7, True),
        (DEPOSIT_SELECTOR + words(1, 2, 90_000, 0, 160, 3) + b"abc".ljust(32, b"\0"), 7, True),
        (DEPOSIT_SELECTOR + words(1, 2, 90_000, 1, 160, 0), 0, False),  # a contract creation must have no recipient
        (DEPOSIT_SELECTOR + words(1, 2, 90_000, 0, 160, 99), 0, False),
        (DEPOSIT_SELECTOR + words(1, 2, 20_999, 0, 160, 0), 0, False),  # too little gas for L2 to include it
        (DEPOSIT_SELECTOR + words(1, 2, 1 << 63, 0, 160, 0), 0, False),
        (b"\1\2\3\4", 0, False),
    ],
)
def test_the_portal_logs_a_deposit_or_reverts(data: bytes, value: int, deposited: bool) -> None:
    chain = L1Chain(GENESIS_TIME_S)
    chain.submit(transaction(data=data, value=value))
    (block,) = chain.advance(GENESIS_TIME_S + 12)
    (receipt,) = block.receipts
    assert (receipt.status, len(receipt.logs)) == (int(deposited), int(deposited))


def test_portal_limits_deposit_gas_to_l2_block_capacity() -> None:
    chain = L1Chain(GENESIS_TIME_S)
    for nonce in range(3):
        chain.submit(transaction(nonce, data=DEPOSIT_SELECTOR + words(1, 0, 9_000_000, 0, 160, 0)))
    (block,) = chain.advance(GENESIS_TIME_S + 12)
    assert [receipt.status for receipt in block.receipts] == [1, 1, 0]


def test_block_is_limited_by_gas() -> None:
    """Without the limit, a block of a thousand large transactions would not fit into a response to op-node."""
    chain = L1Chain(GENESIS_TIME_S)
    for nonce in range(30):
        chain.submit(transaction(nonce, data=bytes([1]) * 120_000, gas_limit=5_000_000))
    first, second, third = chain.advance(GENESIS_TIME_S + 36)
    assert [len(block.transactions) for block in (first, second, third)] == [12, 12, 6]
    assert first.header.gas_used <= first.header.gas_limit


@pytest.mark.parametrize(
    ("wrong", "text"),
    [
        (lambda: transaction(value=1 << 128), "insufficient funds"),
        (lambda: transaction(data=bytes(1 << 17)), "oversized data"),
        (lambda: transaction(1), "nonce too high"),
        (lambda: transaction(chain_id=901), "invalid chain id"),
        (lambda: b"\x02\xc0", "."),
    ],
)
def test_rejects_invalid_transaction(wrong: Callable[[], bytes], text: str) -> None:
    with pytest.raises(L1TransactionRejected, match=text):
        L1Chain(GENESIS_TIME_S).submit(wrong())
