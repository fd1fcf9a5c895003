"""Checker tests on synthetic histories: a valid one passes, and each violation is caught by its own rule."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from flashblocks.chaos.checking.checker import (
    DISCARDED_BLOCK,
    DUPLICATE,
    EQUIVOCATION,
    FORK,
    GAP,
    LOST_FLASHBLOCK,
    LOST_TRANSACTION,
    NULL_PENDING,
    PENDING_DIVERGES,
    REORDERED,
    RULES_BY_GUARANTEE,
    STALE_EPOCH,
    STALE_PENDING,
    WITHDRAWN,
    check,
)
from flashblocks.chaos.history import (
    ActorRestored,
    ConnectionChanged,
    FaultInjected,
    FlashblockSeen,
    GapAnnounced,
    ObservedBlock,
    PendingRead,
    PreconfirmationInvalidated,
    RewindAnnounced,
    TransactionPreconfirmed,
    TransactionSent,
    read,
    write,
)

BLOCKS = 4
INDICES = 3


def seen(number, index, source="proxy", **changes):
    fields = {
        "at": float(10 * number + index),
        "source": source,
        "number": number,
        "index": index,
        "payload_id": f"id{number}",
        "parent_hash": f"h{number - 1}.{INDICES - 1}" if index == 0 else None,
        "block_hash": f"h{number}.{index}",
        "transactions": (f"t{number}.{index}.0", f"t{number}.{index}.1"),
        "epoch": 1,
    }
    return FlashblockSeen(**{**fields, **changes})


def sealed(number, source="node", **changes):
    transactions = tuple(f"t{number}.{index}.{k}" for index in range(INDICES) for k in (0, 1))
    fields = {
        "source": source,
        "number": number,
        "block_hash": f"h{number}.{INDICES - 1}",
        "parent_hash": f"h{number - 1}.{INDICES - 1}",
        "transactions": transactions,
    }
    return ObservedBlock(**{**fields, **changes})


def valid_history():
    stream = [seen(number, index, source) for number in range(1, BLOCKS) for index in range(INDICES) for source in "ab"]
    chain = [sealed(number, node) for node in ("n1", "n2") for number in range(1, BLOCKS)]
    clients = [TransactionSent(0.0, "t1.0.0"), TransactionPreconfirmed(1.0, "t1.0.0", 1)]
    return [
        *stream,
        *clients,
        FaultInjected(20.0, 1, "SIGKILL", "conductor", "sequencer-0", 7),
        ActorRestored(22.0, 1, 8),
        *chain,
    ]


def violated_rules(history):
    return {violation.rule for violation in check(history).violations}


def without(history, drop):
    return [event for event in history if not (isinstance(event, FlashblockSeen) and drop(event))]


def test_valid_history_passes():
    report = check(valid_history())
    assert report.passed, report.violations
    assert (report.flashblocks, report.blocks, report.transactions) == (9, 3, 18)


def test_open_block_is_not_checked():
    assert check(
        [*valid_history(), seen(4, 0, "a"), seen(4, 1, "a"), TransactionPreconfirmed(41.0, "t4.1.0", 4)]
    ).passed


def test_joining_mid_stream_is_not_a_gap():
    assert check(
        [event for event in valid_history() if not (isinstance(event, FlashblockSeen) and event.number == 1)]
    ).passed


def test_history_without_flashblocks_is_inconclusive():
    assert check([sealed(1)]).verdict == "inconclusive"


@pytest.mark.parametrize("change", [{"payload_id": "x"}, {"block_hash": "x"}, {"transactions": ("t2.1.1", "t2.1.0")}])
def test_two_bodies_at_one_position_are_equivocation(change):
    assert EQUIVOCATION in violated_rules([*valid_history(), seen(2, 1, "c", **change)])


def test_a_seen_transaction_missing_from_the_block_is_lost():
    history = [event for event in valid_history() if not (isinstance(event, ObservedBlock) and event.number == 2)]
    history += [sealed(2, node, transactions=("t2.0.0", "t2.0.1")) for node in ("n1", "n2")]
    report = check(history)
    assert report.count(LOST_TRANSACTION) == 4
    assert report.count(LOST_FLASHBLOCK) == 2


def test_a_block_that_was_not_read_leaves_its_preconfirmations_unchecked():
    history = [event for event in valid_history() if not (isinstance(event, ObservedBlock) and event.number == 2)]
    report = check(history)
    assert (report.verdict, report.tally.honoured, report.tally.unchecked) == ("inconclusive", 10, 5)


def test_receipt_for_unsealed_transaction_is_lost():
    assert violated_rules([*valid_history(), TransactionPreconfirmed(5.0, "t9", 2)]) == {LOST_TRANSACTION}


def test_detects_reordered_transactions():
    history = [event for event in valid_history() if not (isinstance(event, ObservedBlock) and event.number == 2)]
    swapped = ("t2.1.0", "t2.1.1", "t2.0.0", "t2.0.1", "t2.2.0", "t2.2.1")
    assert violated_rules([*history, sealed(2, transactions=swapped)]) == {REORDERED}


@pytest.mark.parametrize("change", [{"block_hash": "x"}, {"transactions": ()}])
def test_two_nodes_with_different_blocks_are_a_fork(change):
    assert FORK in violated_rules([*valid_history(), sealed(2, "n3", **change)])


def test_a_block_on_another_parent_is_a_fork():
    chain = [sealed(1, "n9"), sealed(2, "n9", parent_hash="x")]
    assert FORK in violated_rules([seen(1, 0), *chain])


def test_the_same_flashblock_twice_is_a_duplicate_at_that_subscriber():
    assert violated_rules([*valid_history(), seen(2, 1, "a")]) == {DUPLICATE}


@pytest.mark.parametrize("place", [(1, 1), (2, 0), (2, 1), (2, 2)])
def test_a_missing_index_is_a_gap_unless_announced(place):
    with_gap = without(valid_history(), lambda event: event.source == "a" and (event.number, event.index) == place)
    assert violated_rules(with_gap) == {GAP}
    number, index = place
    assert check([GapAnnounced(1.0, "a", number, index, index), *with_gap]).passed
    assert violated_rules([GapAnnounced(1.0, "b", number, index, index), *with_gap]) == {GAP}


def test_a_whole_missing_block_is_a_gap_unless_announced():
    with_gap = without(valid_history(), lambda event: event.source == "a" and event.number == 2)
    assert violated_rules(with_gap) == {GAP}
    assert check([GapAnnounced(1.0, "a", 2, 0, 0), *with_gap]).passed
    assert violated_rules([GapAnnounced(1.0, "a", 2, 1, 1), *with_gap]) == {GAP}
    assert check([GapAnnounced(1.0, "a", 1, INDICES, INDICES), *with_gap]).passed, "from a resumed position on"


def test_unstreamed_deposit_only_block_is_not_a_gap():
    def history(last_index, **changes):
        stream = [seen(1, index, "a") for index in range(last_index + 1)] + [seen(3, 0, "a")]
        return [*stream, sealed(1), sealed(2, **changes), sealed(3)]

    assert violated_rules(history(2)) == {GAP}
    assert violated_rules(history(2, deposits_only=True)) == set()
    assert violated_rules(history(1, deposits_only=True)) == {GAP}, "the tail of the previous block was not received"


@pytest.mark.parametrize("deposits_only", [True, False])
def test_replaced_unstreamed_block_implies_no_gap_in_its_parent(deposits_only):
    old = [*(seen(1, index, "a") for index in range(INDICES)), seen(3, 0, "a", parent_hash="old")]
    other = {"payload_id": "new", "epoch": 2, "transactions": ("t",), "block_hash": "new"}
    chain = [
        sealed(1, block_hash="new", transactions=("t",)),
        sealed(2, parent_hash="new", transactions=("d",), deposits_only=deposits_only),
    ]
    assert violated_rules([*old, rewound_at(35.0, number=0), seen(1, 0, "a", at=40.0, **other), *chain]) == set()


def test_going_backwards_is_a_gap():
    assert GAP in violated_rules([*valid_history(), seen(1, 9, "a", transactions=())])


def test_an_older_epoch_after_a_newer_one_is_stale():
    history = [seen(1, 0), seen(1, 1, epoch=2), seen(1, 2, epoch=1), sealed(1)]
    assert violated_rules(history) == {STALE_EPOCH}


def test_new_flashblock_from_deposed_leader_is_stale_on_any_stream():
    conductor_stream = [seen(1, 0, "a"), seen(1, 1, "a", epoch=2), seen(1, 2, "conductor", edge=False, epoch=1)]
    assert violated_rules([*conductor_stream, seen(1, 2, "a", epoch=2), sealed(1)]) == {STALE_EPOCH}


def test_flashblock_committed_before_claim_may_arrive_after_it():
    late = [seen(1, 0, "a"), seen(1, 1, "new conductor", edge=False, epoch=2), seen(1, 1, "a"), seen(1, 2, "a")]
    republished = [seen(1, index, "new conductor", edge=False, epoch=2) for index in range(INDICES)]
    assert check([*late, *republished, sealed(1)]).passed
    other = [seen(1, 2, "new conductor", edge=False, epoch=2, block_hash="other")]
    assert STALE_EPOCH in violated_rules([*late, *republished[:2], *other, sealed(1)])
    older = [seen(2, index, "new conductor", edge=False, epoch=2) for index in range(INDICES)]
    assert check([seen(1, 0, "a"), *older, seen(1, 1, "a"), seen(1, 2, "a"), sealed(1), sealed(2)]).passed


def test_conductor_may_repeat_or_delay_known_flashblocks():
    conductor_stream = [seen(n, i, "conductor", edge=False) for n in (1, 1, 2) for i in range(INDICES)]
    late = seen(1, 1, "other conductor", edge=False, epoch=1)
    assert check(
        [seen(1, 0, "x", epoch=1), *valid_history(), *conductor_stream, seen(3, 0, "a2", epoch=4), late]
    ).passed


@given(st.data())
def test_detects_any_single_dropped_flashblock(data):
    history = valid_history()
    candidates = [
        place
        for place, event in enumerate(history)
        if isinstance(event, FlashblockSeen) and 1 < event.number < BLOCKS - 1
    ]
    dropped = data.draw(st.sampled_from(candidates))
    assert not check(history[:dropped] + history[dropped + 1 :]).passed


def test_history_round_trips_through_file(tmp_path):
    history = [*valid_history(), GapAnnounced(1.0, "a", 1, 2, 3), ConnectionChanged(1.0, "a", False)]
    write(tmp_path / "history.jsonl", history)
    assert list(read(tmp_path / "history.jsonl")) == history


def pending(number, count=2, *, latest=1, at=25.0, source="rpc-0"):
    transactions = () if number is None else sealed(number).transactions[:count]
    return PendingRead(at, source, latest, number, transactions)


def test_pending_may_show_the_open_block_or_fall_through_to_latest():
    assert check([*valid_history(), pending(1, 6), pending(2), pending(2, 6)]).passed


def test_null_pending_is_a_violation():
    assert violated_rules([*valid_history(), pending(None)]) == {NULL_PENDING}


def test_pending_behind_latest_is_stale():
    assert violated_rules([*valid_history(), pending(1, latest=2)]) == {STALE_PENDING}


def test_regressing_pending_is_stale():
    """One node's `pending` never regresses, however long the stream is idle, unless the node restarts."""
    assert violated_rules([*valid_history(), pending(2, 3), pending(2, 2)]) == {STALE_PENDING}
    assert violated_rules([*valid_history(), pending(2, 3), pending(1, 6)]) == {STALE_PENDING}
    assert check([*valid_history(), pending(2, 3), pending(2, 2, source="rpc-1"), pending(2, 3, at=99.0)]).passed
    assert check(
        [*valid_history(), pending(2, 3), ConnectionChanged(26.0, "rpc-0", False), pending(1, 6, at=27.0)]
    ).passed


def test_pending_must_be_prefix_of_sealed_block():
    wrong = PendingRead(25.0, "rpc-0", 1, 2, ("t2.0.1", "t2.0.0"))
    assert violated_rules([*valid_history(), wrong]) == {PENDING_DIVERGES}


def test_invalidated_transaction_is_a_violation():
    assert violated_rules([*valid_history(), PreconfirmationInvalidated(25.0, "rpc-0", 2, ("t2.0.0",))]) == {WITHDRAWN}
    assert check([*valid_history(), PreconfirmationInvalidated(25.0, "rpc-0", 2, ())]).passed


def test_every_rule_belongs_to_one_guarantee():
    every = [rule for rules_of_one in RULES_BY_GUARANTEE.values() for rule in rules_of_one]
    assert len(every) == len(set(every))
    report = check([*valid_history(), pending(None), seen(2, 1, "a")])
    assert report.violated_guarantees() == (5, 6)


def without_hashes(history):
    return [replace(event, block_hash="") if isinstance(event, FlashblockSeen) else event for event in history]


def test_stream_without_hashes_is_checked_against_sealed_blocks():
    assert check(without_hashes(valid_history())).passed
    assert check(
        [*valid_history(), *without_hashes([seen(n, i, "subblocks") for n in (1, 2, 3) for i in range(INDICES)])]
    ).passed
    assert violated_rules(
        without(without_hashes(valid_history()), lambda event: (event.number, event.index) == (2, INDICES - 1))
    ) == {GAP}
    with_refund = [
        replace(event, transactions=(*event.transactions, "refunds")) if isinstance(event, ObservedBlock) else event
        for event in without_hashes(valid_history())
    ]
    assert violated_rules(with_refund) == {GAP}
    assert check(
        [replace(event, post_exec="refunds") if isinstance(event, FlashblockSeen) else event for event in with_refund]
    ).passed
    other = seen(2, 1, "c", block_hash="", transactions=("t",))
    assert EQUIVOCATION in violated_rules([*valid_history(), other])


def rewound_at(at=25.0, source="a", **changes):
    return RewindAnnounced(**{"at": at, "source": source, "epoch": 2, "number": 1, **changes})


def history_with_rewind(*announcements):
    """Return a history in which epoch 1 streams blocks 2 and 3, and epoch 2 then streams a different block 2."""
    old = [seen(number, index, source) for number in (1, 2, 3) for index in range(INDICES) for source in "ab"]
    other = {"payload_id": "new", "epoch": 2, "transactions": ("t",), "block_hash": "new"}
    new = [seen(2, 0, source, at=40.0, **other) for source in "ab"]
    chain = [sealed(1), sealed(2, transactions=("t",), block_hash="new")]
    rpc_events = [
        TransactionPreconfirmed(24.0, "t2.0.0", 2),
        PreconfirmationInvalidated(35.0, "rpc-node", 3, ("t3.0.0",)),
    ]
    return [*old, *rpc_events, *announcements, *new, *chain]


def test_announced_rewind_is_not_a_loss():
    assert violated_rules(history_with_rewind(rewound_at(35.0), rewound_at(35.1, "b"))) == set()


def test_detects_unannounced_rewind():
    assert violated_rules(history_with_rewind(rewound_at(35.0))) == {DUPLICATE}
    assert {EQUIVOCATION, LOST_FLASHBLOCK, LOST_TRANSACTION, WITHDRAWN} <= violated_rules(history_with_rewind())


def rewound_history(*events):
    return [*history_with_rewind(rewound_at(35.0), rewound_at(35.1, "b")), *events]


def test_node_that_has_received_a_rewind_must_not_answer_from_a_discarded_block():
    latest = PendingRead(35.2, "rpc-0", 2, 2, ("t",), "old", rewind_epoch=0)
    pending = PendingRead(35.2, "rpc-0", 1, 2, ("t2.0.0",), rewind_epoch=0)
    receipt = TransactionPreconfirmed(35.2, "t2.0.0", 2, rewind_epoch=0)
    for response, rule in ((latest, DISCARDED_BLOCK), (pending, PENDING_DIVERGES), (receipt, LOST_TRANSACTION)):
        assert violated_rules(rewound_history(response)) == set()
        assert violated_rules(rewound_history(replace(response, rewind_epoch=2))) == {rule}
        assert violated_rules(rewound_history(replace(response, rewind_epoch=None))) == set()
        assert violated_rules(rewound_history(replace(response, rewind_epoch=None, at=40.1))) == {rule}


def test_pending_may_regress_once_for_a_rewind_but_not_for_its_repetition():
    def read(at, number, rewind_epoch):
        return PendingRead(at, "rpc-0", 1, number, (), rewind_epoch=rewind_epoch)

    assert violated_rules(rewound_history(read(34.0, 3, 0), read(36.0, 2, 2))) == set()
    assert violated_rules(rewound_history(read(34.0, 3, 0), read(34.9, 2, 0))) == {STALE_PENDING}
    assert violated_rules(rewound_history(read(34.0, 3, None), read(34.9, 2, None))) == set()
    assert violated_rules(rewound_history(read(20.0, 3, None), read(21.0, 2, None))) == {STALE_PENDING}
    assert violated_rules(rewound_history(read(36.0, 3, 2), rewound_at(36.5), read(37.0, 2, 2))) == {STALE_PENDING}


def test_invalidation_long_before_a_rewind_is_not_explained_by_it():
    assert violated_rules(rewound_history(PreconfirmationInvalidated(29.0, "rpc-0", 3, ("t3.0.0",)))) == {WITHDRAWN}


def test_detects_equivocation_among_discarded_flashblocks():
    assert violated_rules(rewound_history(seen(3, 1, "c", transactions=("other",)))) == {EQUIVOCATION}


def test_empty_flashblock_after_a_reconnect_does_not_make_a_gap_without_block_hashes():
    stream = [seen(1, 0), ConnectionChanged(11.0, "proxy", True, False), seen(1, 2, transactions=()), seen(2, 0)]
    hashless = [replace(each, block_hash="") if isinstance(each, FlashblockSeen) else each for each in stream]
    assert check([*hashless, sealed(1)]).passed
