"""Check a recorded history against the system's guarantees. This module never contacts the cluster.

Each rule covers a guarantee in docs/design/architecture.md (see `RULES_BY_GUARANTEE`):

1. Each (block, index) has one body.
2. Streamed transactions are in the sealed block, in the same order and with the same results.
3. Every node has the same sealed block at each height.
4. No flashblock of an older leader epoch follows one of a newer epoch.
5. Every subscriber receives indices 0, 1, 2 … exactly once.
6. `pending` is never null, never behind `latest`, and never silently stale.

Every command that gives a verdict uses these rules. What was not observed is never a violation, but a doubt.
"""

from collections.abc import Iterable, Mapping, Sequence, Set

import msgspec

from flashblocks.chaos.checking.evidence import PASS, Evidence, Verdict, verdict_of
from flashblocks.chaos.checking.preconfirmations import (
    BlockOutcome,
    BrokenPreconfirmation,
    Tally,
    compare_blocks,
    total,
)
from flashblocks.chaos.checking.rewinds import KEPT, RewindIndex, StreamEvent
from flashblocks.chaos.history import (
    ConnectionChanged,
    FlashblockSeen,
    GapAnnounced,
    HistoryEvent,
    MessageUnreadable,
    ObservedBlock,
    PendingRead,
    PreconfirmationInvalidated,
    RewindAnnounced,
    TransactionPreconfirmed,
)

EQUIVOCATION = "equivocation"
LOST_FLASHBLOCK = "lost flashblock"
LOST_TRANSACTION = "lost transaction"
REORDERED = "reordered"
CHANGED_RESULT = "changed result"
FORK = "fork"
DISCARDED_BLOCK = "discarded block served"
DUPLICATE = "duplicate"
GAP = "gap"
STALE_EPOCH = "stale epoch"
NULL_PENDING = "null pending"
STALE_PENDING = "stale pending"
PENDING_DIVERGES = "pending diverges"
WITHDRAWN = "withdrawn"
CAME_LATER = "came later"
UNREADABLE = "unreadable"

RULES_BY_GUARANTEE = {
    1: (EQUIVOCATION,),
    2: (LOST_FLASHBLOCK, LOST_TRANSACTION, CAME_LATER, REORDERED, CHANGED_RESULT, WITHDRAWN),
    3: (FORK, DISCARDED_BLOCK),
    4: (STALE_EPOCH,),
    5: (GAP, DUPLICATE, UNREADABLE),
    6: (NULL_PENDING, STALE_PENDING, PENDING_DIVERGES),
}
"""The rules that check each numbered guarantee."""

GAPS_LISTED_MAX = 1000
"""Far more than a block's flashblocks. It limits the cost of an absurd index."""

Position = tuple[int, int]
"""(block number, flashblock index)."""


class Violation(msgspec.Struct, frozen=True):
    """A violated guarantee: the name of the rule and a description of the violation."""

    rule: str
    text: str


class CheckReport(msgspec.Struct, frozen=True):
    """The checker's result for one history. `doubts` are the reasons for which it cannot pass without violations."""

    violations: tuple[Violation, ...]
    flashblocks: int
    blocks: int
    transactions: int
    doubts: tuple[str, ...] = ()
    tally: Tally = Tally()
    outcomes: tuple[BlockOutcome, ...] = ()

    @property
    def verdict(self) -> Verdict:
        """Whether the history passes, fails or is inconclusive."""
        return verdict_of(self.violations, self.doubts)

    @property
    def passed(self) -> bool:
        """Whether the history has neither violations nor doubts."""
        return self.verdict == PASS

    @property
    def broken(self) -> list[BrokenPreconfirmation]:
        """The preconfirmations that were lost, moved, reordered or changed."""
        return [each for outcome in self.outcomes for each in outcome.broken]

    def violated_guarantees(self) -> tuple[int, ...]:
        """Return the numbers of the violated guarantees."""
        return tuple(number for number, rules in RULES_BY_GUARANTEE.items() if self.count(*rules))

    def count(self, *rules: str) -> int:
        """Return the number of violations of the given rules."""
        return sum(violation.rule in rules for violation in self.violations)


def check(history: Iterable[HistoryEvent], *, needs_transactions: bool = True) -> CheckReport:
    """Check a history against every rule."""
    events = list(history)
    seen = [event for event in events if isinstance(event, FlashblockSeen)]
    sealed = [event for event in events if isinstance(event, ObservedBlock)]
    chain, forks = _check_single_chain(sealed)
    rewinds = RewindIndex(events)
    branches = rewinds.by_discarding_rewind(seen)
    violations = list(forks)
    for branch in branches.values():
        violations += [*_check_no_equivocation(branch), *_check_no_stale_publisher(branch)]
    for source in sorted({event.source for event in seen if event.edge}):
        stream = rewinds.stream_of(source)
        announced = {
            (event.number, index)
            for event in events
            if isinstance(event, GapAnnounced) and event.source == source
            for index in range(event.index_from, event.index_to + 1)
        }
        order = _OrderChecker(source)
        violations += [each for event in stream for each in order.check_next(event, announced, chain)]
        violations += _check_epochs_monotonic(source, stream)
    # A flashblock that a conductor published but no proxy forwarded was never preconfirmed to a client.
    outcomes = compare_blocks([event for event in branches[KEPT] if event.edge], chain)
    violations += [each for outcome in outcomes for each in _describe_outcome(outcome)]
    receipts = (event for event in events if isinstance(event, TransactionPreconfirmed))
    violations += _check_receipts([each for each in receipts if not rewinds.discarding(each, each.number)], chain)
    invalidations = (event for event in events if isinstance(event, PreconfirmationInvalidated))
    violations += _check_no_invalidations([each for each in invalidations if not rewinds.explains_invalidation(each)])
    violations += _check_pending_reads(events, chain, rewinds)
    if seen:  # otherwise the URL is probably not that of a stream
        violations += [Violation(UNREADABLE, each.error) for each in events if isinstance(each, MessageUnreadable)]
    evidence = Evidence()
    for event in events:
        evidence.record(event)
    # Without a recorded end, the run ends with the last block that was read, or if none was, with the last streamed.
    last_block = max(chain or (event.number for event in seen), default=-1)
    tally = total(outcomes, last_block if evidence.last_block is None else evidence.last_block)
    positions = {(rewind, event.number, event.index) for rewind, branch in branches.items() for event in branch}
    transactions = {transaction for event in seen for transaction in event.transactions}
    counts = len(positions), len(chain), len(transactions)
    doubts = evidence.doubts(tally, needs_transactions=needs_transactions)
    return CheckReport(tuple(violations), *counts, tuple(doubts), tally, tuple(outcomes))


def _check_single_chain(sealed: Sequence[ObservedBlock]) -> tuple[dict[int, ObservedBlock], list[Violation]]:
    """Return the sealed blocks by number, and a fork violation for each pair of conflicting blocks.

    Of conflicting blocks, the chain has the one that the first node returned last.
    """
    chain: dict[int, ObservedBlock] = {}
    violations = []
    for block in sealed:
        known = chain.setdefault(block.number, block)
        if (known.block_hash, known.transactions) != (block.block_hash, block.transactions):
            text = f"block {block.number}: {known.source} has {known.block_hash}, {block.source} has {block.block_hash}"
            if known.source == block.source:
                text = f"block {block.number}: {block.source} replaced {known.block_hash} with {block.block_hash}"
                chain[block.number] = block
            violations.append(Violation(FORK, text))
        elif block.receipts and not known.receipts:
            chain[block.number] = msgspec.structs.replace(known, receipts=block.receipts)
    for number, block in chain.items():
        parent = chain.get(number - 1)
        if parent is not None and parent.block_hash != block.parent_hash:
            violations.append(Violation(FORK, f"the parent hash of block {number} does not match block {number - 1}"))
    return chain, violations


def _check_no_equivocation(seen: Sequence[FlashblockSeen]) -> list[Violation]:
    """Check that all sources received the same body for each (block, index)."""
    bodies: dict[tuple[int, int], FlashblockSeen] = {}
    violations = []
    for event in seen:
        known = bodies.setdefault((event.number, event.index), event)
        hashes = (event.block_hash, known.block_hash)
        same = hashes[0] == hashes[1] or "" in hashes  # some streams carry no block hashes
        if not same or (event.payload_id, event.transactions) != (known.payload_id, known.transactions):
            sources = " and ".join(dict.fromkeys((known.source, event.source)))
            text = f"{event.number}/{event.index}: {sources} received different contents"
            violations.append(Violation(EQUIVOCATION, text))
    return violations


class _OrderChecker:
    """Incremental check that one subscriber receives every flashblock index exactly once and in order.

    A position may repeat only after a rewind that was announced to that subscriber, or at the start of a connection
    that does not resume. What such a subscriber missed while it was disconnected is no gap.
    """

    def __init__(self, source: str) -> None:
        self._source = source
        self._seen: dict[Position, FlashblockSeen] = {}
        self._last: FlashblockSeen | None = None
        self._last_transaction = ""  # last streamed transaction of the latest block
        self._replayed_up_to: Position | None = None

    def check_next(
        self, event: StreamEvent, announced: Set[Position], chain: Mapping[int, ObservedBlock]
    ) -> list[Violation]:
        """Check the subscriber's next event and return its violations.

        Args:
            event: The next flashblock, rewind announcement or change of its connection.
            announced: Positions that the proxy announced as gaps.
            chain: Sealed blocks by number; should include the block of the previous event.
        """
        if isinstance(event, ConnectionChanged):
            if not event.resumes and self._last is not None:
                self._replayed_up_to, self._last = (self._last.number, self._last.index), None
            return []
        if isinstance(event, RewindAnnounced):
            self._replayed_up_to = None
            self._seen = {position: each for position, each in self._seen.items() if each.number <= event.number}
            remaining = [each for _, each in sorted(self._seen.items())]
            self._last = remaining[-1] if remaining else None
            self._last_transaction = next(
                (each.transactions[-1] for each in reversed(remaining) if each.transactions), ""
            )
            return []
        if self._replayed_up_to is not None and (event.number, event.index) <= self._replayed_up_to:
            return []
        self._replayed_up_to = None
        if (event.number, event.index) in self._seen:
            return [Violation(DUPLICATE, f"{self._source} saw {event.number}/{event.index} twice")]
        self._seen[event.number, event.index] = event
        last = self._last
        last_transaction = self._last_transaction
        if last is None or (event.number, event.index) > (last.number, last.index):
            is_next = last is not None and (event.number, event.index) == (last.number, last.index + 1)
            known = last_transaction if is_next else ""  # a flashblock that was skipped may have had transactions
            self._last = event
            self._last_transaction = event.post_exec or (event.transactions[-1] if event.transactions else known)
        texts = [] if last is None else _describe_gaps(last, last_transaction, event, announced, chain)
        return [Violation(GAP, f"{self._source}: {text}") for text in texts]


def _describe_gaps(
    last: FlashblockSeen,
    last_transaction: str,
    event: FlashblockSeen,
    announced: Set[Position],
    chain: Mapping[int, ObservedBlock],
) -> list[str]:
    """Describe the flashblocks between two consecutive events of a subscriber that were neither seen nor announced."""
    if event.number == last.number:
        if event.index < last.index:
            return [f"{event.number}/{event.index} came after {last.number}/{last.index}"]
        return _describe_missing(event.number, range(last.index + 1, event.index), announced)
    if event.number < last.number:
        return [f"{event.number}/{event.index} came after {last.number}/{last.index}"]
    missing = _describe_missing(event.number, range(event.index), announced)
    # If the number of missing flashblocks is unknown (entire blocks, or a block's tail), only the first is announced.
    skipped = range(last.number + 1, event.number)
    unstreamed = [chain[number] for number in sorted(chain) if number in skipped] if skipped else []
    deposit_only = [block for block in unstreamed if block.deposits_only]
    # A later rewind may have replaced the skipped blocks. The originals are then unknown and cannot be checked.
    parent = chain.get(event.number - 1) if skipped else None
    replaced = parent is not None and event.parent_hash not in (None, parent.block_hash)
    is_tail_announced = (last.number, last.index + 1) in announced  # as when a resumed stream starts late
    is_announced = is_tail_announced or (last.number + 1, 0) in announced
    if len(deposit_only) < len(unstreamed) and not replaced and not is_announced:
        missing.append(f"no flashblock of blocks {last.number + 1} to {event.number - 1} was streamed")
    adjacent = len(deposit_only) == event.number - last.number - 1 and not replaced and not is_tail_announced
    parent_hash = deposit_only[0].parent_hash if deposit_only else event.parent_hash
    if adjacent and _has_unseen_tail(last, last_transaction, parent_hash, chain.get(last.number)):
        text = f"block {last.number} does not end with {last.number}/{last.index}"
        missing.append(f"{text}: later flashblocks were not received, or the block was built again")
    return missing


def _describe_missing(number: int, indices: range, announced: Set[Position]) -> list[str]:
    return [f"{number}/{index} is missing" for index in indices[:GAPS_LISTED_MAX] if (number, index) not in announced]


def _has_unseen_tail(
    last: FlashblockSeen, last_transaction: str, parent_hash: str | None, block: ObservedBlock | None
) -> bool:
    """Return whether a block had more flashblocks than `last`, according to its child's parent hash and its content.

    If the stream carries no block hashes, only the content counts: the block has transactions after the last one seen.
    """
    if last.block_hash:
        follows = parent_hash in (None, last.block_hash)
        return not follows and (block is None or block.block_hash != last.block_hash)
    return block is not None and last_transaction in block.transactions[:-1]


def _check_no_stale_publisher(seen: Sequence[FlashblockSeen]) -> list[Violation]:
    """Check that no deposed leader published: a new position must not come from an epoch older than one already seen.

    The exception is a flashblock that was committed before the new leader's claim and was still in flight. A new leader
    republishes the last sealed block and the open block on its own stream, so such a flashblock is either among the
    republished ones or precedes them all.
    """
    repeated = {(event.number, event.index, event.block_hash, event.epoch) for event in seen if not event.edge}
    repeated_from: dict[int, tuple[int, int]] = {}
    for number, index, _, epoch in repeated:
        repeated_from[epoch] = min((number, index), repeated_from.get(epoch, (number, index)))
    violations = []
    positions: set[tuple[int, int]] = set()
    newest = 0
    for event in seen:
        if not event.epoch:
            continue
        position = (event.number, event.index)
        before_claim = position < repeated_from.get(newest, position)
        in_flight = before_claim or (*position, event.block_hash, newest) in repeated
        if position not in positions and event.epoch < newest and not in_flight:
            text = f"{event.source} published {event.number}/{event.index} in epoch {event.epoch} after epoch {newest}"
            violations.append(Violation(STALE_EPOCH, text))
        positions.add(position)
        newest = max(newest, event.epoch)
    return violations


def _check_epochs_monotonic(source: str, stream: Sequence[StreamEvent]) -> list[Violation]:
    violations = []
    newest = 0
    for event in stream:
        if not isinstance(event, FlashblockSeen):
            continue
        if event.epoch and event.epoch < newest:
            text = f"{source} received {event.number}/{event.index} of epoch {event.epoch} after epoch {newest}"
            violations.append(Violation(STALE_EPOCH, text))
        newest = max(newest, event.epoch)
    return violations


def _describe_outcome(outcome: BlockOutcome) -> list[Violation]:
    """Return a violation for each transaction that was not sealed as streamed, and each flashblock that lost one."""
    violations = [Violation(CHANGED_RESULT, text) for text in outcome.differences]
    for index, each in outcome.misplaced:
        subject = f"{outcome.number}/{index}: {each.transaction}"
        if each.fate == "reordered":
            violations.append(Violation(REORDERED, f"{subject} was sealed out of order"))
        else:
            violations.append(Violation(LOST_TRANSACTION, f"{subject} is not in the sealed block"))
        if each.fate == "moved":
            text = f"{each.transaction} was preconfirmed in block {each.number} and is in block {each.sealed_in}"
            violations.append(Violation(CAME_LATER, text))
    return violations + [
        Violation(LOST_FLASHBLOCK, f"{outcome.number}/{index} was streamed but is not in the sealed block")
        for index in sorted({index for index, each in outcome.misplaced if each.fate != "reordered"})
    ]


def _check_receipts(
    preconfirmed: Sequence[TransactionPreconfirmed], chain: dict[int, ObservedBlock]
) -> list[Violation]:
    violations = []
    for event in preconfirmed:
        block = chain.get(event.number)
        if block is None or event.transaction in block.transactions:
            continue
        text = f"{event.transaction} had a receipt in block {event.number} but is not in the sealed block"
        violations.append(Violation(LOST_TRANSACTION, text))
    return violations


def _check_no_invalidations(invalidated: Sequence[PreconfirmationInvalidated]) -> list[Violation]:
    return [
        Violation(WITHDRAWN, f"{event.source} invalidated {transaction} of block {event.number}")
        for event in invalidated
        for transaction in event.transactions
    ]


def _check_pending_reads(
    events: Sequence[HistoryEvent], chain: dict[int, ObservedBlock], rewinds: RewindIndex
) -> list[Violation]:
    violations = []
    shown: dict[str, PendingRead] = {}  # each node's last response
    for event in events:
        if isinstance(event, ConnectionChanged) and not event.up:
            shown.pop(event.source, None)  # the node may have restarted
        elif isinstance(event, PendingRead):
            before = shown.get(event.source)
            if before is not None and rewinds.explains_regress(before, event):
                before = None
            violations += _check_position(event, before) or _check_content(event, chain, rewinds)
            shown[event.source] = event
    return violations


def _check_position(read: PendingRead, before: PendingRead | None) -> list[Violation]:
    if read.number is None:
        return [Violation(NULL_PENDING, f"{read.source} returned null for pending when latest was {read.latest}")]
    if read.number < read.latest:
        return [Violation(STALE_PENDING, f"{read.source}: pending {read.number} is behind latest {read.latest}")]
    if before is not None and (read.number, len(read.transactions)) < (before.number or -1, len(before.transactions)):
        text = f"{read.source}: pending regressed from {len(before.transactions)} transactions of block {before.number}"
        return [Violation(STALE_PENDING, f"{text} to {len(read.transactions)} of block {read.number}")]
    return []


def _check_content(read: PendingRead, chain: dict[int, ObservedBlock], rewinds: RewindIndex) -> list[Violation]:
    """Compare a response with the final chain, unless a rewind that the node did not know yet has replaced that."""
    assert read.number is not None
    latest = None if rewinds.discarding(read, read.latest) else chain.get(read.latest)
    if latest is not None and read.latest_hash not in ("", latest.block_hash):
        text = f"{read.source}: latest was {read.latest_hash}, but block {read.latest} is {latest.block_hash}"
        return [Violation(DISCARDED_BLOCK, text)]
    block = None if rewinds.discarding(read, read.number) else chain.get(read.number)
    if block is not None and block.transactions[: len(read.transactions)] != read.transactions:
        text = f"{read.source}: the pending transactions of block {read.number} are not a prefix of the sealed block"
        return [Violation(PENDING_DIVERGES, text)]
    return []
