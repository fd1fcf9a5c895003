"""The outcome of each preconfirmation: honoured, broken, or unchecked because its block was not read.

A preconfirmation is a transaction, other than a deposit, in a flashblock that a client received. A stream that restarts
a block repeats its indices; the transactions of every version count.

Results are compared in a block whose transactions are all in their places, since any other change shifts the gas.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Literal

import msgspec

from flashblocks.chaos.history import FlashblockSeen, ObservedBlock

Fate = Literal["lost", "moved", "reordered", "changed"]


class BrokenPreconfirmation(msgspec.Struct, frozen=True):
    """A transaction that was streamed in block `number`, and was not sealed like that.

    It is in no block (lost), another block (moved) or another order (reordered), or has another result (changed).
    """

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
    changed: int = 0
    unread_receipts: int = 0
    """The preconfirmations that were streamed with a receipt, in a block whose receipts were not read."""

    def __add__(self, other: Tally) -> Tally:
        return Tally(*map(sum, zip(msgspec.structs.astuple(self), msgspec.structs.astuple(other), strict=True)))

    @property
    def broken(self) -> int:
        """The number of preconfirmations that were lost, moved, reordered or changed."""
        return self.lost + self.moved + self.reordered + self.changed

    @property
    def seen(self) -> int:
        """The number of preconfirmations."""
        return self.honoured + self.broken + self.unchecked


class BlockOutcome(msgspec.Struct, frozen=True):
    """The comparison of one block's flashblocks with the sealed block.

    `misplaced` has each transaction that was not sealed as streamed, with the index of its flashblock. It includes
    deposits, which `tally` and `broken` do not. `differences` describes each published result that the sealed block
    contradicts.
    """

    number: int
    tally: Tally
    broken: tuple[BrokenPreconfirmation, ...] = ()
    misplaced: tuple[tuple[int, BrokenPreconfirmation], ...] = ()
    differences: tuple[str, ...] = ()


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


def format_unread_receipts(count: int) -> str:
    """Say what a run could not see of its preconfirmations' results."""
    return (
        f"{count} streamed receipts were not compared, only receipts roots: the node did not serve eth_getBlockReceipts"
    )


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
    changes = {} if fates else _changed_receipts(flashblocks, block) or _changed_root(flashblocks, block)
    changed = (BrokenPreconfirmation(transaction, "changed", number, number) for transaction in changes)
    broken = tuple(each for each in (*(each for _, each in misplaced), *changed) if each.transaction in preconfirmed)
    counts: dict[str, int] = {fate: count for fate, count in Counter(each.fate for each in broken).items()}
    if not block.receipts:
        with_receipt = {each for event in flashblocks if any(event.receipts) for each in event.preconfirmed}
        counts["unread_receipts"] = len(with_receipt)
    tally = Tally(blocks=1, flashblocks=len(indices), honoured=len(preconfirmed) - len(broken), **counts)
    return BlockOutcome(number, tally, broken, misplaced, tuple(dict.fromkeys(changes.values())))


def _changed_receipts(flashblocks: Sequence[FlashblockSeen], block: ObservedBlock) -> dict[str, str]:
    """Describe each published receipt that differs from the sealed one, by transaction."""
    sealed = dict(zip(block.transactions, block.receipts, strict=False))
    return {
        transaction: f"{event.number}/{event.index}: {transaction} was published with {receipt}, "
        f"and sealed with {sealed[transaction]}"
        for event in flashblocks
        for transaction, receipt in zip(event.transactions, event.receipts, strict=False)
        if receipt and sealed.get(transaction, receipt) != receipt
    }


def _changed_root(flashblocks: Sequence[FlashblockSeen], block: ObservedBlock) -> dict[str, str]:
    """Describe a flashblock that completes the sealed block with another receipts root, for all its transactions.

    That needs no receipts, but does not tell which of them differ.
    """
    built: dict[tuple[str, int], tuple[str, ...]] = {}  # the block so far, by subscriber and index
    for event in flashblocks:
        before = built.get((event.source, event.index - 1)) if event.index else ()
        if before is None:
            continue
        if not event.index:  # the stream may have restarted the block
            built = {key: transactions for key, transactions in built.items() if key[0] != event.source}
        built[event.source, event.index] = transactions = before + event.transactions
        roots = event.receipts_root, block.receipts_root
        is_complete = transactions + (event.post_exec,) * bool(event.post_exec) == block.transactions
        if is_complete and all(roots) and roots[0] != roots[1]:
            text = f"{event.number}/{event.index} has the receipts root {roots[0]}, and the sealed block {roots[1]}"
            return dict.fromkeys(transactions, text)
    return {}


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
