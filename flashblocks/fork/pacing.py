"""Keep the calls of all processes under `--fork-rate` and under each endpoint's own rate limit, which is learned.

A batch holds a lease on its calls from when it is sent until a second after its response. It reached the endpoint in
between, so no second on the endpoint's clock sees more calls than the limit, whatever the network's delays. A burst
within the limit never waits.

An endpoint has no limit until it rejects a call. The limit is then what it answered in the last second, and grows again
in doubling steps while all of it is used and answered. If it answered only a few calls, it may limit bursts more
strictly than its rate, as nginx does, so its calls are then spread evenly over the second.
"""

from typing import Final

import msgspec

WINDOW_S: Final = 1.0
ARRIVAL_S_MAX: Final = 5.0
"""A batch without a response, as from a killed process, is taken to have arrived after this long."""
HISTORY_S: Final = 3.0
UNLIMITED_LEASES_MAX: Final = 64
"""Without a limit, leases only give its first estimate, and the whole state is stored for every batch."""
YIELD_S_MAX: Final = 0.03
"""A process waits this long, times its share of the recent calls, so that lighter users get free calls first."""
HEAD_START_SHARE: Final = 0.8
HEAD_START_S_MAX: Final = 0.5
WAIT_S_MIN: Final = 0.001
FIRST_LIMIT: Final = 25
"""The calls per second to try if an endpoint rejects calls before it has answered that many."""
LIMITED_BATCH_MIN: Final = 5
SMALL_BURST_CALLS_MAX: Final = 12
BATCHES_PER_WINDOW: Final = 5
"""Some endpoints reject a whole batch if one call is over the limit, so a second's calls go in several."""
PROBE_DELAY_S: Final = 2.0
PROBE_DELAY_PER_RETRY_AFTER: Final = 4
INITIAL_PAUSE_S: Final = 0.1
PAUSE_S_MAX: Final = 5.0
RETRY_AFTER_S_MAX: Final = 20.0
FORGET_S: Final = 300.0


class Lease(msgspec.Struct, array_like=True):
    """The calls of one batch, which count against the limits until `until_s`."""

    number: int
    reader: int
    endpoint: int
    calls: int
    sent_s: float
    until_s: float
    fills_limit: bool
    """Whether it took the last calls that the endpoint's limit allowed."""
    answered: int = 0


class EndpointPace(msgspec.Struct):
    """What is known about one endpoint's rate limit."""

    limit: int | None = None
    """Calls per second, or None if the endpoint has rejected none."""
    step: int = 1
    changed_s: float = float("-inf")
    probe_after_s: float = 0.0
    rejections: int = 0
    """How often in a row the limit was lowered without an answered call."""
    paused_until_s: float = 0.0
    round_trip_s: float = float("inf")
    """The shortest so far."""
    burst: int | None = None
    """The few calls that the endpoint answered before its first rejection; None if it allows larger bursts."""
    next_batch_s: float = 0.0


class Pacer(msgspec.Struct):
    """The state that all readers of the same endpoints share. Endpoints are named by their index."""

    paces: list[EndpointPace]
    leases: list[Lease] = []
    issued: int = 0
    updated_s: float = 0.0

    @staticmethod
    def create(endpoints: int) -> Pacer:
        """Return the state for endpoints about which nothing is known."""
        return Pacer([EndpointPace() for _ in range(endpoints)])

    def is_stale(self, now: float) -> bool:
        """Return whether the state is from an earlier run, or from before the clock restarted."""
        return not -RETRY_AFTER_S_MAX < now - self.updated_s < FORGET_S

    def reserve(self, reader: int, endpoint: int, calls: int, cap_per_s: float, now: float) -> Lease | float:
        """Return a lease on up to `calls` calls, or the seconds to wait before asking again. A cap of 0 is none."""
        self.updated_s = now
        self.leases = [lease for lease in self.leases if lease.until_s + HISTORY_S > now]
        if not cap_per_s and all(pace.limit is None for pace in self.paces):
            del self.leases[:-UNLIMITED_LEASES_MAX]
        own = sum(lease.calls for lease in self.leases if lease.reader == reader)
        since = now - YIELD_S_MAX * own / max(1, sum(lease.calls for lease in self.leases))
        pace = self.paces[endpoint]
        limits = [(max(1, int(cap_per_s)), self.leases, since)] if cap_per_s else []
        if pace.limit is not None and pace.burst is not None:
            if now < pace.next_batch_s:
                return max(WAIT_S_MIN, pace.next_batch_s - now)
            calls = min(calls, max(1, pace.burst // 2))  # half, to allow for jitter
        if pace.limit is not None:
            # The next call also needs time to arrive. Only the cap, which must never be exceeded, does not rely on it.
            head_start_s = min(HEAD_START_SHARE * pace.round_trip_s, HEAD_START_S_MAX)
            limits.append((pace.limit, [one for one in self.leases if one.endpoint == endpoint], since + head_start_s))
            calls = min(calls, max(LIMITED_BATCH_MIN, pace.limit // BATCHES_PER_WINDOW))
        free = 0
        for allowed, leases, expired_s in limits:
            held = [lease for lease in leases if lease.until_s > expired_s]
            free = allowed - sum(lease.calls for lease in held)
            if free <= 0:  # a response may shorten a lease, but not to less than a window from now
                return max(WAIT_S_MIN, min(now + WINDOW_S, *(lease.until_s for lease in held)) - expired_s)
            calls = min(calls, free)
        fills_limit = pace.limit is not None and calls == free
        if pace.limit is not None:
            pace.next_batch_s = now + calls / pace.limit
        until_s = now + ARRIVAL_S_MAX + _window_s(cap_per_s)
        self.issued += 1
        self.leases.append(Lease(self.issued, reader, endpoint, calls, now, until_s, fills_limit))
        return self.leases[-1]

    def settle(self, lease: Lease, answered: int, cap_per_s: float, now: float) -> None:
        """Record the end of a batch, of which the endpoint served `answered` calls."""
        self.updated_s = now
        for stored in self.leases:
            if stored.number == lease.number:
                stored.until_s = min(stored.until_s, now + _window_s(cap_per_s))
                stored.answered = answered
        pace = self.paces[lease.endpoint]
        pace.round_trip_s = min(pace.round_trip_s, now - lease.sent_s)
        if pace.limit is None or not answered:
            return
        pace.rejections = 0
        pace.limit = max(pace.limit, self._served(lease.endpoint, now))
        if lease.fills_limit and answered == lease.calls and lease.sent_s >= pace.probe_after_s:
            pace.limit += pace.step
            pace.step = min(2 * pace.step, pace.limit)
            pace.probe_after_s = now

    def slow_down(self, lease: Lease, retry_after_s: float, now: float) -> None:
        """Record that the endpoint rejected calls of a settled batch because of its rate limit."""
        pace = self.paces[lease.endpoint]
        pause_s = min(retry_after_s, RETRY_AFTER_S_MAX)
        if lease.sent_s >= pace.changed_s:  # batches that were sent together lower the limit once
            served = self._served(lease.endpoint, now)
            guess = FIRST_LIMIT if pace.limit is None else max(1, pace.limit // 2)
            if pace.burst is None and 0 < served <= SMALL_BURST_CALLS_MAX:
                pace.burst = served
                guess = pace.limit or guess  # the burst, not the rate, may have been the cause
            pace.limit = max(served, guess)
            pace.step = 1
            pace.changed_s = now
            measured = served >= guess
            pace.probe_after_s = now + (PROBE_DELAY_S + PROBE_DELAY_PER_RETRY_AFTER * pause_s if measured else 0.0)
            pause_s = max(pause_s, min(INITIAL_PAUSE_S * 2 ** min(pace.rejections, 10), PAUSE_S_MAX))
            pace.rejections += 1
        pace.paused_until_s = max(pace.paused_until_s, now + pause_s)

    def _served(self, endpoint: int, now: float) -> int:
        return sum(lease.answered for lease in self.leases if lease.endpoint == endpoint and lease.until_s > now)


def _window_s(cap_per_s: float) -> float:
    """Return how long a call counts: a second, or longer for a cap of less than one call a second."""
    return WINDOW_S / cap_per_s if 0 < cap_per_s < 1 else WINDOW_S
