from flashblocks.chaos.checking.checker import check
from flashblocks.chaos.history import FlashblockSeen, ObservedBlock


def seen(number, index, transactions):
    return FlashblockSeen(0.0, "stream", number, index, "0x04", None, "", tuple(transactions))


def sealed(number, transactions):
    return ObservedBlock("node", number, "", "", tuple(transactions))


def fates(*history):
    report = check(history)
    return report.tally.seen, {each.transaction: (each.fate, each.sealed_in) for each in report.broken}


def test_tells_lost_from_moved_and_counts_the_fewest_as_reordered():
    history = seen(1, 0, "0"), seen(1, 1, "abc"), seen(1, 2, "def"), sealed(1, "9bcda"), sealed(2, "8e")
    assert fates(*history) == (6, {"a": ("reordered", 1), "e": ("moved", 2), "f": ("lost", None)})


def test_both_versions_of_a_restarted_block_count():
    history = seen(1, 0, "0"), seen(1, 1, "a"), seen(1, 0, "9"), seen(1, 1, "bc"), sealed(1, "9b")
    assert fates(*history) == (3, {"a": ("lost", None), "c": ("lost", None)})


def test_open_block_is_not_judged():
    assert fates(seen(1, 0, "0a"), sealed(1, "0a"), seen(2, 1, "b")) == (1, {})


def test_transaction_inserted_ahead_reorders_those_behind_it():
    history = seen(1, 0, "0"), seen(1, 1, "a"), seen(1, 2, "bc"), sealed(1, "0axbc")
    assert fates(*history) == (3, {"b": ("reordered", 1), "c": ("reordered", 1)})


def test_transaction_of_a_flashblock_that_was_not_received_is_no_insertion():
    assert fates(seen(1, 1, "a"), seen(1, 3, "bc"), sealed(1, "0axbc")) == (3, {})
