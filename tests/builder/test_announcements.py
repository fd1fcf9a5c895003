"""The builder announces an unfinished flashblock, and the validator executes it ahead without trusting it."""

import pytest

from flashblocks.builder import announcements
from flashblocks.builder.announcements import CandidateAnnouncer
from flashblocks.builder.flashblock_builder import build_base_flashblock
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.chain.flashblock_executor import run_to_completion
from flashblocks.execution.pool.pool import LONG_RUNNING_GAS_MIN
from tests.builder.builder_harness import NEVER, fill_and_seal, new_builder


@pytest.fixture
def base(open_block, block_payload_id, deposit, validator):
    built = build_base_flashblock(open_block, block_payload_id, (deposit,))
    assert validator.apply(built.flashblock).status == "VALID"
    return built


@pytest.fixture
def announce_after(base, pool, monkeypatch):
    """Return a function that adds transactions to the flashblock, and returns what is announced then."""
    monkeypatch.setattr(announcements, "ANNOUNCE_EVERY_GAS", 42_000)
    builder = new_builder(base, pool)
    announcer = CandidateAnnouncer(builder)

    def add(*transactions):
        for tx in transactions:
            pool.add(tx, 0.0)
        builder.refresh_transactions()
        builder.run(NEVER, NEVER)
        frame = announcer.next_frame()
        return frame and frame.transactions

    return add


def test_announces_all_transactions_whenever_enough_gas_was_added(announce_after, sign):
    transactions = [sign(0, nonce) for nonce in range(4)]
    raws = tuple(tx.raw for tx in transactions)
    assert [announce_after(tx) for tx in transactions] == [None, raws[:2], None, raws]


def test_stops_announcing_when_a_higher_tip_changes_the_order(announce_after, sign):
    assert announce_after(sign(0, 0), sign(0, 1))
    assert announce_after(sign(1, 0, tip=10**8), sign(0, 2)) is None
    assert announce_after(sign(0, 3), sign(0, 4)) is None


def test_does_not_announce_a_transaction_that_may_run_for_long(announce_after, sign):
    assert announce_after(sign(0, 0), sign(0, 1, gas=LONG_RUNNING_GAS_MIN)) is None


@pytest.mark.parametrize(
    ("candidates", "executed_at_the_trigger"),
    [
        ([(1, [0, 1])], 1),
        ([(1, [0]), (1, [0, 1, 2])], 0),
        ([(1, [1, 0]), (1, [0, 1])], 1),
        ([(1, [1, 0])], 3),
        ([(1, [0, 1, 2, 3])], 3),
        ([(1, [0]), (1, [0, 0])], 3),
        ([(0, [0, 1]), (2, [0, 1])], 3),
    ],
    ids=["prefix", "all", "corrected", "other order", "too many", "invalid", "other indices"],
)
def test_validator_reuses_only_a_true_prefix(
    base, pool, validator, sign, monkeypatch, candidates, executed_at_the_trigger
):
    transactions = [sign(account, 0) for account in range(4)]
    for tx in transactions[:3]:
        pool.add(tx, 0.0)
    flashblock = fill_and_seal(new_builder(base, pool)).flashblock
    for index, positions in candidates:
        run_to_completion(
            validator.candidate_steps(flashblock.payload_id, index, [transactions[at] for at in positions])
        )
    appended = []
    append = OpenBlock.append
    monkeypatch.setattr(OpenBlock, "append", lambda *given, **more: appended.append(1) or append(*given, **more))
    result = validator.apply(flashblock)
    assert (result.status, result.block_hash) == ("VALID", flashblock.diff.block_hash)
    assert len(appended) == executed_at_the_trigger


def test_candidate_is_not_reused_after_its_predecessor_was_replaced(base, pool, validator, sign):
    empty = fill_and_seal(new_builder(base, pool))
    pool.add(sign(0, 0), 0.0)
    replacement = fill_and_seal(new_builder(base, pool))
    pool.add(tx := sign(1, 0), 0.0)
    last = fill_and_seal(new_builder(replacement, pool, index=2)).flashblock
    assert validator.apply(empty.flashblock).status == "VALID"
    run_to_completion(validator.candidate_steps(last.payload_id, 2, [tx]))
    assert [validator.apply(each, committed=True).status for each in (replacement.flashblock, last)] == ["VALID"] * 2
