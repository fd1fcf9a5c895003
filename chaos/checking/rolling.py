"""Run the checker on a history that never ends, in bounded memory. This module has no rules of its own.

Events are kept by block. `update` checks the blocks that have new events, with enough of their predecessors as context.
More evidence never makes the checker withdraw a violation, so each is reported as soon as it is found.
"""

from collections import Counter
from collections.abc import Iterable
from itertools import chain, count, islice
from typing import Final, NamedTuple

import msgspec

from flashblocks.chaos.checking.checker import Violation, check
from flashblocks.chaos.checking.evidence import Evidence
from flashblocks.chaos.checking.preconfirmations import BlockOutcome, Tally, total
from flashblocks.chaos.history import FlashblockSeen, HistoryEvent, ObservedBlock, PendingRead

EVENTS_KEPT: Final = 1024
"""Checked blocks are dropped beyond this many events, which is two to three minutes of one stream."""
EVENTS_MAX: Final = 4096
"""Beyond this many events, blocks are dropped even if no node has served them. They remain unchecked."""
CONTEXT_BLOCKS: Final = 2
MISSING_BLOCKS_MAX: Final = 64
NO_BLOCK: Final = -1
"""A number below every block's."""


class _Recorded(NamedTuple):
    """An event, which sorts by its unique position in the history."""

    position: int
    event: HistoryEvent


class _Block(msgspec.Struct):
    """What is known about one block number."""

    events: list[_Recorded] = []
    is_streamed: bool = False
    sealed: dict[str, ObservedBlock] = {}  # by node
    read_position: int = 0  # in the history, when a node last served it
    outcome: BlockOutcome | None = None

    def is_parent_of(self, child: _Block) -> bool:
        """Compare two sealed blocks, each as the first node that served it has it."""
        return next(iter(self.sealed.values())).block_hash == next(iter(child.sealed.values())).parent_hash


class _Occurrences(NamedTuple):
    """How often a violation was reported, and the newest block when the checker last found it."""

    times: int
    newest_block: int


class _ReportedViolations:
    """The violations that were already returned. Checks overlap, so the checker finds each of them repeatedly."""

    def __init__(self) -> None:
        self._occurrences: dict[Violation, _Occurrences] = {}

    def __len__(self) -> int:
        return len(self._occurrences)

    def add(self, violations: Iterable[Violation], newest_block: int) -> list[Violation]:
        """Take the result of a check, and return the violations that are new, or occur more often than before."""
        new: list[Violation] = []
        for violation, times in Counter(violations).items():
            times_before = self._occurrences[violation].times if violation in self._occurrences else 0
            new += [violation] * (times - times_before)
            self._occurrences[violation] = _Occurrences(max(times, times_before), newest_block)
        return new

    def forget_before(self, oldest_block: int) -> None:
        """Forget the violations that cannot be found again, because their blocks were dropped."""
        self._occurrences = {key: each for key, each in self._occurrences.items() if each.newest_block >= oldest_block}


class RollingChecker:
    """Checks a growing history. It does not follow announced rewinds; call `forget_above` for them."""

    def __init__(self) -> None:
        self._evidence = Evidence()
        self._blocks: dict[int, _Block] = {}
        self._positions = count(1)
        self._changed_blocks: set[int] = set()  # since the last update
        self._reported = _ReportedViolations()
        self._dropped_tally = Tally()
        self._last_dropped_block = NO_BLOCK  # of those with an outcome; a late flashblock must not count it again
        self._streaming_block = NO_BLOCK  # of the last flashblock

    def record(self, event: HistoryEvent) -> None:
        """Take the next event of the history."""
        self._evidence.record(event)
        number = self._block_number_of(event)
        block = self._blocks.setdefault(number, _Block())
        position = next(self._positions)
        if isinstance(event, FlashblockSeen):
            self._streaming_block = number
            block.is_streamed = number > self._last_dropped_block
        elif isinstance(event, ObservedBlock):
            block.read_position = position
            if block.sealed.get(event.source) == event:
                return
            block.sealed[event.source] = event
            self._changed_blocks.update(self._blocks_that_lost(event))
        block.events.append(_Recorded(position, event))
        self._changed_blocks.add(number)

    def _block_number_of(self, event: HistoryEvent) -> int:
        if isinstance(event, FlashblockSeen | ObservedBlock):
            return event.number
        if isinstance(event, PendingRead):
            return max(event.number or 0, event.latest)
        return self._streaming_block

    def missing_blocks(self, head: int) -> list[int]:
        """Return the numbers of the blocks up to `head` that should be read next.

        These are the streamed blocks, those that a reorg may have replaced, and those between the others.
        """
        known = {number: each for number, each in self._blocks.items() if each.is_streamed or each.sealed}
        streamed = sorted(number for number, each in known.items() if not each.sealed)
        replaced = [
            number if each.read_position < child.read_position else number + 1  # the one that was read earlier
            for number, each in known.items()
            if each.sealed and (child := known.get(number + 1)) and child.sealed and not each.is_parent_of(child)
        ]
        between = (number for number in range(head, min(known, default=head), -1) if number not in known)
        return list(islice((each for each in chain(replaced, streamed, between) if each <= head), MISSING_BLOCKS_MAX))

    def update(self) -> list[Violation]:
        """Check what has changed, and return the violations that were not returned before."""
        if not self._changed_blocks:
            return []
        first_changed = min(self._changed_blocks)
        self._changed_blocks.clear()
        first_checked = self._start_of_context(first_changed)
        recorded = [each for number, block in self._blocks.items() if number >= first_checked for each in block.events]
        report = check(each.event for each in sorted(recorded))
        for outcome in report.outcomes:
            if outcome.number >= first_changed and self._blocks[outcome.number].is_streamed:
                self._blocks[outcome.number].outcome = outcome
        new = self._reported.add(report.violations, newest_block=max(self._blocks))
        self._drop_old_blocks()
        return new

    def _start_of_context(self, first_changed: int) -> int:
        """Return the first block whose events the checker needs, to check the blocks from `first_changed` on."""
        earlier = sorted(number for number, each in self._blocks.items() if number < first_changed and each.is_streamed)
        first = min([first_changed - 1, *earlier[-CONTEXT_BLOCKS:]])
        for outcome in reversed(self.outcomes()):  # a block's order depends on what earlier ones left over
            if any(each.sealed_in is not None and each.sealed_in >= first for _index, each in outcome.misplaced):
                first = min(first, outcome.number)
        return first

    def outcomes(self) -> list[BlockOutcome]:
        """Return the outcomes of the streamed blocks that are still kept, as of the last `update`."""
        return [each.outcome for _, each in sorted(self._blocks.items()) if each.outcome is not None]

    def tally(self, last_block: int | None = None) -> Tally:
        """Return the counts of the whole history, as of the last `update`.

        Without a recorded end, the run ends with `last_block`, by default the last one that was streamed in full.
        """
        if self._evidence.last_block is not None:
            last_block = self._evidence.last_block
        elif last_block is None:
            last_block = self._streaming_block - 1
        return self._dropped_tally + total(self.outcomes(), last_block)

    def is_complete(self, head: int) -> bool:
        """Return whether the run has ended, its blocks were all read, and every subscriber has received more."""
        last_block = self._evidence.last_block
        is_read = last_block is not None and last_block <= head and not self.missing_blocks(head)
        return is_read and not self._evidence.silent

    def doubts(self, last_block: int | None = None, *, needs_transactions: bool = True) -> list[str]:
        """Return every reason for which the history cannot pass."""
        return self._evidence.doubts(self.tally(last_block), needs_transactions=needs_transactions)

    def forget_above(self, number: int) -> None:
        """Forget the blocks that an announced rewind or a restore has replaced. Those that were checked still count."""
        replaced = [self._blocks.pop(each) for each in list(self._blocks) if each > number]
        self._dropped_tally += total((each.outcome for each in replaced if each.outcome is not None), NO_BLOCK)
        self._changed_blocks = {each for each in self._changed_blocks if each <= number}
        self._last_dropped_block = min(self._last_dropped_block, number)
        self._streaming_block = min(self._streaming_block, number)
        self._evidence.forget_above(number)

    def _blocks_that_lost(self, sealed: ObservedBlock) -> list[int]:
        """Return the blocks whose lost preconfirmations are in `sealed`."""
        outcomes = [each.outcome for each in self._blocks.values() if each.outcome and each.outcome.tally.lost]
        included = set(sealed.transactions) if outcomes else set()
        return [each.number for each in outcomes if any(lost.transaction in included for lost in each.broken)]

    def _drop_old_blocks(self) -> None:
        event_count = sum(len(each.events) for each in self._blocks.values())
        for number in sorted(self._blocks):
            block = self._blocks[number]
            is_needed = (block.is_streamed and not block.sealed) or number == self._streaming_block
            if event_count <= (EVENTS_MAX if is_needed else EVENTS_KEPT):
                break
            event_count -= len(self._blocks.pop(number).events)
            if block.outcome is not None:
                self._dropped_tally += block.outcome.tally
                self._last_dropped_block = number
        self._reported.forget_before(min(self._blocks, default=0))
