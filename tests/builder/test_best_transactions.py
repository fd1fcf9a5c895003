from collections.abc import Callable

from flashblocks.builder.best_transactions import (
    BestTransactions,
    MergedBestTransactions,
    RankedQueue,
    RankedTransaction,
    rank_transaction,
)
from flashblocks.execution.pool.pool import TransactionPool
from flashblocks.execution.primitives.transaction import Transaction

Sign = Callable[..., Transaction]
BASE_FEE = 0


def drain(best: BestTransactions) -> list[int]:
    found = []
    while (candidate := best.pop_best()) is not None:
        found.append(candidate.tip)
    return found


def merged(pool: TransactionPool, *bundles: RankedTransaction) -> MergedBestTransactions:
    return MergedBestTransactions(pool.best(BASE_FEE, pool.head.state.nonce), RankedQueue(bundles), BASE_FEE)


def test_orders_by_tip_and_prefers_the_pool_on_ties(pool: TransactionPool, sign: Sign) -> None:
    for account, tip in ((0, 30), (1, 10)):
        pool.add(sign(account, 0, tip=tip), now=0)
    same, between = (rank_transaction(sign(account, 0, tip=tip), BASE_FEE) for account, tip in ((2, 30), (3, 20)))
    best = merged(pool, same, between)
    first = best.pop_best()
    assert first is not None
    assert first.sender == sign(0, 0).sender
    assert drain(best) == [30, 20, 10]


def test_transactions_of_one_sender_come_in_nonce_order(pool: TransactionPool, sign: Sign) -> None:
    for nonce, tip in ((0, 5), (1, 50)):
        pool.add(sign(0, nonce, tip=tip), now=0)
    later = rank_transaction(sign(1, 1, tip=40), BASE_FEE)
    sooner = rank_transaction(sign(1, 0, tip=20), BASE_FEE)
    assert drain(merged(pool, later, sooner)) == [20, 40, 5, 50]


def test_skipping_a_pool_sender_also_skips_its_bundles(pool: TransactionPool, sign: Sign) -> None:
    pool.add(sign(0, 0, tip=30), now=0)
    pool.add(sign(0, 1, tip=30), now=0)
    best = merged(pool, rank_transaction(sign(0, 2, tip=10), BASE_FEE), rank_transaction(sign(1, 0, tip=5), BASE_FEE))
    first = best.pop_best()
    assert first is not None
    best.skip_sender(first.sender)
    assert drain(best) == [5]


def test_skipping_a_bundle_sender_keeps_its_pool_transactions(pool: TransactionPool, sign: Sign) -> None:
    pool.add(sign(0, 0, tip=10), now=0)
    best = merged(pool, rank_transaction(sign(0, 0, tip=30), BASE_FEE), rank_transaction(sign(0, 1, tip=20), BASE_FEE))
    first = best.pop_best()
    assert first is not None
    best.skip_sender(first.sender)
    assert drain(best) == [10]


def test_to_candidate_fills_every_field(sign: Sign) -> None:
    tx = sign(0, 0, tip=7)
    candidate = rank_transaction(tx, BASE_FEE, arrival=3, bundle=(1, 4, True))
    assert (candidate.hash, candidate.sender, candidate.nonce, candidate.tip) == (tx.hash, tx.sender, 0, 7)
    assert (candidate.index_min, candidate.index_max, candidate.revert_protected) == (1, 4, True)
    assert (candidate.arrival, candidate.size_bytes) == (3, len(tx.raw))
    assert candidate.da_bytes > 0
