"""The outcome of each preconfirmation: honoured, broken, or unchecked because its block was not read.

A preconfirmation is a transaction, other than a deposit, in a flashblock that a client received. A stream that restarts
a block repeats its indices; the transactions of every version count.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Literal

import msgspec

from flashblocks.chaos.history import FlashblockSeen, ObservedBlock

Fate = Literal["lost", "moved", "reordered"]


class BrokenPreconfirmation(msgspec.Struct, frozen=True):
    """A transaction that was streamed in block `number`, and was sealed in no block, another one or another order."""

    transaction: str
    fate: Fate
    number: int
    sealed_in: int | None

    def __str__(self) -> str:
        where = f" to block {self.sealed_in}" if self.fate == "moved" else ""
        return f"{self.transaction}, preconfirmed in block {self.number}: {self.fate}{where}"


class Tally(msgspec.Struct, frozen=True):
    """Counts of preconfirmations by outcome, and of the blocks and flashblocks that were compared."""

    blocks: int = 0
    flashblocks: int = 0
    unchecked_flashblocks: int = 0
    honoured: int = 0
    lost: int = 0
    moved: int = 0
    reordered: int = 0
    unchecked: int = 0

    def __add__(self, other: Tally) -> Tally:
        return Tally(*map(sum, zip(msgspec.structs.astuple(self), msgspec.structs.astuple(other), strict=True)))

    @property
    def broken(self) -> int:
        """The number of preconfirmations that were lost, moved or reordered."""
        return self.lost + self.moved + self.reordered

    @property
    def seen(self) -> int:
        """The number of preconfirmations."""
        return self.honoured + self.broken + self.unchecked


class BlockOutcome(msgspec.Struct, frozen=True):
    """The comparison of one block's flashblocks with the sealed block.

    `misplaced` has each transaction that was not sealed as streamed, with the index of its flashblock. It includes
    deposits, which `tally` and `broken` do not.
    """

    number: int
    tally: Tally
    broken: tuple[BrokenPreconfirmation, ...] = ()
    misplaced: tuple[tuple[int, BrokenPreconfirmation], ...] = ()


def compare_blocks(seen: Iterable[FlashblockSeen], chain: Mapping[int, ObservedBlock]) -> list[BlockOutcome]:
    """Return the outcome of each streamed block, in ascending order."""
    by_block: dict[int, list[FlashblockSeen]] = defaultdict(list)
    for event in seen:
        by_block[event.number].append(event)
    sealed_in = {transaction: number for number, block in chain.items() for transaction in block.transactions}
    outcomes = []
    late: set[str] = set()
    for number, events in sorted(by_block.items()):
        outcomes.append(_compare_block(events, chain.get(number), sealed_in, late))
        late.update(each.transaction for _, each in outcomes[-1].misplaced if each.fate == "moved")
    return outcomes


def format_outcomes(seen: int, honoured: int, broken: int, unchecked: int) -> str:
    """Format the three outcomes of a run's preconfirmations."""
    if not seen:
        return "no preconfirmation was checked"
    return f"{seen} preconfirmation{'s' * (seen > 1)}: {honoured} honoured, {broken} broken, {unchecked} unchecked"


def total(outcomes: Iterable[BlockOutcome], last_block: int) -> Tally:
    """Add up the outcomes. A block after `last_block` is outside the run, and counts only if it was checked."""
    return sum((each.tally for each in outcomes if each.tally.blocks or each.number <= last_block), Tally())


def _compare_block(
    flashblocks: Sequence[FlashblockSeen], block: ObservedBlock | None, sealed_in: Mapping[str, int], late: Set[str]
) -> BlockOutcome:
    """Compare one block. `late` are the transactions that earlier blocks preconfirmed, which may precede its own."""
    number = flashblocks[0].number
    index_of: dict[str, int] = {}  # in the streamed order
    for event in sorted(flashblocks, key=lambda each: each.index):
        for transaction in event.transactions:
            index_of.setdefault(transaction, event.index)
    preconfirmed = {transaction for event in flashblocks for transaction in event.preconfirmed}
    indices = {event.index for event in flashblocks}
    if block is None:
        return BlockOutcome(number, Tally(unchecked_flashblocks=len(indices), unchecked=len(preconfirmed)))
    own = (each for each in block.transactions if each in index_of or each not in late)
    positions = {transaction: position for position, transaction in enumerate(own)}
    in_order = _longest_increasing([positions[each] for each in index_of if each in positions])
    fates: dict[str, Fate] = {
        each: "reordered" if each in positions else "moved" if each in sealed_in else "lost"
        for each in index_of
        if positions.get(each) not in in_order
    }
    fates = fates or dict.fromkeys(_displaced(index_of, indices, positions), "reordered")
    misplaced = tuple(
        (
            index_of[each],
            BrokenPreconfirmation(each, fate, number, number if each in positions else sealed_in.get(each)),
        )
        for each, fate in fates.items()
    )
    broken = tuple(each for _, each in misplaced if each.transaction in preconfirmed)
    counts: dict[str, int] = {fate: sum(each.fate == fate for each in broken) for fate in set(fates.values())}
    tally = Tally(blocks=1, flashblocks=len(indices), honoured=len(preconfirmed) - len(broken), **counts)
    return BlockOutcome(number, tally, broken, misplaced)


def _displaced(index_of: Mapping[str, int], indices: set[int], positions: Mapping[str, int]) -> Iterator[str]:
    """Yield the transactions that were sealed behind one that no flashblock announced before them.

    What lies between two transactions is known only if every flashblock between them was received.
    """
    previous_index, previous_position = 0, -1
    is_displaced = False
    for transaction, index in index_of.items():
        if positions[transaction] != previous_position + 1 and not is_displaced:
            is_displaced = all(each in indices for each in range(previous_index, index))
        if is_displaced:
            yield transaction
        previous_index, previous_position = index, positions[transaction]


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
