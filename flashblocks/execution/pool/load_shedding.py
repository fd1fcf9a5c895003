"""Load shedding: reject transactions that exceed the chain's throughput, so that accepted ones are not delayed.

A fixed queue limit cannot suit every machine: a backlog that one clears in a moment takes another a minute. The shedder
instead measures the queueing delay, from a transaction's arrival until a flashblock includes it. If the delay stays
long, admissions are limited to the completion rate until no more rejections are needed. A brief period without
completions, as during a failover, is not overload.

A transaction behind a rejected nonce could not be included, so it is rejected too. It is therefore better to reject a
few senders for a while and the others not at all: the token bucket may be overdrawn slightly, but a sender that was
rejected is admitted again only when the balance is positive.

Recovering the sender costs more than the rest of a rejection, so the overdraft is denied by client and nonce, which
are known before decoding.
"""

from collections import deque
from collections.abc import Callable, Collection, Sequence
from itertools import pairwise

from flashblocks.execution.pool.rejected_nonces import REJECTION_TTL_S, RecentKeys, RejectedNonces
from flashblocks.execution.primitives.transaction import peek_nonce

BACKLOG_S_MAX = 0.8
"""The longest acceptable time to clear the current backlog at the measured completion rate."""
BACKLOG_TRANSACTIONS_MIN = 256
"""A backlog up to this size is overload only if it grows steadily: the machine may be slow or have stalled."""
GROWING_BACKLOG_TRANSACTIONS_MIN = 64
GROWING_FLASHBLOCKS_MIN = 5
"""A backlog that this many consecutive flashblocks have each left larger grows steadily."""
GROWING_BACKLOG_S_MIN = 1.0
"""Of the highest throughput since the overload began. The current one would fall with the backlog on a busy machine."""
LATE_WAIT_S = 0.4
"""A longer wait may mean overload. It is compared with the shortest wait, as low-tip transactions may wait longer."""
TARGET_WAIT_S = LATE_WAIT_S
"""The shortest wait that shedding aims for. If every stage is slower, the minimum backlog keeps the chain busy."""
SHED_AFTER_S = 0.5
RECOVER_AFTER_S = 2.0  # shedding stops after this long without a rejection
BURST_TRANSACTIONS_MAX = 1_024
"""A burst up to this size, such as one full JSON-RPC batch, is admitted. A larger backlog starts shedding at once."""
SATURATED_FORWARD_S = 0.2
SATURATED_TRANSACTIONS_MIN = 640
"""A node that takes `SATURATED_FORWARD_S` to forward sheds beyond this backlog, once arrivals exceed a burst."""
BURST_PER_S_MIN = 300
"""Slower arrivals are not a burst. A slow machine needs up to BURST_S_MAX to read one, however fast it was sent."""
BURST_S_MAX = 4.0
ADMISSION_RATIO_MAX = 1.3
"""The most admissions per completed transaction. The ratio falls as the wait grows."""
OVERDRAFT_S = 0.2
"""The token bucket may be overdrawn by this many seconds of throughput, and saves up at most as much."""
ADMITTED_PER_S_MIN = 30.0
"""The minimum admission rate, so that throughput recovers when it is low only because little was admitted."""
NEW_SENDER_RESERVE = 16.0
"""Extra tokens for senders with nothing queued, so that one sender's flood cannot block the others."""
MEASUREMENT_AGE_S_MAX = 5.0
"""After this long without a completed transaction the wait is unknown, and shedding is suspended."""
RATE_WINDOW_S = 1.0
AWAITED_TTL_S = 60.0
AWAITED_PER_GAP_MAX = 64
HOLD_S = 0.5  # for the missing nonce to arrive
HELD_TRANSACTIONS_MAX = 1_024
BUSY_MESSAGE = "the chain is busy: transactions are arriving faster than it can include them; try again"
NONCE_GAP_MESSAGE = "the chain is busy: an earlier nonce of this sender is missing; send it first, then try again"


class LoadShedder:
    """A token bucket that limits admissions to the measured throughput under overload.

    Times are in seconds, and `client` is the IP address from which a transaction came.
    """

    def __init__(self) -> None:
        self._completions: deque[tuple[float, int]] = deque()  # (time, number of transactions)
        self._arrivals = deque[float](maxlen=BURST_TRANSACTIONS_MAX)
        self._late_since_s: float | None = None
        self._measured_at_s = self._last_rejection_s = float("-inf")
        self._shedding = False
        self._backlog = 0  # the last reported number of waiting transactions, plus the admissions since
        self._backlog_min: float = BACKLOG_TRANSACTIONS_MIN  # always admitted
        self._highest_per_s = 0.0
        self._left_waiting = deque[int](maxlen=GROWING_FLASHBLOCKS_MIN + 1)  # by the latest flashblocks
        self._tokens = 0.0
        self._last_refill_s = 0.0
        self._overdraft = 0.0
        self._rejected = RejectedNonces()
        self._throttled = RecentKeys(REJECTION_TTL_S)  # (client, nonce) that a rejected sender may send next
        self._awaited = RecentKeys(AWAITED_TTL_S)  # missing nonces that admitted transactions wait for

    def record_completed(self, now: float, waited_s: Sequence[float], waiting: int) -> None:
        """Record the waits of transactions that just completed; `waiting` is the number still queued."""
        self._backlog = waiting
        if not waited_s:
            return
        shortest_wait_s = min(waited_s)
        count = len(waited_s)
        self._measured_at_s = now
        self._completions.append((now, count))
        while self._completions[0][0] <= now - RATE_WINDOW_S:
            self._completions.popleft()
        completed_per_s = sum(each for _, each in self._completions) / RATE_WINDOW_S
        if shortest_wait_s <= LATE_WAIT_S or waiting <= BACKLOG_S_MAX * completed_per_s:
            self._late_since_s = None
        elif self._late_since_s is None:
            self._late_since_s = now
        if self._shedding:
            self._shedding = now < self._last_rejection_s + RECOVER_AFTER_S
        elif self._late_since_s is not None and (
            waiting > BURST_TRANSACTIONS_MAX or (now >= self._late_since_s + SHED_AFTER_S and not self._is_burst(now))
        ):
            self._start_shedding(now)
        self._update_backlog_min(waiting, completed_per_s)
        earned_tokens = TARGET_WAIT_S / max(shortest_wait_s, TARGET_WAIT_S / ADMISSION_RATIO_MAX) * count
        self._overdraft = OVERDRAFT_S * completed_per_s
        self._tokens = min(self._tokens, self._overdraft) + earned_tokens

    def record_forwarded(self, now: float, took_s: float, waiting: int) -> None:
        """Record how long the latest transaction took to reach a pool; `waiting` is the number not yet completed.

        A node that is saturated by arrivals sees completions too late, if at all.
        """
        self._backlog = waiting
        backlog_max = SATURATED_TRANSACTIONS_MIN if self._exceeds_burst(now) else BURST_TRANSACTIONS_MAX
        if took_s > SATURATED_FORWARD_S and waiting > backlog_max and not self.is_shedding(now):
            self._measured_at_s = now
            self._start_shedding(now)

    def is_shedding(self, now: float) -> bool:
        """Return whether admissions are currently limited."""
        is_measured = now < self._measured_at_s + MEASUREMENT_AGE_S_MAX
        return self._shedding and is_measured and self._backlog > self._backlog_min

    def rejects_undecoded(self, now: float, client: str, raw: bytes) -> bool:
        """Return whether a transaction can be rejected with BUSY_MESSAGE without decoding it. If not, call `admit`."""
        if not self.is_shedding(now) or self._refill(now) >= 1.0:
            return False
        nonce = peek_nonce(raw)
        if nonce is not None:
            if self._awaited.has(now, nonce) or self._has_token(now, client, nonce, NEW_SENDER_RESERVE):
                return False
            self._rejected.add_undecoded(now, client, nonce, raw)
            self._throttle(now, client, nonce)
        self._last_rejection_s = now
        return True

    def admit(
        self,
        now: float,
        client: str,
        sender: bytes,
        nonce: int,
        queued: Collection[int],
        account_nonce: Callable[[], int],
    ) -> str | None:
        """Admit a decoded transaction and return None, or return the message with which to reject it.

        A replacement, or a transaction that queued ones wait for, is always admitted. NONCE_GAP_MESSAGE is not final:
        see `HeldTransactions`.

        Args:
            queued: The nonces of the sender's queued transactions.
            account_nonce: Returns the sender's next nonce in the pending state. Called only if it is needed.
        """
        self._arrivals.append(now)
        is_shedding = self.is_shedding(now)
        missing = nonce if nonce - 1 in queued else account_nonce()
        if not is_shedding and missing >= nonce:
            self._backlog += 1
            return None
        while missing < nonce and missing in queued:
            missing += 1
        if nonce > max(queued, default=-1):
            if missing < nonce and (is_shedding or self._rejected.has(now, client, sender, missing)):
                self._rejected.add(now, sender, missing)
                self._rejected.add(now, sender, nonce)
                return NONCE_GAP_MESSAGE
            if is_shedding and not self._has_token(now, client, nonce, 0.0 if queued else NEW_SENDER_RESERVE):
                self._last_rejection_s = now
                self.record_rejection(now, client, sender, nonce)
                return BUSY_MESSAGE
        for awaited in range(missing, nonce)[:AWAITED_PER_GAP_MAX]:
            self._awaited.add(now, awaited)
        if is_shedding:
            self._tokens -= 1.0
            self._throttled.discard((client, nonce))
            self._throttled.discard((client, nonce + 1))
        self._backlog += 1
        return None

    def record_rejection(self, now: float, client: str, sender: bytes, nonce: int) -> None:
        """Record that a limit rejected a transaction, so that `admit` rejects those that would wait for it."""
        self._rejected.add(now, sender, nonce)
        self._throttle(now, client, nonce)

    def record_undecoded_rejection(self, now: float, client: str, raw: bytes) -> None:
        """Like `record_rejection`, for a transaction that was not decoded."""
        if (nonce := peek_nonce(raw)) is not None:
            self._rejected.add_undecoded(now, client, nonce, raw)
            self._throttle(now, client, nonce)

    def _throttle(self, now: float, client: str, nonce: int) -> None:
        self._throttled.add(now, (client, nonce))
        self._throttled.add(now, (client, nonce + 1))

    def _start_shedding(self, now: float) -> None:
        self._shedding = True
        self._last_rejection_s = now
        self._tokens = -self._overdraft  # the backlog is too long already

    def _update_backlog_min(self, waiting: int, completed_per_s: float) -> None:
        """Once the backlog has grown steadily, lower its minimum according to the throughput until shedding ends."""
        self._left_waiting.append(waiting)
        is_growing = sum(before < after for before, after in pairwise(self._left_waiting)) == GROWING_FLASHBLOCKS_MIN
        is_late = self._shedding or self._late_since_s is not None
        self._highest_per_s = max(completed_per_s, self._highest_per_s if is_late else 0.0)
        if not self._shedding:
            self._backlog_min = BACKLOG_TRANSACTIONS_MIN
        elif is_growing or self._backlog_min < BACKLOG_TRANSACTIONS_MIN:
            lowered = max(GROWING_BACKLOG_S_MIN * self._highest_per_s, GROWING_BACKLOG_TRANSACTIONS_MIN)
            self._backlog_min = min(lowered, BACKLOG_TRANSACTIONS_MIN)

    def _is_burst(self, now: float) -> bool:
        arrivals = self._arrivals
        is_fast = len(arrivals) >= BURST_PER_S_MIN and arrivals[-BURST_PER_S_MIN] > now - 1.0
        return is_fast and not self._exceeds_burst(now)

    def _exceeds_burst(self, now: float) -> bool:
        return len(self._arrivals) == BURST_TRANSACTIONS_MAX and self._arrivals[0] >= now - BURST_S_MAX

    def _has_token(self, now: float, client: str, nonce: int, reserve: float) -> bool:
        credit = 0.0 if self._throttled.has(now, (client, nonce)) else self._overdraft + reserve
        return self._refill(now) + credit >= 1.0

    def _refill(self, now: float) -> float:
        """Add the tokens of the minimum admission rate, and return the balance."""
        self._tokens = max(self._tokens, min(1.0, self._tokens + ADMITTED_PER_S_MIN * (now - self._last_refill_s)))
        self._last_refill_s = now
        return self._tokens


class HeldTransactions:
    """Transactions behind a missing nonce, each waiting up to HOLD_S for its second and final attempt at admission.

    Concurrent requests arrive out of order, and a sender that resends a rejected nonce has later ones in flight. If
    these were rejected at once, each would open the next gap, and the rejections would never end.
    """

    def __init__(self) -> None:
        self._retries: dict[tuple[bytes, int], Callable[[], None]] = {}

    def hold(self, sender: bytes, nonce: int, retry: Callable[[], None]) -> bool:
        """Hold a transaction until `release` calls `retry`. Return False if it cannot be held."""
        if len(self._retries) >= HELD_TRANSACTIONS_MAX or (sender, nonce) in self._retries:
            return False
        self._retries[sender, nonce] = retry
        return True

    def release(self, sender: bytes, nonce: int) -> None:
        """Retry the consecutive transactions from `nonce`, whose time is up or whose predecessor has an outcome."""
        while (retry := self._retries.pop((sender, nonce), None)) is not None:
            retry()
            nonce += 1
