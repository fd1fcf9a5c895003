"""A bug that one transaction triggers, in execution or in sealing, drops that transaction and no other."""

import pytest

from flashblocks.builder.budget import BlockLimits, flashblock_budget
from flashblocks.builder.bundles import BundlePool
from flashblocks.builder.crash_guard import CrashGuard, CrashRecord
from flashblocks.builder.flashblock_builder import FlashblockBuilder, build_base_flashblock
from flashblocks.execution.chain.store import StoreError
from flashblocks.execution.errors import InvalidTransaction
from tests.builder.execution_faults import fail_after

NEVER = float("inf")


@pytest.fixture
def guard():
    return CrashGuard()


@pytest.fixture
def transactions(pool, sign):
    found = [sign(account, 0, tip=10**7 - account) for account in range(3)]
    for transaction in found:
        pool.add(transaction, 0.0)
    return found


@pytest.fixture
def build(open_block, block_payload_id, deposit, pool, guard):
    """Return a function that builds index 1 from the pool, and returns its transactions."""
    base = build_base_flashblock(open_block, block_payload_id, (deposit,))
    budget = flashblock_budget(BlockLimits(gas_limit=140_000_000), 1, 1)

    def build():
        block = base.working.copy()
        builder = FlashblockBuilder(block_payload_id, 1, block, pool, BundlePool(), budget, lambda: 0.0, guard=guard)
        builder.refresh_transactions()
        builder.run(NEVER, NEVER)
        return list(builder.assemble().transactions)

    return build


@pytest.mark.parametrize("method", ["append", "assemble"])
@pytest.mark.parametrize("error", [OSError, BaseException])
def test_only_the_crashing_transaction_is_dropped(build, pool, transactions, monkeypatch, method, error):
    first, crashing, last = transactions
    fail_after(monkeypatch, method, crashing, error("a bug"))
    for _ in range(2):
        with pytest.raises(error):
            build()
    assert build() == [first, last]
    reason = f"transaction dropped: it crashed an execution client 2 times ({error.__name__}: a bug)"
    assert pool.drop_reasons == {crashing.hash: reason}
    with pytest.raises(InvalidTransaction, match="it crashed"):
        pool.add(crashing, 0.0)


def test_failing_disk_drops_nothing(build, guard, transactions, monkeypatch):
    fail_after(monkeypatch, "append", transactions[1], StoreError("check the disk"))
    with pytest.raises(StoreError):
        build()
    assert guard.records == {}


def test_completed_transaction_is_cleared_of_kills(build, guard, transactions):
    record = guard.records[transactions[0].hash] = CrashRecord(is_brief=True, kills=1)
    assert build() == transactions
    assert record.kills == 0


def test_postponed_transaction_stays_in_the_pool(build, guard, transactions):
    guard.postponed = {transactions[0].hash}
    assert build() == transactions[1:]
    guard.postponed = ()
    assert build() == transactions
