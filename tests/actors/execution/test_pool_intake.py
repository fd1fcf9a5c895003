"""Pool intake of forwarded transactions: when claimed senders are trusted, and one result per transaction."""

from collections.abc import Sequence

import pytest

from flashblocks.actors.execution.pool_intake import PoolIntake, skip_account_fetch
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.pool import TransactionPool
from flashblocks.execution.pool.validation import FORK_STATE_UNAVAILABLE, PoolHead
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction, recover_sender
from flashblocks.execution.state.fork_markers import FORK_ADDRESS, FORK_KEY, unfetched_storage
from flashblocks.execution.state.world import ABSENT_ACCOUNT
from flashblocks.wire.hexadecimal import to_bytes
from flashblocks.wire.transactions import ForwardedTransaction, ForwardResult
from tests.actors.execution.fake_client import signed_transfer_hex

ALICE, BOB = (account.address for account in TEST_ACCOUNTS[:2])
SPEC, GENESIS, STATE = load_genesis(default_genesis())


class IntakeHarness:
    """A pool behind a `PoolIntake`, with records of its recoveries and callbacks."""

    def __init__(self, *, trust_senders: bool = False) -> None:
        self.pool = TransactionPool(SPEC, PoolHead.from_header(SPEC, GENESIS.header, STATE))
        self.recovered = 0
        self.submitted: list[tuple[bytes, bool]] = []
        self._intake = PoolIntake(self.pool, self._recover, self._on_submitted, trust_senders=trust_senders)

    async def _recover(self, transactions: Sequence[Transaction]) -> None:
        self.recovered += len(transactions)
        for transaction in transactions:
            recover_sender(transaction)

    def _on_submitted(self, tx_hash: bytes) -> None:
        self.submitted.append((tx_hash, bool(CALLER.get().traceparent)))

    async def forward(self, *forwarded: ForwardedTransaction, trusted: bool = True) -> list[ForwardResult]:
        results: list[ForwardResult] = []
        await self._intake.receive(forwarded, trusted, results.extend)
        return results


@pytest.mark.parametrize(
    ("trust_senders", "trusted", "sender"), [(True, True, BOB), (True, False, ALICE), (False, True, ALICE)]
)
async def test_claimed_sender_is_used_only_if_trusted_and_enabled(
    trust_senders: bool, trusted: bool, sender: bytes
) -> None:
    pool = IntakeHarness(trust_senders=trust_senders)
    assert await pool.forward(ForwardedTransaction(1, to_bytes(signed_transfer_hex()), BOB), trusted=trusted) == [
        ForwardResult(1)
    ]
    assert [tx.sender for tx in pool.pool.transactions()] == [sender]


async def test_batch_recovery_rejects_only_the_invalid_transactions() -> None:
    pool = IntakeHarness()
    good = [to_bytes(signed_transfer_hex(nonce)) for nonce in range(4)]
    bad = bytearray(good[0])
    bad[-32:] = b"\xff" * 32  # s beyond the curve's order
    forwarded = [*good[:2], bytes(bad), b"\x02rubbish", *good[2:]]
    outcomes = await pool.forward(*(ForwardedTransaction(number, each) for number, each in enumerate(forwarded)))
    assert [outcome.number for outcome in outcomes] == list(range(len(forwarded)))
    assert [outcome.code for outcome in outcomes] == [0, 0, -32000, -32000, 0, 0]
    assert "invalid transaction v, r, s values" in outcomes[2].message
    assert len(pool.pool) == len(good)
    assert pool.recovered == len(good) + 1
    pool.pool.check_invariants()


async def test_known_transaction_is_rejected_without_sender_recovery() -> None:
    pool = IntakeHarness()
    many = [ForwardedTransaction(number, to_bytes(signed_transfer_hex(number))) for number in range(4)]
    await pool.forward(*many)
    before = pool.recovered
    outcomes = await pool.forward(*many)
    assert {outcome.message for outcome in outcomes} == {"already known"}
    assert pool.recovered == before


async def test_on_submitted_is_called_per_transaction_with_trace_context() -> None:
    pool = IntakeHarness()
    await pool.forward(
        ForwardedTransaction(1, to_bytes(signed_transfer_hex(0)), traced=True),
        ForwardedTransaction(2, to_bytes(signed_transfer_hex(1)), traced=True),
    )
    await pool.forward(ForwardedTransaction(3, to_bytes(signed_transfer_hex(2))))
    hashes = [decode_transaction(to_bytes(signed_transfer_hex(nonce))).hash for nonce in range(3)]
    assert pool.submitted == list(zip(hashes, [True, True, False], strict=True))


async def test_account_that_a_fork_cannot_fetch_rejects_only_its_own_transaction() -> None:
    async def fail(transactions: Sequence[Transaction]) -> None:
        raise InvalidTransaction("no endpoint responds")

    forked = STATE.with_accounts({FORK_KEY: ABSENT_ACCOUNT.with_storage(unfetched_storage(FORK_ADDRESS))})
    pool = TransactionPool(SPEC, PoolHead.from_header(SPEC, GENESIS.header, forked))
    intake = PoolIntake(pool, skip_account_fetch, lambda _: None, trust_senders=True, fetch_accounts=fail)
    forwarded = (
        ForwardedTransaction(0, to_bytes(signed_transfer_hex(1)), b"\x55" * 20),
        ForwardedTransaction(1, to_bytes(signed_transfer_hex(0)), ALICE),
    )
    results: list[ForwardResult] = []
    await intake.receive(forwarded, True, results.extend)
    assert results[0].message.startswith(FORK_STATE_UNAVAILABLE)
    assert results[1] == ForwardResult(1)
