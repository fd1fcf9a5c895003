"""When more comes than the chain takes, the rest is refused at the door, so that what was taken in is not late.

The naive way, a bound on how many may wait, knows no machine: what one clears in a moment keeps another busy for a
minute. Here those who get through tell how long it takes: at an ingress the transactions that a flashblock shows, at an
rpc-node those that an ingress has answered. Where that is long and stays so, only as many come in as get through, until
nobody has to be refused any more. A moment without any, as when a leader dies, is no overload.

A refused transaction keeps its sender's later ones from running. So a few senders are refused, for a while, and the
others not at all: room may be overdrawn a little, and who was refused once comes in when there is some again.
"""

from collections import deque
from collections.abc import Sequence

BACKLOG_S_MAX = 0.8
"""With as many as wait now."""
TARGET_WAIT_S = 0.4
"""What waiting is brought down to, and held at. Who pays little may wait longer: only where everybody waits for so long
is it too much."""
SHED_AFTER_S = 1.0
RECOVER_AFTER_S = 2.0  # without a refusal: everybody is taken in again
BURST_TRANSACTIONS_MAX = 1_024
"""So many may wait in any case, a whole batch of calls: they come once, and are soon over."""
ADMISSION_RATIO_MAX = 1.3
"""How many come in for each one that gets through: the fewer, the longer it has waited."""
OVERDRAFT_S = 0.2
"""Room may be overdrawn by what gets through in this time, and as much of it is kept."""
ADMITTED_PER_S_MIN = 30.0
"""So many come in anyhow: where few get through because few came in, it becomes more again."""
NEW_SENDER_RESERVE = 16.0
"""Room for those who have nothing waiting yet: one sender's flood keeps nobody else out."""
MEASUREMENT_AGE_S_MAX = 5.0
"""After so long without anybody who got through, nothing is known of waiting."""
RATE_WINDOW_S = 1.0
REJECTED_SENDERS_MAX = 10_000
REJECTION_TTL_S = 10.0  # what is sent again may take another way
BUSY_MESSAGE = "the chain is busy: more comes than it takes; try again"


class LoadShedder:
    """Whether there is room for one more. Times in seconds of one clock."""

    def __init__(self) -> None:
        self._completions: deque[tuple[float, int]] = deque()  # when, and how many
        self._late_since_s: float | None = None
        self._last_rejection_s = float("-inf")
        self._shedding = False
        self._tokens, self._last_refill_s, self._overdraft = 0.0, 0.0, 0.0
        self._rejected_nonces: dict[bytes, int] = {}  # sender → the nonce that it has to send again
        self._rejections_reset_s = float("-inf")

    def record_completed(self, now: float, waited_s: Sequence[float], waiting: int) -> None:
        """Transactions got through that came so long ago; so many others wait."""
        if not waited_s:
            return
        shortest_wait_s, count = min(waited_s), len(waited_s)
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
            self._shedding, self._last_rejection_s, self._tokens = True, now, 0.0
        earned_tokens = TARGET_WAIT_S / max(shortest_wait_s, TARGET_WAIT_S / ADMISSION_RATIO_MAX) * count
        self._overdraft = OVERDRAFT_S * completed_per_s
        self._tokens = min(self._tokens, self._overdraft) + earned_tokens

    def is_shedding(self, now: float) -> bool:
        """Whether there is too much to take everybody in."""
        return self._shedding and now < self._completions[-1][0] + MEASUREMENT_AGE_S_MAX

    def try_admit(self, now: float, sender: bytes, nonce: int, highest_nonce: int | None) -> bool:
        """Whether one more may come in now; it counts as having done so.

        `highest_nonce` is that of the sender's transactions that wait. One that they wait for is always let in, and one
        that would only wait for another, which was refused, is not.
        """
        if not self.is_shedding(now):
            return True
        if now >= self._rejections_reset_s + REJECTION_TTL_S:
            self._rejected_nonces, self._rejections_reset_s = {}, now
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
