"""Whether the chain is overloaded and up to which tip, how much it can include, and which tip to suggest meanwhile.

A fixed queue limit cannot suit every machine: a backlog that one clears in a moment takes another a minute. Everything
is therefore measured, whenever a flashblock includes an admitted transaction. A time without any, as during a failover
or a halt, is not overload.

An overload reaches up to the *congested tip*. Higher ranks go before the backlog, so they are treated as on a quiet
chain: if they overload the chain by themselves, by the same rules, the congested tip rises.
"""

import math
from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from functools import reduce
from itertools import pairwise
from statistics import median_low
from typing import NamedTuple

from flashblocks.admission.backlog import NO_TIP, Backlog, Entry, Size

WINDOW_S = 1.0  # over which rates are measured
BACKLOG_S_MAX = 0.8
"""The backlog's limit, in seconds of the chain's capacity."""
BACKLOG_LIMIT_MIN = 64
GROWING_FLASHBLOCKS = 5
"""A backlog that this many consecutive flashblocks have each left larger keeps growing."""
FLASHBLOCK_S_MIN = 0.15
"""Flashblocks that follow sooner do not count for that, as during a catch-up, or if blocks are mined on demand."""
STEADY_BACKLOG_MAX = 256
"""A backlog up to this size is overload only if it keeps growing: the machine may be slow, or may have stalled."""
BURST_TRANSACTIONS_MAX = 1_024  # such as one full JSON-RPC batch
BURST_PER_S_MIN = 300
"""Slower arrivals are not a burst. A slow machine reads one at this rate, however fast it was sent."""
OVERDUE_S = 3.0
"""A longer wait shows that the chain's capacity has fallen."""
OVERTAKEN_S = 10.0
"""A longer wait, while newer transactions are included, is due to a low tip and no sign of a fault."""
RECOVER_AFTER_S = 3.0  # longer than a block, which may be a single flashblock
TIP_CHANGE_FACTOR_MIN = 2
"""The suggestion follows only larger changes of the included tips, or it would rise whenever wallets pay it."""


class _Flashblock(NamedTuple):
    at: float
    included: Sequence[Entry]
    longest_wait_s: float
    largest: Size
    marginal_tip: int  # of the backlog that it found


class Overload:
    """Measures the chain from one ingress's transactions. Times are in seconds."""

    def __init__(self, backlog: Backlog) -> None:
        self.capacity_per_s = 0.0
        """The throughput; during overload its highest value, because admitting less would lower it again."""
        self.longest_backlog = 0
        """The most transactions that have begun this overload, or raised its congested tip."""
        self._backlog = backlog
        self._limited_until = -math.inf
        self._contested_until = -math.inf
        self._congested_tip = NO_TIP
        self._tip = 0
        self._overtaken_until = -math.inf  # the start of the newest wait that has ended
        self._arrivals = deque[float](maxlen=BURST_TRANSACTIONS_MAX)  # above the congested tip
        self._recent = deque[_Flashblock]()  # in the last WINDOW_S
        self._backlogs = deque[int](maxlen=GROWING_FLASHBLOCKS + 1)  # above the congested tip, after each flashblock
        self._sampled_at = -math.inf

    def is_active(self, now: float) -> bool:
        """Return whether the chain is overloaded.

        It is not if nothing joins or leaves the backlog, which may be below a minimum tip that no ingress knows.
        """
        return now < min(self._limited_until, self._contested_until)

    def has_room(self, now: float, rank: int) -> bool:
        """Return whether no overload reaches up to this rank, or fewer than the limit would go before it."""
        is_reached = now < self._limited_until and not self.is_outbid_by(now, rank)
        return not is_reached or self._backlog.count_ahead(rank) < self._limit()

    def is_outbid_by(self, now: float, rank: int) -> bool:
        """Return whether the chain is overloaded, but only by lower ranks."""
        return now < self._limited_until and rank > self._congested_tip

    def suggested_tip(self, now: float) -> int:
        """Return a tip in wei that outbids the backlog, or 0 if the chain is not overloaded."""
        return self._tip if self.is_active(now) else 0

    def longest_wait_s(self, now: float) -> float:
        """Return the longest wait of an executable transaction, except of those that were overtaken for long."""
        return self._backlog.longest_wait_s(now, since_min=min(self._overtaken_until, now - OVERTAKEN_S))

    def on_arrival(self, now: float, tip: int) -> None:
        """Record that a transaction has arrived."""
        if tip > self._floor(now):
            self._arrivals.append(now)

    def on_no_room(self, now: float) -> None:
        """Record that a transaction has found no room."""
        self._contested_until = now + RECOVER_AFTER_S

    def set_base_fee(self, now: float, base_fee: int) -> None:
        """Rank the backlog at this base fee. The overload still reaches as many transactions, whatever their tips."""
        ranks = self._backlog.ranks
        reached = bisect_right(ranks, self._congested_tip)
        if self._backlog.set_base_fee(now, base_fee) and 0 < reached <= len(ranks):
            self._congested_tip = ranks[reached - 1]

    def on_included(self, now: float, included: Sequence[Entry]) -> None:
        """Measure the chain after a flashblock with these transactions, which the backlog no longer has."""
        backlog = self._backlog
        was_limited = now < self._limited_until
        floor = self._floor(now)
        self._record(now, included)
        backlog.exclude_passed_over(now, included, reduce(Size.union, (each.largest for each in self._recent)))
        is_overdue = max(each.longest_wait_s for each in self._recent) > OVERDUE_S
        has_slowed = is_overdue or self._is_growing()  # a growing backlog of higher ranks shows it sooner
        self._update_capacity(keeps_highest=was_limited and not has_slowed)
        count = backlog.count_above(floor)
        if now >= self._sampled_at + FLASHBLOCK_S_MIN:
            self._sampled_at = now
            self._backlogs.append(count)
        if count > self._limit() and not self._is_burst(now) and (self._is_growing() or self._is_standing(now, floor)):
            if not was_limited:
                self.longest_backlog = self._tip = 0
            self.longest_backlog = max(self.longest_backlog, count)
            self._congested_tip = self._marginal_tip()
            self._limited_until = self._contested_until = now + RECOVER_AFTER_S
        elif was_limited and len(backlog.ranks) + len(included) >= self._limit():
            self._limited_until = now + RECOVER_AFTER_S
            self._congested_tip = min(floor, max(each.marginal_tip for each in self._recent))
            if min(entry.rank for entry in included) <= floor:
                self._contested_until = self._limited_until
        else:
            return
        self._update_tip()

    def _record(self, now: float, included: Sequence[Entry]) -> None:
        starts = [entry.since for entry in included]
        self._overtaken_until = max(self._overtaken_until, *starts)
        largest = reduce(Size.union, {entry.candidate.size for entry in included})
        self._recent.append(_Flashblock(now, included, now - min(starts), largest, self._marginal_tip(included)))
        while self._recent[0].at <= now - WINDOW_S:
            self._recent.popleft()

    def _floor(self, now: float) -> int:
        """Return the congested tip, or NO_TIP if there is none."""
        return self._congested_tip if now < self._limited_until else NO_TIP

    def _limit(self) -> int:
        return max(int(BACKLOG_S_MAX * self.capacity_per_s), BACKLOG_LIMIT_MIN)

    def _marginal_tip(self, included: Sequence[Entry] = ()) -> int:
        """Return the lowest rank that is within the limit, among the backlog and `included`."""
        ranks = self._backlog.ranks[-self._limit() :] + [max(entry.rank, 0) for entry in included]
        return sorted(ranks)[-self._limit() :][0]

    def _is_growing(self) -> bool:
        return sum(before < after for before, after in pairwise(self._backlogs)) == GROWING_FLASHBLOCKS

    def _is_standing(self, now: float, floor: int) -> bool:
        is_long = self._backlog.count_above(floor) > STEADY_BACKLOG_MAX
        return is_long and self._backlog.longest_wait_s(now, rank_above=floor) > BACKLOG_S_MAX

    def _is_burst(self, now: float) -> bool:
        """Return whether transactions arrive fast, but have not done so for more than a burst."""

        def arrive_fast(count: int) -> bool:
            return len(self._arrivals) >= count and self._arrivals[-count] > now - count / BURST_PER_S_MIN

        return arrive_fast(BURST_PER_S_MIN) and not arrive_fast(BURST_TRANSACTIONS_MAX)

    def _update_capacity(self, *, keeps_highest: bool) -> None:
        count = sum(len(each.included) for each in self._recent)
        self.capacity_per_s = max(count / WINDOW_S, self.capacity_per_s if keeps_highest else 0.0)

    def _update_tip(self) -> None:
        """Suggest 10 % above the median of the included tips, as op-geth does after a full block."""
        paid = median_low([entry.tip for each in self._recent for entry in each.included])
        if not self._tip / TIP_CHANGE_FACTOR_MIN < paid < self._tip * TIP_CHANGE_FACTOR_MIN:
            self._tip = max(paid + paid // 10, 0)
