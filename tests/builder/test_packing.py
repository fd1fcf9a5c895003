from collections import defaultdict
from itertools import count

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flashblocks.builder.best_transactions import RankedQueue, RankedTransaction
from flashblocks.builder.budget import BlockLimits, BlockUsage, flashblock_budget
from flashblocks.builder.packing import Executed, TransactionPacker, Unexecutable
from flashblocks.wire.sizes import BLOCK_BYTES_MAX, ENTRY_CONTENT_BYTES_MAX

NEVER = bool
ARRIVALS = count()


def candidate(sender: int, nonce: int, tip: int, gas: int = 100, **more: object) -> RankedTransaction:
    arrival = next(ARRIVALS)
    fields = {"da_bytes": 10, "size_bytes": 20, "transaction": None, **more}
    return RankedTransaction(arrival.to_bytes(32, "big"), bytes([sender]), nonce, tip, arrival, gas, **fields)  # type: ignore[arg-type]


class FakeExecutor:
    """An executor that only checks nonces, which is enough to observe the packer's order."""

    def __init__(
        self,
        nonces: dict[int, int] | None = None,
        reverting: tuple[RankedTransaction, ...] = (),
        gas_used: int = 100,
        sizes: dict[RankedTransaction, int] | None = None,
        shared_bytes: int = 0,
    ) -> None:
        self.shared_bytes = shared_bytes
        self.nonces = defaultdict(int, {bytes([sender]): nonce for sender, nonce in (nonces or {}).items()})
        self.reverting = reverting
        self.gas_used = gas_used
        self.sizes = sizes or {}
        self.executed: list[RankedTransaction] = []

    def execute(self, candidate: RankedTransaction) -> Executed | Unexecutable:
        expected = self.nonces[candidate.sender]
        if candidate.nonce != expected:
            return Unexecutable("nonce", stale=candidate.nonce < expected)
        self.nonces[candidate.sender] += 1
        self.executed.append(candidate)
        return Executed(
            min(self.gas_used, candidate.gas_limit),
            candidate in self.reverting,
            self.sizes.get(candidate, 20),
            self.shared_bytes,
        )

    def undo(self) -> None:
        self.nonces[self.executed.pop().sender] -= 1

    def rollback_to(self, count: int) -> None:
        while len(self.executed) > count:
            self.undo()


def pack(
    executor: FakeExecutor,
    pool: list[RankedTransaction],
    index: int = 1,
    gas: int = 10_000,
    shares: int = 1,
    **limits: int,
) -> TransactionPacker:
    packer = TransactionPacker(
        index,
        flashblock_budget(BlockLimits(gas_limit=gas, **limits), index if shares > 1 else 1, shares),
        BlockUsage(),
        RankedQueue(pool),
        executor,
    )
    assert packer.run(NEVER)
    return packer


def test_highest_tip_first_ties_by_arrival_each_sender_by_nonce() -> None:
    low0 = candidate(1, 0, tip=1)
    high1 = candidate(1, 1, tip=9)
    middle = candidate(2, 0, tip=5)
    tie = candidate(3, 0, tip=5)
    assert pack(FakeExecutor(), [high1, tie, low0, middle]).included == [middle, tie, low0, high1]


def test_transaction_over_budget_is_skipped_with_its_descendants_and_fits_later() -> None:
    big = candidate(1, 0, tip=9, gas=800)
    child = candidate(1, 1, tip=9)
    other = candidate(2, 0, tip=1)
    executor = FakeExecutor()
    first = pack(executor, [big, child, other], index=1, gas=1000, shares=2)
    assert first.included == [other]
    assert first.counts["block_gas_limit_exceeded_total"] == 1
    assert first.is_full
    second = TransactionPacker(
        2, flashblock_budget(BlockLimits(gas_limit=1000), 2, 2), first.usage, RankedQueue([big, child]), executor
    )
    assert second.run(NEVER)
    assert second.included == [big, child]
    assert not second.is_full


def test_used_gas_counts_not_the_limit() -> None:
    executor = FakeExecutor(gas_used=10)
    pool = [candidate(sender, 0, tip=1, gas=600) for sender in range(4)]
    assert len(pack(executor, pool, gas=640).included) == 4


def test_skips_stale_nonces_and_stops_at_a_nonce_gap() -> None:
    stale = candidate(1, 0, tip=5)
    fits = candidate(1, 1, tip=5)
    after_gap = candidate(1, 3, tip=5)
    packer = pack(FakeExecutor({1: 1}), [stale, fits, after_gap])
    assert packer.included == [fits]
    assert packer.counts["payload_num_tx_simulated_fail"] == 2


def test_stops_when_out_of_time_and_can_resume() -> None:
    pool = [candidate(sender, 0, tip=1) for sender in range(5)]
    packer = TransactionPacker(
        1, flashblock_budget(BlockLimits(gas_limit=10_000), 1, 1), BlockUsage(), RankedQueue(pool), FakeExecutor()
    )
    answers = iter((False, False, True))
    assert not packer.run(lambda: next(answers))
    assert packer.is_full
    assert len(packer.included) == 2
    assert packer.run(NEVER)
    assert len(packer.included) == 5


def test_rollback_frees_budget_and_allows_reinclusion() -> None:
    pool = [candidate(sender, 0, tip=9 - 2 * sender) for sender in range(3)]
    packer = pack(FakeExecutor(), pool, gas=300)
    assert packer.usage.gas == 300
    packer.rollback_to(1)
    assert (packer.included, packer.usage.gas) == (pool[:1], 100)
    better = candidate(7, 0, tip=8)
    packer.best = RankedQueue([*pool[1:], better])
    assert packer.run(NEVER)
    assert packer.included == [pool[0], better, pool[1]]
    packer.rollback_to(3)
    assert len(packer.included) == 3


def test_rolled_back_transaction_is_not_reexecuted_in_the_same_flashblock() -> None:
    bundle = candidate(2, 0, tip=5, revert_protected=True)
    packer = pack(FakeExecutor(reverting=(bundle,)), [bundle])
    packer.best = RankedQueue([bundle])
    assert packer.run(NEVER)
    assert packer.counts["payload_num_tx_simulated"] == 1
    assert packer.dropped == [(bundle, "bundle reverted")]


def test_a_reverting_transaction_is_included_but_a_protected_one_is_dropped() -> None:
    plain = candidate(1, 0, tip=5)
    bundle = candidate(2, 0, tip=5, revert_protected=True)
    after = candidate(2, 1, tip=5)
    packer = pack(FakeExecutor(reverting=(plain, bundle)), [plain, bundle, after])
    assert packer.included == [plain]
    assert packer.dropped == [(bundle, "bundle reverted")]
    assert packer.counts["bundles_reverted"] == 1


def test_max_gas_per_transaction_applies_to_gas_used() -> None:
    executor = FakeExecutor(gas_used=500)
    heavy = candidate(1, 0, tip=9, gas=900)
    light = candidate(2, 0, tip=1, gas=300)
    packer = pack(executor, [heavy, light], gas_per_transaction=400)
    assert packer.included == [light]
    assert executor.executed == [light]
    assert packer.usage.gas == 300


def test_receipts_count_against_the_flashblock_size_limit() -> None:
    pool = [candidate(sender, 0, tip=9 - sender) for sender in range(4)]
    executor = FakeExecutor(sizes=dict(zip(pool, (60, 101, 50, 40), strict=True)))
    first = pack(executor, pool, flashblock_bytes=100)
    assert first.included == executor.executed == [pool[0], pool[3]]
    assert first.size_bytes == 100
    assert (first.dropped, first.oversized) == ([], {pool[1].hash})
    assert first.counts["block_uncompressed_size_exceeded_total"] == 2
    assert pack(executor, [pool[2]], index=2, flashblock_bytes=100).included == [pool[2]], (
        "fits into the next flashblock"
    )
    first.rollback_to(1)
    assert first.size_bytes == 60


def test_oversized_transaction_that_comes_first_is_the_only_one() -> None:
    large, small = candidate(1, 0, tip=9), candidate(2, 0, tip=1)
    packer = pack(FakeExecutor(sizes={large: ENTRY_CONTENT_BYTES_MAX}), [large, small])
    assert (packer.included, packer.is_oversized, packer.dropped) == ([large], True, [])


@pytest.mark.parametrize(
    ("index", "excess_bytes", "is_dropped"), [(0, -999, True), (1, -999, True), (2, -999, False), (2, 1, True)]
)
def test_transaction_is_dropped_only_if_no_flashblock_can_hold_it(index, excess_bytes, is_dropped) -> None:
    large, size_bytes = candidate(1, 0, tip=9), ENTRY_CONTENT_BYTES_MAX + excess_bytes
    packer = pack(FakeExecutor(sizes={large: size_bytes}, shared_bytes=1000), [large], index)
    reason = f"its result has {size_bytes} bytes, limit {ENTRY_CONTENT_BYTES_MAX - 1000}"
    assert (packer.included, packer.dropped) == ([], [(large, reason)] * is_dropped)


def test_block_fits_a_request_of_the_engine_api_under_any_gas_limit() -> None:
    budget = flashblock_budget(BlockLimits(gas_limit=10**12), 1, 1)
    usage = BlockUsage(uncompressed_bytes=BLOCK_BYTES_MAX - 100)
    assert [budget.exceeded_limit(usage, 1, 1, size) is None for size in (100, 101)] == [True, False]


def test_transaction_exceeding_remaining_size_is_not_executed() -> None:
    pool = [candidate(1, 0, tip=9), candidate(2, 0, tip=1, size_bytes=50)]
    executor = FakeExecutor(sizes={pool[0]: 60})
    packer = pack(executor, pool, flashblock_bytes=100)
    assert packer.included == [pool[0]]
    assert packer.counts["payload_num_tx_simulated"] == 1


def test_flashblock_ranges_of_bundles() -> None:
    early = candidate(1, 0, tip=9, index_max=2)
    late = candidate(2, 0, tip=9, index_min=4)
    inside = candidate(3, 0, tip=9, index_min=3, index_max=3)
    assert pack(FakeExecutor(), [early, late, inside], index=3, gas=10_000).included == [inside]


@given(
    st.lists(st.tuples(st.integers(0, 4), st.integers(0, 5), st.integers(0, 20), st.integers(21, 400)), max_size=40),
    st.integers(100, 3000),
)
def test_packing_never_exceeds_the_budget_and_keeps_nonce_order(
    rows: list[tuple[int, int, int, int]], gas: int
) -> None:
    unique = {(sender, nonce): (sender, nonce, tip, limit) for sender, nonce, tip, limit in rows}
    pool = [candidate(sender, nonce, tip, gas=limit) for sender, nonce, tip, limit in unique.values()]
    executor = FakeExecutor(gas_used=10**9)
    packer = pack(executor, pool, gas=gas)
    assert packer.usage.gas <= gas
    assert packer.included == executor.executed
    by_sender: defaultdict[bytes, list[int]] = defaultdict(list)
    for included in packer.included:
        by_sender[included.sender].append(included.nonce)
    assert all(nonces == list(range(len(nonces))) for nonces in by_sender.values())
