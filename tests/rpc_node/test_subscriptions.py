"""Tests of subscriptions: each transaction is reported as first seen once, using a table of bounded size."""

from typing import Any

import pytest

from flashblocks.execution.chain.flashblock_executor import FlashblockExecutor
from flashblocks.rpc_node import subscriptions
from flashblocks.rpc_node.chain_updates import (
    HeadChanged,
    InclusionChanged,
    TransactionAccepted,
    TransactionsFirstSeen,
)
from flashblocks.rpc_node.pending_snapshot import PendingSnapshot
from flashblocks.rpc_node.subscriptions import FirstSeenTracker, parse_subscription
from flashblocks.wire.hexadecimal import data
from tests.execution.block_factory import BlockFactory


def appended_flashblocks(forge: BlockFactory) -> list[InclusionChanged]:
    """Return the updates for a deposit flashblock followed by two flashblocks with one transfer each."""
    follower = FlashblockExecutor(forge.chain())
    events = []
    pieces = [[forge.transfer(0, 0)], [forge.transfer(1, 0)]]
    for flashblock in forge.flashblocks(forge.block.header, forge.state, pieces):
        assert follower.apply(flashblock, committed=False).status == "VALID"
        followed = follower.followed_block(flashblock.payload_id)
        assert followed is not None
        events.append(InclusionChanged(PendingSnapshot(followed, flashblock.index), [flashblock.index]))
    return events


def test_transaction_is_first_seen_once_and_deposit_never() -> None:
    deposit, first, second = appended_flashblocks(BlockFactory())
    (sent,), (other,) = first.transactions, second.transactions
    tracker = FirstSeenTracker()
    assert tracker.extract_new(deposit) is None
    assert tracker.extract_new(TransactionAccepted(sent)) == TransactionsFirstSeen((sent,))
    assert tracker.extract_new(TransactionAccepted(sent)) is None
    assert tracker.extract_new(first) is None
    assert tracker.extract_new(second) == TransactionsFirstSeen((other,))
    assert tracker.extract_new(HeadChanged((), ())) is None


def test_first_seen_table_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscriptions, "ANNOUNCED_TRANSACTIONS_MAX", 1)
    _, first, second = appended_flashblocks(BlockFactory())
    tracker = FirstSeenTracker()
    for event in (first, second):
        assert tracker.extract_new(event) is not None
        assert tracker.extract_new(event) is None
    assert tracker.extract_new(first) is not None, "the oldest hash was evicted"


def test_pending_subscription_emits_hash_or_full_transaction() -> None:
    first = appended_flashblocks(BlockFactory())[1]
    first_seen = FirstSeenTracker().extract_new(first)
    assert first_seen is not None
    (tx,) = first_seen.transactions
    hashes = parse_subscription("newPendingTransactions")
    full = parse_subscription("newPendingTransactions", True)
    assert hashes(first_seen) == [data(tx.hash)]
    notifications: list[Any] = full(first_seen)
    assert (notifications[0]["hash"], notifications[0]["blockHash"]) == (data(tx.hash), None)
    assert hashes(first) == full(first) == []


def test_flashblock_subscriptions_are_silent_with_200_ms_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    first = appended_flashblocks(BlockFactory())[1]
    hashes = parse_subscription("newFlashblockTransactions")
    assert len(hashes(first)) == 1
    monkeypatch.setattr(subscriptions, "block_time_ms", lambda block: 200)
    assert hashes(first) == []


@pytest.mark.parametrize(
    ("kind", "first", "second"),
    [
        ("newFlashblocks", None, "whatever"),
        ("newHeads", {"a": 1}, {"a": 2}),
        ("newPendingTransactions", None, False),
        ("pendingLogs", {"fromBlock": "latest"}, {"toBlock": "pending", "address": []}),
        ("logs", {"address": "0x" + "AB" * 20}, {"address": ["0x" + "ab" * 20] * 2}),
    ],
)
def test_equivalent_subscriptions_are_equal(kind: str, first: Any, second: Any) -> None:
    """Equivalent subscriptions must compare equal, so that they are evaluated once per update."""
    assert len({parse_subscription(kind, first), parse_subscription(kind, second)}) == 1
