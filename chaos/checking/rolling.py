"""Run the checker on a history that never ends, in bounded memory. This module has no rules of its own.

Events are kept by block. `update` checks the blocks that have new events, with enough of their predecessors as context.
More evidence never makes the checker withdraw a violation, so each is reported as soon as it is found.
"""

from __future__ import annotations

from collections import Counter
from itertools import chain, count, islice
from typing import Final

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


class _Block(msgspec.Struct):
    """What is known about one block number."""

    events: list[tuple[int, HistoryEvent]] = []  # each with its position in the history
    is_streamed: bool = False
    sealed: dict[str, ObservedBlock] = {}  # by node
    read_at: int = 0  # the position in the history at which a node last served it
    outcome: BlockOutcome | None = None


class RollingChecker:
    """Checks a growing history. It does not follow announced rewinds; call `forget_above` for them."""

    def __init__(self) -> None:
        self._evidence = Evidence()
        self._blocks: dict[int, _Block] = {}
        self._positions = count(1)
        self._changed: set[int] = set()
        self._reported: dict[Violation, tuple[int, int]] = {}  # how often, and the newest block at that time
        self._dropped = Tally()
        self._dropped_up_to = -1  # the newest streamed block that was dropped
        self._streaming = -1  # the block of the last flashblock

    def record(self, event: HistoryEvent) -> None:
        """Take the next event of the history."""
        self._evidence.record(event)
        number = self._streaming
        if isinstance(event, FlashblockSeen | ObservedBlock):
            number = event.number
        elif isinstance(event, PendingRead):
            number = max(event.number or 0, event.latest)
        block = self._blocks.setdefault(number, _Block())
        position = next(self._positions)
        if isinstance(event, FlashblockSeen):
            self._streaming = number
            block.is_streamed = number > self._dropped_up_to
        elif isinstance(event, ObservedBlock):
            block.read_at = position
            if block.sealed.get(event.source) == event:
                return
            block.sealed[event.source] = event
            self._changed.update(self._blocks_that_lost(event))
        block.events.append((position, event))
        self._changed.add(number)

    def missing_blocks(self, head: int) -> list[int]:
        """Return the numbers of the blocks up to `head` that should be read next.

        These are the streamed blocks, those that a reorg may have replaced, and those between the others.
        """
        known = {number: each for number, each in self._blocks.items() if each.is_streamed or each.sealed}
        streamed = sorted(number for number, each in known.items() if not each.sealed)
        replaced = [
            number if each.read_at < child.read_at else number + 1
            for number, each in known.items()
            if each.sealed and (child := known.get(number + 1)) and child.sealed
            if next(iter(each.sealed.values())).block_hash != next(iter(child.sealed.values())).parent_hash
        ]
        between = (number for number in range(head, min(known, default=head), -1) if number not in known)
        return list(islice((each for each in chain(replaced, streamed, between) if each <= head), MISSING_BLOCKS_MAX))

    def update(self) -> list[Violation]:
        """Check what has changed, and return the violations that were not returned before."""
        if not self._changed:
            return []
        changed, self._changed = min(self._changed), set()
        numbers = sorted(self._blocks)
        context = [number for number in numbers if number < changed and self._blocks[number].is_streamed]
        first = min([changed - 1, *context[-CONTEXT_BLOCKS:]])
        for outcome in reversed(self.outcomes()):  # a block's order depends on what earlier ones left over
            if any(each.sealed_in is not None and each.sealed_in >= first for _, each in outcome.misplaced):
                first = min(first, outcome.number)
        events = sorted(each for number in numbers if number >= first for each in self._blocks[number].events)
        report = check(event for _, event in events)
        for outcome in report.outcomes:
            if outcome.number >= changed and self._blocks[outcome.number].is_streamed:
                self._blocks[outcome.number].outcome = outcome
        found: list[Violation] = []
        for violation, times in Counter(report.violations).items():
            before, _ = self._reported.get(violation, (0, 0))
            found += [violation] * (times - before)
            self._reported[violation] = max(times, before), numbers[-1]
        self._drop_old_blocks(numbers)
        return found

    def outcomes(self) -> list[BlockOutcome]:
        """Return the outcomes of the streamed blocks that are still kept, as of the last `update`."""
        return [each.outcome for _, each in sorted(self._blocks.items()) if each.outcome is not None]

    def tally(self, last_block: int | None = None) -> Tally:
        """Return the counts of the whole history, as of the last `update`.

        Without a recorded end, the run ends with `last_block`, by default the last one that was streamed in full.
        """
        if self._evidence.last_block is not None:
            last_block = self._evidence.last_block
        return self._dropped + total(self.outcomes(), self._streaming - 1 if last_block is None else last_block)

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
        self._dropped += total((each.outcome for each in replaced if each.outcome is not None), -1)
        self._changed = {each for each in self._changed if each <= number}
        self._dropped_up_to = min(self._dropped_up_to, number)
        self._streaming = min(self._streaming, number)
        self._evidence.forget_above(number)

    def _blocks_that_lost(self, sealed: ObservedBlock) -> list[int]:
        """Return the blocks whose lost preconfirmations are in `sealed`."""
        outcomes = [each.outcome for each in self._blocks.values() if each.outcome and each.outcome.tally.lost]
        included = set(sealed.transactions) if outcomes else set()
        return [each.number for each in outcomes if any(lost.transaction in included for lost in each.broken)]

    def _drop_old_blocks(self, numbers: list[int]) -> None:
        kept = sum(len(each.events) for each in self._blocks.values())
        for number in numbers:
            block = self._blocks[number]
            is_needed = (block.is_streamed and not block.sealed) or number == self._streaming
            if kept <= (EVENTS_MAX if is_needed else EVENTS_KEPT):
                break
            kept -= len(self._blocks.pop(number).events)
            if block.outcome is not None:
                self._dropped += block.outcome.tally
                self._dropped_up_to = number
        oldest = min(self._blocks, default=0)
        self._reported = {violation: seen for violation, seen in self._reported.items() if seen[1] >= oldest}
