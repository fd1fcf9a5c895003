"""The fate of each streamed transaction, also on a stream that restarts a block and so repeats its indices."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Sequence
from typing import Literal

import msgspec

from flashblocks.chaos.checking.rewinds import RewindIndex
from flashblocks.chaos.history import FlashblockSeen, HistoryEvent, ObservedBlock


class BrokenPreconfirmation(msgspec.Struct, frozen=True):
    """A transaction that was streamed in block `number`, and was sealed in no block, another one or another order."""

    transaction: str
    fate: Literal["lost", "moved", "reordered"]
    number: int
    sealed_in: int | None

    def __str__(self) -> str:
        where = f" to block {self.sealed_in}" if self.fate == "moved" else ""
        return f"{self.transaction}, preconfirmed in block {self.number}: {self.fate}{where}"


def check_preconfirmations(history: Sequence[HistoryEvent]) -> tuple[int, list[BrokenPreconfirmation]]:
    """Return how many transactions were streamed for the sealed blocks, and those that were not sealed as streamed.

    A block's first transaction, the L1 attributes, belongs to no user and does not count.
    """
    chain = {event.number: event for event in history if isinstance(event, ObservedBlock)}
    sealed = {each: (number, at) for number, block in chain.items() for at, each in enumerate(block.transactions)}
    seen = [event for event in history if isinstance(event, FlashblockSeen) and event.edge and event.number in chain]
    streamed: dict[str, int] = {}
    for event in RewindIndex(history).not_rewound(seen):
        for transaction in event.transactions[event.index == 0 :]:
            streamed.setdefault(transaction, event.number)
    broken = []
    kept: dict[int, list[str]] = defaultdict(list)
    for transaction, number in streamed.items():
        if transaction not in sealed:
            broken.append(BrokenPreconfirmation(transaction, "lost", number, None))
        elif sealed[transaction][0] != number:
            broken.append(BrokenPreconfirmation(transaction, "moved", number, sealed[transaction][0]))
        else:
            kept[number].append(transaction)
    for number, transactions in kept.items():
        in_order = _longest_increasing([sealed[each][1] for each in transactions])
        out_of_order = [each for each in transactions if sealed[each][1] not in in_order]
        broken += [BrokenPreconfirmation(each, "reordered", number, number) for each in out_of_order]
    return len(streamed), sorted(broken, key=lambda each: each.number)


def _longest_increasing(values: Sequence[int]) -> set[int]:
    """Return the most distinct values that are in ascending order, so that the fewest count as reordered."""
    ends: list[int] = []  # the lowest last value of a run, by length
    previous: dict[int, int | None] = {}
    for value in values:
        length = bisect_left(ends, value)
        previous[value] = ends[length - 1] if length else None
        ends[length : length + 1] = [value]
    found = set()
    last = ends[-1] if ends else None
    while last is not None:
        found.add(last)
        last = previous[last]
    return found
