"""The checker compares the results that a stream has published with those of the sealed block."""

import pytest
from msgspec.structs import replace

from flashblocks.chaos.checking.checker import CHANGED_RESULT, check
from flashblocks.chaos.clients.receipts import summarize_receipt
from flashblocks.chaos.history import FlashblockSeen, ObservedBlock, RewindAnnounced
from flashblocks.wire.flashblock import FlashblockLog, FlashblockReceipt

LOG = FlashblockLog(bytes(20), (bytes(32),), b"data")
RECEIPT = FlashblockReceipt(2, 1, 21_000, (LOG,))
SAME = summarize_receipt(RECEIPT)
SEALED = ObservedBlock("node", 1, "hash", "", ("deposit", "a", "b"), receipts_root="root", receipts=(SAME,) * 3)
UNREAD = replace(SEALED, receipts_root="", receipts=())


def seen(index, *transactions, **fields):
    return FlashblockSeen(0.0, "stream", 1, index, "0x04", None, "", transactions, **fields)


def findings(*history):
    report = check(history)
    return [each.rule for each in report.violations], {each.transaction: each.fate for each in report.broken}


@pytest.mark.parametrize(
    "change",
    [
        {"status": 0},
        {"cumulative_gas_used": 21_001},
        {"logs": ()},
        {"logs": (LOG, LOG)},
        *({"logs": (replace(LOG, **each),)} for each in ({"address": b"\1" * 20}, {"topics": ()}, {"data": b""})),
    ],
)
def test_other_receipt_breaks_its_preconfirmation_even_if_the_sealed_block_is_longer(change):
    stream = seen(0, "deposit", "a", receipts=(SAME, summarize_receipt(replace(RECEIPT, **change))))
    assert findings(stream, SEALED) == ([CHANGED_RESULT], {"a": "changed"})
    report = check([stream, SEALED])
    assert (report.violated_guarantees(), report.tally.honoured, report.tally.broken) == ((2,), 0, 1)


def test_other_receipt_of_a_deposit_is_a_violation():
    assert findings(seen(0, "deposit", receipts=("other",)), SEALED) == ([CHANGED_RESULT], {})


def test_receipts_of_any_node_are_compared():
    first = replace(SEALED, source="other node", receipts=())
    assert findings(seen(0, "deposit", receipts=("other",)), first, SEALED)[0] == [CHANGED_RESULT]


@pytest.mark.parametrize("post_exec", ["", "refunds"])
def test_other_root_is_found_without_receipts_even_if_an_empty_flashblock_corrects_it(post_exec):
    sealed = replace(SEALED, transactions=("deposit", "a", *filter(None, [post_exec])), receipts=())
    stream = [
        seen(0, "deposit", receipts_root="of the deposit"),
        seen(1, "a", receipts_root="other", post_exec=post_exec),
        seen(2, receipts_root="root", post_exec=post_exec),
    ]
    assert findings(*stream, sealed) == ([CHANGED_RESULT], {"a": "changed"})


@pytest.mark.parametrize(
    "history",
    [
        [seen(0, "deposit", receipts_root="early", receipts=(SAME,)), seen(1, "a", "b", receipts_root="root"), SEALED],
        [seen(0, "deposit", "a", "b"), SEALED],
        [seen(0, "deposit", "a", "b", receipts=("", SAME, "")), SEALED],
        [seen(0, "deposit", "a", "b", receipts_root="x", receipts=("x",) * 3), UNREAD],
        [seen(0, "deposit", "a", "b", receipts_root="x"), replace(SEALED, transactions=(*SEALED.transactions, "7d"))],
        [seen(0, "deposit", "a", "b", receipts=("x",) * 3), RewindAnnounced(1.0, "stream", 2, 0), SEALED],
    ],
    ids=["healthy", "no results", "some receipts", "not read", "refunds follow", "rewound"],
)
def test_no_alarm_without_a_contradiction(history):
    assert findings(*history) == ([], {})
