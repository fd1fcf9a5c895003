"""What each failover put at stake: the preconfirmed transactions whose block was not sealed yet.

A sealed block survives a failover in any design, so a run in which nothing was at stake says little about the guarantee
that preconfirmations are kept.
"""

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

import msgspec

from flashblocks.chaos.checking.preconfirmations import BlockOutcome
from flashblocks.chaos.checking.rewinds import KEPT, RewindIndex
from flashblocks.chaos.history import (
    FaultInjected,
    FlashblockSeen,
    HistoryEvent,
    LeaderObserved,
    RewindAnnounced,
    SealAnnounced,
)


class Stake(msgspec.Struct, frozen=True, kw_only=True):
    """The `unsealed` transactions that were preconfirmed in `block` when its leader was replaced.

    Those that are neither `kept` nor `broken` were not checked. `epoch` is the new leader's, or 0 if the stream does
    not show it. In that case the stake is that at the time of the fault.
    """

    epoch: int
    block: int
    unsealed: int
    kept: int
    broken: int


class _Handover(NamedTuple):
    """What subscribers knew before a failover: its last flashblock, and the newest sealed block."""

    epoch: int
    last: FlashblockSeen
    sealed: int


def find_stakes(history: Sequence[HistoryEvent], outcomes: Sequence[BlockOutcome]) -> list[Stake]:
    """Return the stake of each failover, in order.

    What a rewind has withdrawn counts only if the new leader had continued after it, which the checker has verified.
    """
    streamed = [event for event in history if isinstance(event, FlashblockSeen) and event.edge]
    by_block: dict[int, list[FlashblockSeen]] = {}
    branches = RewindIndex(history).by_discarding_rewind(streamed)
    for event in branches.pop(KEPT, []):
        by_block.setdefault(event.number, []).append(event)
    handovers = [*_new_epochs(history, streamed), *_faults_without_new_epoch(history, streamed)]
    by_number = {outcome.number: outcome for outcome in outcomes}
    return [
        _count_withdrawn(each, branches) or _count(each, by_block.get(each.last.number, []), by_number)
        for each in sorted(handovers, key=lambda each: each.last.at)
    ]


def _count_withdrawn(handover: _Handover, branches: Mapping[int, Sequence[FlashblockSeen]]) -> Stake | None:
    """Return the stake in a block that a later rewind has discarded, if the new leader had built on it by then."""
    epoch, last, _ = handover
    for branch in branches.values():
        if last in branch and any(each.epoch >= epoch > 0 for each in branch):
            stake = _count(handover, [each for each in branch if each.number == last.number], {})
            # Block hashes chain, so a successor of `last` has kept it unless the block was built again.
            is_continued = any(
                each.parent_hash == last.block_hash or (each.number, each.index - 1) == (last.number, last.index)
                for each in branch
            )
            versions = {(each.index, each.block_hash) for each in branch if each.number == last.number}
            is_kept = is_continued and len(versions) == len(dict(versions))
            return msgspec.structs.replace(stake, kept=stake.unsealed if is_kept else 0)
    return None


def _count(handover: _Handover, flashblocks: Sequence[FlashblockSeen], outcomes: Mapping[int, BlockOutcome]) -> Stake:
    epoch, last, sealed = handover
    unsealed: set[str] = set()
    if last.number > sealed and last in flashblocks:
        earlier = (each for each in flashblocks if (0 < each.epoch < epoch if epoch else each.at <= last.at))
        unsealed = {transaction for each in earlier for transaction in each.preconfirmed}
    outcome = outcomes.get(last.number)
    broken = 0 if outcome is None else sum(each.transaction in unsealed for each in outcome.broken)
    is_checked = outcome is not None and outcome.tally.blocks > 0
    kept = len(unsealed) - broken if is_checked else 0
    return Stake(epoch=epoch, block=last.number, unsealed=len(unsealed), kept=kept, broken=broken)


def _new_epochs(history: Sequence[HistoryEvent], streamed: Sequence[FlashblockSeen]) -> Iterator[_Handover]:
    """Yield each change of the stream's epoch, except those that a rewind explains."""
    last: dict[int, FlashblockSeen] = {}  # by epoch
    for event in streamed:
        known = last.setdefault(event.epoch, event)
        if (event.number, event.index) > (known.number, known.index):
            last[event.epoch] = event
    sealed: dict[int, int] = {}
    for seal in (event for event in history if isinstance(event, SealAnnounced)):
        sealed[seal.epoch] = max(seal.number, sealed.get(seal.epoch, -1))
    if not sealed:  # as in a history of 0.6.0: a block was open for certain only if a later epoch has a part of it
        sealed = {epoch: min((each.number for each in streamed if each.epoch > epoch), default=0) - 1 for epoch in last}
    rewinds = {event.epoch for event in history if isinstance(event, RewindAnnounced)}
    epochs = sorted(last.keys() - {0})
    for before, epoch in pairwise(epochs):
        if not rewinds.issuperset(range(before + 1, epoch + 1)):
            yield _Handover(epoch, last[before], sealed.get(before, -1))


def _faults_without_new_epoch(
    history: Sequence[HistoryEvent], streamed: Sequence[FlashblockSeen]
) -> Iterator[_Handover]:
    """Yield the failovers that the stream does not show: an override keeps the epoch, and other stacks have none."""
    has_epochs = any(event.epoch for event in streamed)
    leaders = {(event.run, event.after): event for event in history if isinstance(event, LeaderObserved)}
    injected_at = {event.run: event.at for event in history if isinstance(event, FaultInjected)}
    seals = [event for event in history if isinstance(event, SealAnnounced)]
    for run, at in injected_at.items():
        before = leaders.get((run, False))
        after = leaders.get((run, True))
        if before is None or after is None:
            is_unseen = not has_epochs
        else:
            is_unseen = before.group != after.group and (not has_epochs or before.epoch == after.epoch)
        if is_unseen and (count := bisect_left(streamed, at, key=lambda each: each.at)):
            last = max(streamed[:count], key=lambda each: (each.number, each.index))
            yield _Handover(0, last, max((each.number for each in seals if each.at <= at), default=-1))
