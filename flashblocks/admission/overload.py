"""Whether the chain is overloaded, how much it can include, and which tip to suggest meanwhile.

A fixed queue limit cannot suit every machine: a backlog that one clears in a moment takes another a minute. Everything
is therefore measured, whenever a flashblock includes an admitted transaction. A time without any, as during a failover
or a halt, is not overload.
"""

import math
from collections import deque
from collections.abc import Sequence
from itertools import pairwise
from statistics import median_low
from typing import NamedTuple

from flashblocks.admission.backlog import Backlog, Entry

WINDOW_S = 1.0  # over which rates are measured
BACKLOG_S_MAX = 0.8
"""The backlog's limit, in seconds of the chain's capacity."""
BACKLOG_LIMIT_MIN = 64
GROWING_FLASHBLOCKS = 5
"""A backlog that this many consecutive flashblocks have each left larger keeps growing."""
FLASHBLOCK_S_MIN = 0.15
"""Flashblocks that follow sooner do not count for that, as when a node catches up, or blocks are mined on demand."""
STEADY_BACKLOG_MAX = 256
"""A backlog up to this size is overload only if it keeps growing: the machine may be slow, or may have stalled."""
BURST_TRANSACTIONS_MAX = 1_024  # such as one full JSON-RPC batch
BURST_PER_S_MIN = 300
"""Slower arrivals are not a burst. A slow machine reads one at this rate, however fast it was sent."""
SLOW_FORWARD_S = 0.2
OVERDUE_S = 3.0
RECOVER_AFTER_S = 3.0  # longer than a block, which may be a single flashblock
TIP_CHANGE_FACTOR_MIN = 2
"""The suggestion follows only larger changes of the included tips, or it would rise whenever wallets pay it."""


class _Flashblock(NamedTuple):
    at: float
    included: Sequence[Entry]
    longest_wait_s: float


class Overload:
    """Measures the chain from one node's transactions. Times are in seconds."""

    def __init__(self, backlog: Backlog) -> None:
        self.capacity_per_s = 0.0
        """The throughput; during overload its highest value, because admitting less would lower it again."""
        self._backlog = backlog
        self._active_until = -math.inf
        self._is_overdue = False
        self._tip = 0
        self._arrivals = deque[float](maxlen=BURST_TRANSACTIONS_MAX)
        self._recent = deque[_Flashblock]()  # in the last WINDOW_S
        self._backlogs = deque[int](maxlen=GROWING_FLASHBLOCKS + 1)  # after the latest flashblocks
        self._sampled_at = -math.inf

    def is_active(self, now: float) -> bool:
        """Return whether the chain is overloaded."""
        return now < self._active_until

    def has_room(self, now: float) -> bool:
        """Return whether any transaction may join the backlog.

        There is no room while a transaction is overdue, or newer ones with higher tips would overtake it for ever.
        """
        return not self.is_active(now) or (len(self._backlog) < self._limit() and not self._is_overdue)

    def suggested_tip(self, now: float) -> int:
        """Return a tip in wei that outbids the backlog, or 0 if the chain is not overloaded."""
        return self._tip if self.is_active(now) else 0

    def on_arrival(self, now: float) -> None:
        """Record that a transaction has arrived."""
        self._arrivals.append(now)

    def on_forwarded(self, now: float, took_s: float) -> None:
        """Record how long a transaction took to reach a pool. A saturated node sees flashblocks too late, if at all."""
        if took_s > SLOW_FORWARD_S and len(self._backlog) > max(BURST_TRANSACTIONS_MAX, self._limit()):
            self._active_until = now + RECOVER_AFTER_S

    def on_included(self, now: float, included: Sequence[Entry]) -> None:
        """Measure the chain after a flashblock with these transactions, which the backlog no longer has."""
        was_active = self.is_active(now)
        if now >= self._sampled_at + FLASHBLOCK_S_MIN:
            self._sampled_at = now
            self._backlogs.append(len(self._backlog))
        self._recent.append(_Flashblock(now, included, now - min(entry.since for entry in included)))
        while self._recent[0].at <= now - WINDOW_S:
            self._recent.popleft()
        longest_wait_s = max(each.longest_wait_s for each in self._recent)
        self._is_overdue = max(longest_wait_s, self._backlog.longest_wait_s(now)) > OVERDUE_S
        self._update_capacity(keeps_highest=was_active and not self._is_overdue)
        if was_active:
            is_overloaded = self._is_overdue or len(self._backlog) + len(included) >= self._limit()
        else:
            is_long = len(self._backlog) > self._limit()
            is_overloaded = is_long and not self._is_burst(now) and (self._is_growing() or self._is_standing())
            self._tip = 0
        if is_overloaded:
            self._active_until = now + RECOVER_AFTER_S
            self._update_tip()

    def _limit(self) -> float:
        return max(BACKLOG_S_MAX * self.capacity_per_s, BACKLOG_LIMIT_MIN)

    def _is_growing(self) -> bool:
        return sum(before < after for before, after in pairwise(self._backlogs)) == GROWING_FLASHBLOCKS

    def _is_standing(self) -> bool:
        waits_s = (each.at - entry.since for each in self._recent for entry in each.included)
        return len(self._backlog) > STEADY_BACKLOG_MAX and median_low(waits_s) > BACKLOG_S_MAX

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
