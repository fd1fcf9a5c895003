"""Load shedding: reject transactions that exceed the chain's throughput, so that accepted ones are not delayed.

A fixed queue limit cannot suit every machine: a backlog that one clears in a moment takes another a minute. The shedder
instead measures the wait of completed transactions: at an ingress those that appear in a flashblock, at an rpc-node
those to which an ingress has responded. If the wait stays long, admissions are limited to the completion rate until no
more rejections are needed. A brief period without completions, as during a failover, is not overload.

A rejected transaction blocks its sender's later nonces, so it is better to reject a few senders for a while and the
others not at all. The token bucket may therefore be overdrawn slightly, but a sender that was rejected is admitted
again only when the balance is positive.
"""

from collections import deque
from collections.abc import Sequence

BACKLOG_S_MAX = 0.8
"""The longest acceptable time to clear the current backlog at the measured completion rate."""
TARGET_WAIT_S = 0.4
"""The wait that shedding aims for. It is compared with the shortest wait, as low-tip transactions may wait longer."""
SHED_AFTER_S = 1.0
RECOVER_AFTER_S = 2.0  # shedding stops after this long without a rejection
BURST_TRANSACTIONS_MAX = 1_024
"""A backlog up to this size, such as one full JSON-RPC batch, does not trigger shedding immediately."""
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
REJECTED_SENDERS_MAX = 10_000
REJECTION_TTL_S = 10.0  # a resent transaction may arrive through another node
BUSY_MESSAGE = "the chain is busy: transactions are arriving faster than it can include them; try again"


class LoadShedder:
    """A token bucket that limits admissions to the measured throughput under overload. Times are in seconds."""

    def __init__(self) -> None:
        self._completions: deque[tuple[float, int]] = deque()  # (time, number of transactions)
        self._late_since_s: float | None = None
        self._last_rejection_s = float("-inf")
        self._shedding = False
        self._tokens = 0.0
        self._last_refill_s = 0.0
        self._overdraft = 0.0
        self._rejected_nonces: dict[bytes, int] = {}  # sender → lowest rejected nonce, which it must resend
        self._rejections_reset_s = float("-inf")

    def record_completed(self, now: float, waited_s: Sequence[float], waiting: int) -> None:
        """Record the waits of transactions that just completed; `waiting` is the number still queued."""
        if not waited_s:
            return
        shortest_wait_s = min(waited_s)
        count = len(waited_s)
        self._completions.append((now, count))
        while self._completions[0][0] <= now - RATE_WINDOW_S:
            self._completions.popleft()
        completed_per_s = sum(each for _, each in self._completions) / RATE_WINDOW_S
        if shortest_wait_s <= TARGET_WAIT_S or waiting <= BACKLOG_S_MAX * completed_per_s:
            self._late_since_s = None
        elif self._late_since_s is None:
            self._late_since_s = now
        if self._shedding:
            self._shedding = now < self._last_rejection_s + RECOVER_AFTER_S
        elif self._late_since_s is not None and (
            now >= self._late_since_s + SHED_AFTER_S or waiting > BURST_TRANSACTIONS_MAX
        ):
            self._shedding = True
            self._last_rejection_s = now
            self._tokens = 0.0
        earned_tokens = TARGET_WAIT_S / max(shortest_wait_s, TARGET_WAIT_S / ADMISSION_RATIO_MAX) * count
        self._overdraft = OVERDRAFT_S * completed_per_s
        self._tokens = min(self._tokens, self._overdraft) + earned_tokens

    def is_shedding(self, now: float) -> bool:
        """Return whether admissions are currently limited."""
        return self._shedding and now < self._completions[-1][0] + MEASUREMENT_AGE_S_MAX

    def try_admit(self, now: float, sender: bytes, nonce: int, highest_nonce: int | None) -> bool:
        """Return whether a transaction is admitted, and consume a token if it is.

        `highest_nonce` is the highest nonce among the sender's queued transactions, or None. A transaction that queued
        ones depend on is always admitted. One that would only wait behind a rejected nonce is not.
        """
        if not self.is_shedding(now):
            return True
        if now >= self._rejections_reset_s + REJECTION_TTL_S:
            self._rejected_nonces = {}
            self._rejections_reset_s = now
        self._tokens = max(self._tokens, min(1.0, self._tokens + ADMITTED_PER_S_MIN * (now - self._last_refill_s)))
        self._last_refill_s = now
        if not self._has_capacity(sender, nonce, highest_nonce):
            self._last_rejection_s = now
            if len(self._rejected_nonces) < REJECTED_SENDERS_MAX:
                self._rejected_nonces[sender] = min(nonce, self._rejected_nonces.get(sender, nonce))
            return False
        self._tokens -= 1.0
        self._rejected_nonces.pop(sender, None)
        return True

    def _has_capacity(self, sender: bytes, nonce: int, highest_nonce: int | None) -> bool:
        if highest_nonce is not None and nonce <= highest_nonce:
            return True
        missing = self._rejected_nonces.get(sender)
        if missing is not None:
            return nonce <= missing and self._tokens >= 1.0
        return self._tokens >= 1.0 - self._overdraft - (0.0 if highest_nonce is not None else NEW_SENDER_RESERVE)
