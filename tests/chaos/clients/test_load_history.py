"""A load's verdict covers its whole duration, although its memory does not grow with it."""

import weakref

import pytest

from flashblocks.chaos.checking.rolling import EVENTS_KEPT
from flashblocks.chaos.clients.load_history import LoadHistory
from flashblocks.chaos.history import FlashblockSeen, ObservedBlock, TransactionAcknowledged

BLOCKS = EVENTS_KEPT


class Hash(str):
    """A transaction hash whose lifetime a test can watch."""


def add_block(history, number, *, is_sealed=True):
    transaction = Hash(f"t{number}")
    streamed = (f"deposit{number}", transaction)
    history.expect(TransactionAcknowledged(number, transaction))
    history.record(FlashblockSeen(number, "stream", number, 0, f"id{number}", f"h{number - 1}", f"h{number}", streamed))
    history.record(ObservedBlock("node", number, f"h{number}", f"h{number - 1}", streamed[: 1 + is_sealed]))
    return weakref.ref(transaction)


def test_old_transactions_are_counted_and_released():
    history = LoadHistory(0, has_stream=True)
    transactions = [add_block(history, number) for number in range(1, BLOCKS + 1)]
    assert not any(each() for each in transactions[: BLOCKS // 3])
    result = history.conclude([], "")
    assert (result["verdict"], result["preconfirmations"], result["honoured"]) == ("pass", BLOCKS, BLOCKS)


@pytest.mark.parametrize("lost_in", [2, BLOCKS])
def test_loss_is_reported_however_long_ago_it_was(lost_in):
    history = LoadHistory(0, has_stream=True)
    for number in range(1, BLOCKS + 1):
        add_block(history, number, is_sealed=number != lost_in)
    result = history.conclude([], "")
    assert (result["verdict"], result["honoured"], result["broken"]) == ("fail", BLOCKS - 1, 1)
    assert [each.partition(":")[0] for each in result["violations"]] == [
        "forgotten",
        "lost transaction",
        "lost flashblock",
    ]


def test_transaction_that_another_load_sent_first_is_not_forgotten():
    history = LoadHistory(0, has_stream=True)
    add_block(history, 1)
    history.expect(TransactionAcknowledged(2, "t1"))
    assert history.conclude([], "")["verdict"] == "pass"
