import weakref
from collections.abc import Callable
from types import SimpleNamespace

import pytest

from flashblocks.builder.budget import BlockLimits, flashblock_budget
from flashblocks.builder.bundles import Bundle, BundlePool
from flashblocks.builder.flashblock_builder import BuiltFlashblock, FlashblockBuilder, build_base_flashblock
from flashblocks.conductor.proposals import append_command
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.chain.flashblock_executor import FlashblockExecutor
from flashblocks.execution.errors import InvalidAttributes, InvalidTransaction
from flashblocks.execution.pool.pool import LONG_RUNNING_GAS_MIN, TransactionPool
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction
from flashblocks.replicated_state.commands import ENTRY_SIZE_BYTES_MAX, TRACE_CONTEXT_CHARACTERS_MAX, encode_command
from flashblocks.wire.assembly import assemble
from flashblocks.wire.flashblock import encode_body
from flashblocks.wire.frames import build_frame
from flashblocks.wire.sizes import ENTRY_CONTENT_BYTES_MAX
from tests.builder.builder_harness import NEVER, fill_and_seal, new_builder

Sign = Callable[..., Transaction]
REVERTS = bytes.fromhex("aa").rjust(20, b"\0")
SPINS = bytes.fromhex("bb").rjust(20, b"\0")


@pytest.fixture
def create(genesis: SimpleNamespace) -> Sign:
    def creation(account: int, initcode: str, *, gas: int) -> Transaction:
        raw = sign_transaction(
            TEST_ACCOUNTS[account].private_key,
            chain_id=genesis.spec.chain_id,
            nonce=0,
            to=None,
            value=0,
            gas_limit=gas,
            max_fee_per_gas=10**10,
            max_priority_fee_per_gas=10**8,
            data=bytes.fromhex(initcode),
        )
        return decode_transaction(raw)

    return creation


@pytest.fixture
def base(open_block: OpenBlock, block_payload_id: bytes, deposit: bytes) -> BuiltFlashblock:
    return build_base_flashblock(open_block, block_payload_id, (deposit,))


def test_base_flashblock_contains_forced_transactions_and_is_valid(
    base: BuiltFlashblock, validator: FlashblockExecutor, deposit: bytes
) -> None:
    assert base.flashblock.index == 0
    assert base.flashblock.base is not None
    assert base.flashblock.diff.transactions == (deposit,)
    assert validator.apply(base.flashblock).status == "VALID"


def test_builder_is_freed_without_garbage_collection(base, pool):
    builder = new_builder(base, pool)
    fill_and_seal(builder)
    reference = weakref.ref(builder)
    del builder
    assert reference() is None


def test_undecodable_forced_transaction_raises_invalid_attributes(
    open_block: OpenBlock, block_payload_id: bytes
) -> None:
    with pytest.raises(InvalidAttributes, match="forced transaction 0"):
        build_base_flashblock(open_block, block_payload_id, (b"\x05\x05",))


def test_every_flashblock_prefix_passes_validation(
    base: BuiltFlashblock, pool: TransactionPool, validator: FlashblockExecutor, sign: Sign
) -> None:
    built = [base]
    for index in range(1, 5):
        for account in range(index):
            pool.add(sign(account, index - account - 1, tip=10**6 * (account + 1)), now=0)
        built.append(fill_and_seal(new_builder(built[-1], pool, index)))
    assert [len(each.flashblock.diff.transactions) for each in built] == [1, 1, 2, 3, 4]
    for each in built:
        result = validator.apply(each.flashblock)
        assert (result.status, result.block_hash) == ("VALID", each.assembled.header.hash)
    whole = assemble([each.flashblock for each in built]).payload
    assert whole.block_hash == built[-1].assembled.header.hash
    assert whole.transactions == built[-1].assembled.transactions


def test_an_empty_pool_gives_an_empty_flashblock(
    base: BuiltFlashblock, pool: TransactionPool, validator: FlashblockExecutor
) -> None:
    built = fill_and_seal(new_builder(base, pool))
    assert built.flashblock.diff.transactions == ()
    assert built.flashblock.diff.block_hash == base.flashblock.diff.block_hash
    assert validator.apply(base.flashblock).status == validator.apply(built.flashblock).status == "VALID"


def test_best_tip_first_and_included_once(base: BuiltFlashblock, pool: TransactionPool, sign: Sign) -> None:
    for account, tip in ((0, 1), (1, 3), (2, 2)):
        pool.add(sign(account, 0, tip=tip * 10**6), now=0)
    first = fill_and_seal(new_builder(base, pool))
    assert [tx.max_priority_fee_per_gas // 10**6 for tx in first.transactions] == [3, 2, 1]
    assert fill_and_seal(new_builder(first, pool, 2)).transactions == ()


def test_transaction_is_not_ranked_by_its_senders_published_one(base, pool, sign):
    pool.add(sign(0, 0, tip=1), now=0)
    first = fill_and_seal(new_builder(base, pool))
    for account, nonce, tip in ((1, 0, 3), (2, 0, 5), (0, 1, 90)):
        pool.add(sign(account, nonce, tip=tip), now=0)
    assert tips(fill_and_seal(new_builder(first, pool, 2))) == [90, 5, 3]


@pytest.mark.parametrize(
    ("earlier", "later", "order"),
    [
        ([(0, 0, 1)], [(0, 1, 90), (1, 0, 5)], [5, 1, 90]),
        ([(0, 0, 9), (1, 0, 5), (2, 0, 3)], [(2, 1, 90), (0, 1, 6)], [9, 6, 5, 3, 90]),
        ([(0, 0, 9), (1, 0, 5)], [(0, 1, 90)], [9, 90, 5]),
    ],
)
def test_order_does_not_depend_on_arrival_within_a_flashblock(base, pool, sign, earlier, later, order):
    builder = new_builder(base, pool)
    for batch in (earlier, later):
        for account, nonce, tip in batch:
            pool.add(sign(account, nonce, tip=tip), now=0)
        builder.refresh_transactions()
        builder.run(NEVER, NEVER)
        builder.assemble()
    assert tips(builder.assemble()) == tips(fill_and_seal(new_builder(base, pool))) == order


def test_replacement_takes_the_place_of_an_unpublished_transaction(base, pool, sign):
    builder = new_builder(base, pool)
    for account, nonce, tip in ((1, 0, 5), (0, 0, 3), (0, 1, 2)):
        pool.add(sign(account, nonce, tip=tip), now=0)
    assert tips(fill_and_seal(builder)) == [5, 3, 2]
    pool.add(sign(0, 0, tip=9, cap=2 * 10**10), now=0)
    assert tips(fill_and_seal(builder)) == [9, 5, 2]


def test_gas_of_the_deposits_counts_against_the_first_share(
    base: BuiltFlashblock, pool: TransactionPool, sign: Sign
) -> None:
    for nonce in range(3):
        pool.add(sign(0, nonce), now=0)
    assert base.working is not None
    used = base.working.gas_used
    assert used > 0
    first = fill_and_seal(
        new_builder(base, pool, share=flashblock_budget(BlockLimits(gas_limit=10 * (used + 30_000)), 1, 10))
    )
    assert len(first.transactions) == 1
    assert first.counts["block_gas_limit_exceeded_total"] == 1
    second = fill_and_seal(
        new_builder(first, pool, 2, share=flashblock_budget(BlockLimits(gas_limit=10 * (used + 30_000)), 2, 10))
    )
    assert len(second.transactions) == 2, "skipped transactions are reconsidered"


def test_reverting_transactions_are_included_and_reverting_bundles_dropped(
    base: BuiltFlashblock, pool: TransactionPool, sign: Sign, validator: FlashblockExecutor
) -> None:
    pool.add(sign(0, 0, to=REVERTS, gas=60_000), now=0)
    bundles = BundlePool()
    protected = sign(1, 0, to=REVERTS, gas=60_000, tip=5)
    allowed = sign(2, 0, to=REVERTS, gas=60_000, tip=6)
    bundles.add(Bundle(protected, revert_protected=True, block_max=9))
    bundles.add(Bundle(allowed, revert_protected=False, block_max=9))
    builder = new_builder(base, pool, bundles=bundles)
    built = fill_and_seal(builder)
    assert len(built.transactions) == 2
    dropped = [(candidate.hash, reason) for candidate, reason in builder.packer.dropped]
    assert dropped == [(protected.hash, "bundle reverted")]
    assert bundles.was_dropped(protected.hash)
    assert validator.apply(base.flashblock).status == validator.apply(built.flashblock).status == "VALID"


def test_transaction_running_past_the_deadline_is_rolled_back(
    base: BuiltFlashblock, pool: TransactionPool, sign: Sign
) -> None:
    pool.add(sign(0, 0, to=SPINS, gas=30_000_000, tip=9), now=0)
    pool.add(sign(1, 0), now=0)
    builder = new_builder(base, pool, step_s=0.001)
    builder.refresh_transactions()
    builder.run(NEVER, deadline_s=0.02)
    built = builder.assemble()
    assert len(builder.executor.timed_out) == 1
    assert all(tx.to != SPINS for tx in built.transactions)


def test_long_running_transaction_times_out_once_then_runs_without_deadline(
    base: BuiltFlashblock, pool: TransactionPool, sign: Sign, validator: FlashblockExecutor
) -> None:
    long = sign(0, 0, to=SPINS, gas=LONG_RUNNING_GAS_MIN, tip=9)
    pool.add(long, now=0)
    pool.add(sign(1, 0), now=0)
    first = new_builder(base, pool, step_s=0.02)
    first.refresh_transactions()
    assert first.next_long_running() is None
    first.run(NEVER, deadline_s=0.2)
    assert pool.is_long_running(long.hash)
    built = fill_and_seal(new_builder(base, pool))
    assert [tx.sender for tx in built.transactions] == [TEST_ACCOUNTS[1].address]
    second = new_builder(built, pool, 2)
    candidate = second.next_long_running()
    assert candidate is not None and candidate.hash == long.hash
    second.run_long_running(candidate)
    assert second.next_long_running() is None
    second.assemble()
    pool.add(sign(2, 0, tip=99), now=0)
    last = fill_and_seal(second)
    assert last.transactions[0].hash == long.hash, "a higher tip does not reorder the long-running transaction"
    assert len(last.transactions) == 2
    assert [validator.apply(each.flashblock).status for each in (base, built, last)] == ["VALID"] * 3


def test_low_gas_transaction_is_long_running_after_two_timeouts(pool: TransactionPool, sign: Sign) -> None:
    transfer = sign(0, 0)
    pool.add(transfer, now=0)
    pool.record_overrun(transfer)
    assert not pool.is_long_running(transfer.hash)
    pool.record_overrun(transfer)
    assert pool.is_long_running(transfer.hash)
    pool.remove(transfer.hash)
    assert not pool.long_running_hashes()


def test_long_running_transaction_is_retried_with_exponential_backoff(pool: TransactionPool) -> None:
    turns = []
    for block in range(16):
        if pool.may_start_long_run(b"long"):
            turns.append(block)
            pool.record_long_run(b"long")
        pool.set_head(pool.head, now=0)
    assert turns == [0, 2, 6, 14]


def test_transaction_larger_than_one_share_is_included_in_full_blocks(
    base: BuiltFlashblock, pool: TransactionPool, sign: Sign
) -> None:
    limits = BlockLimits(gas_limit=1_000_000)
    pool.add(sign(0, 0, to=REVERTS, gas=150_000, tip=10**7), now=0)
    for account in range(1, 9):
        pool.add(sign(account, 0), now=0)
    first = fill_and_seal(new_builder(base, pool, share=flashblock_budget(limits, 1, 10)))
    assert all(tx.to != REVERTS for tx in first.transactions), "the large transaction does not fit yet"
    second = fill_and_seal(new_builder(first, pool, 2, share=flashblock_budget(limits, 2, 10)))
    assert second.transactions[0].to == REVERTS


def test_transaction_that_no_flashblock_can_hold_is_dropped_with_a_reason(
    base: BuiltFlashblock, pool: TransactionPool, create: Sign, sign: Sign
) -> None:
    large = create(0, "621000005fa0" * 8, gas=100_000_000)  # LOG0 of 1 MiB, eight times
    pool.add(large, now=0)
    pool.add(sign(1, 0), now=0)
    builder = new_builder(base, pool)
    first = fill_and_seal(builder)
    assert [tx.sender for tx in first.transactions] == [TEST_ACCOUNTS[1].address]
    assert large.hash not in pool
    with pytest.raises(InvalidTransaction, match=r"transaction dropped: its result has 8\d{6} bytes, limit 83\d{5}"):
        pool.add(large, now=0)
    second = new_builder(first, pool, 2)
    fill_and_seal(second)
    assert second.packer.counts["payload_num_tx_simulated"] == 0, "the dropped transaction is not executed again"


@pytest.mark.parametrize("tip", [1, 10**9])
def test_oversized_transactions_are_alone_in_their_flashblocks_whatever_others_pay(
    base, pool, create, sign, validator, tip
):
    """The large ones pay 10**8. Two of the others arrive for each flashblock, one of them while it is built."""
    large = [create(account, "620a00005fa0", gas=7_000_000) for account in range(2)]  # LOG0 of 640 KiB
    for each in large:
        pool.add(each, now=0)
    built = [base]
    for index in range(1, 7):
        pool.add(sign(2, index - 1, tip=tip), now=0)
        builder = new_builder(built[-1], pool, index)
        fill_and_seal(builder)
        pool.add(sign(3, index - 1, tip=2 * tip), now=0)
        built.append(fill_and_seal(builder))
    assert {each.transactions for each in built if set(each.transactions) & set(large)} == {(large[0],), (large[1],)}
    assert sum(len(each.transactions) for each in built[1:]) == 2 + 12
    assert {validator.apply(each.flashblock).status for each in built} == {"VALID"}


def test_largest_flashblock_fits_a_raft_entry(base, pool, create):
    data_bytes = (ENTRY_CONTENT_BYTES_MAX - 1000) // 64
    pool.add(create(0, f"62{data_bytes - 32:06x}5fa0" * 64, gas=70_000_000), now=0)
    flashblock = fill_and_seal(new_builder(base, pool)).flashblock
    frame = build_frame(flashblock, encode_body(flashblock), bytes(32), traceparent="x" * TRACE_CONTEXT_CHARACTERS_MAX)
    size_bytes = len(encode_command(append_command(2**62, "n" * 64, frame)))
    assert 0.99 * ENTRY_SIZE_BYTES_MAX < size_bytes <= ENTRY_SIZE_BYTES_MAX


def test_size_estimate_is_an_upper_bound_of_the_encoded_size(
    base: BuiltFlashblock, pool: TransactionPool, create: Sign
) -> None:
    pool.add(create(0, "5f5f5f5f60205fa4" * 500 + "61ffff5fa0", gas=30_000_000), now=0)  # LOG4 and LOG0
    builder = new_builder(base, pool)
    built = fill_and_seal(builder)
    assert len(built.transactions) == 1
    without = fill_and_seal(new_builder(base, TransactionPool(pool._spec, pool.head))).flashblock
    size_bytes = len(encode_body(built.flashblock)) - len(encode_body(without))
    assert 0.9 * builder.packer.size_bytes < size_bytes <= builder.packer.size_bytes


def test_bundles_and_pool_are_merged_by_tip(base: BuiltFlashblock, pool: TransactionPool, sign: Sign) -> None:
    bundles = BundlePool()
    for account, tip in ((0, 10), (1, 30)):
        pool.add(sign(account, 0, tip=tip), now=0)
    for account, tip in ((2, 20), (3, 40)):
        bundles.add(Bundle(sign(account, 0, tip=tip), revert_protected=True, block_max=9))
    built = fill_and_seal(new_builder(base, pool, bundles=bundles))
    assert [tx.max_priority_fee_per_gas for tx in built.transactions] == [40, 30, 20, 10]


def test_a_bundle_of_a_later_flashblock_waits(
    base: BuiltFlashblock, pool: TransactionPool, sign: Sign, genesis: SimpleNamespace
) -> None:
    bundles = BundlePool()
    bundles.add(Bundle(sign(0, 0), revert_protected=True, block_max=9, index_min=2))
    first = fill_and_seal(new_builder(base, pool, bundles=bundles))
    assert first.transactions == ()
    assert len(fill_and_seal(new_builder(first, pool, 2, bundles=bundles)).transactions) == 1


def test_deferred_bundle_does_not_block_pool_transactions_of_its_sender(
    base: BuiltFlashblock, pool: TransactionPool, sign: Sign
) -> None:
    bundles = BundlePool()
    bundles.add(Bundle(sign(0, 0, tip=50), revert_protected=True, block_max=9, index_min=3))
    pool.add(sign(0, 0, tip=10), now=0)
    pool.add(sign(0, 1, tip=10), now=0)
    built = fill_and_seal(new_builder(base, pool, bundles=bundles))
    assert [tx.max_priority_fee_per_gas for tx in built.transactions] == [10, 10]


def fill(builder: FlashblockBuilder) -> None:
    builder.refresh_transactions()
    assert builder.run(NEVER, NEVER)


def tips(built: BuiltFlashblock) -> list[int]:
    return [tx.max_priority_fee_per_gas for tx in built.transactions]


def test_candidate_is_reordered_when_a_higher_tip_arrives(
    base: BuiltFlashblock, pool: TransactionPool, sign: Sign, validator: FlashblockExecutor
) -> None:
    builder = new_builder(base, pool)
    for account, tip in ((0, 10), (1, 30)):
        pool.add(sign(account, 0, tip=tip), now=0)
    fill(builder)
    assert tips(builder.assemble()) == [30, 10]
    pool.add(sign(2, 0, tip=5), now=0)
    fill(builder)
    pool.add(sign(3, 0, tip=20), now=0)
    pool.add(sign(1, 1, tip=40), now=0)
    fill(builder)
    built = builder.assemble()
    assert tips(built) == [30, 40, 20, 10, 5], "by tip, each sender's by nonce"
    assert built.flashblock == fill_and_seal(new_builder(base, pool)).flashblock, (
        "as if everything had been there from the start"
    )
    assert validator.apply(base.flashblock).status == validator.apply(built.flashblock).status == "VALID"


def test_transaction_dropped_by_operator_leaves_the_candidate(
    base: BuiltFlashblock, pool: TransactionPool, sign: Sign
) -> None:
    first = sign(0, 0, tip=3 * 10**6)
    stuck = sign(1, 0, tip=2 * 10**6)
    last = sign(2, 0, tip=10**6)
    for each in (first, stuck, last):
        pool.add(each, now=0)
    builder = new_builder(base, pool)
    fill(builder)
    assert builder.assemble().transactions == (first, stuck, last)
    pool.drop_by_operator((stuck.hash,))
    fill(builder)
    assert builder.assemble().transactions == (first, last)
    assert builder.assemble().flashblock == fill_and_seal(new_builder(base, pool)).flashblock


def test_an_addition_or_a_replacement_outdates_the_candidate(base, pool, sign):
    builder = new_builder(base, pool)
    for transaction in (sign(0, 0, tip=5), sign(1, 0, tip=1), sign(1, 0, tip=3, cap=2 * 10**10)):
        pool.add(transaction, now=0)
        fill(builder)
        assert builder.has_unassembled_changes
        assert builder.assemble().transactions[-1] == transaction
        fill(builder)
        assert not builder.has_unassembled_changes


def test_transaction_that_does_not_fit_causes_no_reexecution_on_refresh(
    base: BuiltFlashblock, pool: TransactionPool, sign: Sign
) -> None:
    builder = new_builder(base, pool, share=flashblock_budget(BlockLimits(gas_limit=500_000), 1, 1))
    pool.add(sign(0, 0, tip=1), now=0)
    pool.add(sign(1, 0, tip=9, gas=490_000), now=0)
    fill(builder)
    simulated = builder.packer.counts["payload_num_tx_simulated"]
    pool.add(sign(2, 0, tip=1), now=0)
    fill(builder)
    assert builder.packer.counts["payload_num_tx_simulated"] == simulated + 1
    assert len(builder.assemble().transactions) == 2
