"""The service levels that the load's users had during a run, and whether those are within a test's limits."""

import math
from collections.abc import Sequence
from typing import NamedTuple

from flashblocks.chaos.checking.waits import Wait, during_run, request_waits, run_period
from flashblocks.chaos.expectation import ServiceLimits
from flashblocks.chaos.history import HistoryEvent, TransactionSent

P99_SAMPLES_MIN = 300
INTERVAL_MS_DEFAULT = 200.0
OUTAGE_INTERVALS_MIN = 2
"""A transaction may miss one flashblock without any fault."""


class ServiceLevels(NamedTuple):
    """The figures of one run. Each is None if the history has too little evidence for it."""

    waits: list[Wait]
    """The requests that were sent, shortest wait first."""
    requests: int
    failed_requests: int | None
    unavailable_s: float | None

    @property
    def wait_ms_p99(self) -> float | None:
        """The longest wait, apart from the slowest 1 %."""
        return self.waits[-1 - len(self.waits) // 100].ms if len(self.waits) >= P99_SAMPLES_MIN else None

    @property
    def failed_share(self) -> float | None:
        """The share of failed requests, from 0 to 1."""
        return None if self.failed_requests is None else self.failed_requests / self.requests


def measure_service(history: Sequence[HistoryEvent], interval_ms: float | None) -> ServiceLevels:
    """Return the service levels of a chain that normally has a flashblock every `interval_ms`."""
    everything = request_waits(history)
    requests = during_run(everything, history)
    if not requests:
        return ServiceLevels([], 0, None, None)
    # A release that recorded no due times recorded no failed sends either.
    knows_failures = all(event.due_at is not None for event in history if isinstance(event, TransactionSent))
    outage_s_min = OUTAGE_INTERVALS_MIN * (interval_ms or INTERVAL_MS_DEFAULT) / 1000
    periods_s = _unserved_periods_s(requests, everything, since=run_period(history)[0])
    return ServiceLevels(
        waits=[each for each in requests if each.transaction],
        requests=len(requests),
        failed_requests=sum(each.has_failed or not each.has_ended for each in requests) if knows_failures else None,
        unavailable_s=round(math.fsum(each for each in periods_s if each > outage_s_min), 3),
    )


def _unserved_periods_s(requests: Sequence[Wait], everything: Sequence[Wait], since: float) -> list[float]:
    """Return the length of each period from a request's due time to the next preconfirmation of any transaction."""
    dues = [(max(each.due_at, since), False) for each in requests]
    ends = [(each.end, True) for each in everything if each.has_ended]
    periods = []
    start = None
    for at, is_end in sorted([*dues, *ends, (max(each.end for each in requests), True)]):
        if start is None and not is_end:
            start = at
        elif start is not None and is_end:
            periods.append(at - start)
            start = None
    return periods


def check_service(levels: ServiceLevels, limits: ServiceLimits) -> tuple[list[str], list[str]]:
    """Return a violation for each limit that was exceeded, and a doubt for each that has too little evidence."""
    violations: list[str] = []
    doubts: list[str] = []
    count = len(levels.waits)
    # A short run exceeds a p99 once it has more slow transactions than the shortest sufficient run may have.
    for name, limit, samples_min, slow_max in (
        ("wait_ms_p99_max", limits.wait_ms_p99_max, P99_SAMPLES_MIN, max(count, P99_SAMPLES_MIN) // 100),
        ("wait_ms_max", limits.wait_ms_max, 1, 0),
    ):
        if limit is None:
            continue
        slow = sum(each.ms > limit for each in levels.waits)
        undecided = sum(each.ms <= limit and not each.has_ended for each in levels.waits)
        if slow > slow_max:
            violations.append(f"{name}: {slow} of {count} transactions waited more than {limit:g} ms")
        elif count < samples_min:
            doubts.append(f"{name}: {count} transactions are fewer than {samples_min}; raise tps, or run for longer")
        elif slow + undecided > slow_max:
            doubts.append(f"{name}: {undecided} transactions were still waiting when the recording ended")
    for name, limit, value, text in (
        ("failed_share_max", limits.failed_share_max, levels.failed_share, "a share of {:.3g} of the requests failed"),
        ("unavailable_s_max", limits.unavailable_s_max, levels.unavailable_s, "no service for {:g} s"),
    ):
        if limit is None:
            continue
        if value is None:
            doubts.append(f"{name}: the load made no request; raise tps, or run for longer")
        elif value > limit:
            violations.append(f"{name}: {text.format(value)}, at most {limit:g} allowed")
    return violations, doubts
