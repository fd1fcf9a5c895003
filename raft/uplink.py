"""Whether a leader's link carries its entries to the followers fast enough. Sans-I/O.

Each entry is due when the slowest supported link would have sent it, and all earlier ones, to every follower. A large
entry therefore gets its time, while a slow link falls further behind with each entry, however small.

A late commit can have many causes. The link is blamed only while the followers that the quorum needs keep reporting
that a message is still arriving.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final, NamedTuple

LINK_BYTES_PER_S_MIN: Final = 2_500_000
"""Two thirds of the 30 Mbit/s that the sizing page requires. The proxies' streams use the same link."""
OVERDUE_S_MAX: Final = 0.2
OVERDUE_ROUND_TRIPS: Final = 3
"""One for the acknowledgement, and two for TCP's window to grow."""
SLOW_FOR_S: Final = 0.5
"""How long a link that has caught up still counts as slow. It catches up while each block is being sealed."""
PARTIAL_REPORTS_MIN: Final = 3
"""Fewer also occur on a fast link, when either member waits for a CPU in the middle of a message."""
PROOF_S_MIN: Final = 0.05
"""An entry that is due sooner than this is too small to show that a link is fast."""


class UplinkStatus(NamedTuple):
    """What a leader knows of its link."""

    first_index: int = 0
    """The oldest uncommitted entry, or 0."""
    sending_s: float = 0.0
    """How long the slowest supported link takes to send that entry."""
    is_on_time: bool = False
    """Whether that link would still be sending it."""
    is_sending: bool = False
    """Whether the commit waits for bytes that are arriving."""
    is_slow: bool = False
    """Whether the link has just been too far behind."""
    was_fast: bool = False
    """Whether it has carried a large entry on time during this leadership."""


class _Entry(NamedTuple):
    log_index: int
    sending_s: float
    due_at: float
    proves_by: float
    """A commit by this time shows that the link is fast."""


class Uplink:
    """The uncommitted entries of one leadership. Runs on the Raft thread; any thread may read `status`."""

    def __init__(self) -> None:
        self.status = UplinkStatus()
        self._slow_until = -math.inf
        self._entries: deque[_Entry] = deque()
        self._partial_reports: dict[str, tuple[int, float]] = {}  # count and latest time, since the link was idle

    def on_appended(self, now: float, index: int, size_bytes: int, *, is_new: bool) -> None:
        """Record an entry. `size_bytes` counts a copy for each follower, who may already have one that is not new."""
        sending_s = size_bytes / LINK_BYTES_PER_S_MIN
        proves_by = now + sending_s if is_new and sending_s >= PROOF_S_MIN else -math.inf
        self._schedule(now, _Entry(index, sending_s, now, proves_by))

    def _schedule(self, now: float, entry: _Entry) -> None:
        begins_at = max(now, self._entries[-1].due_at) if self._entries else now
        self._entries.append(entry._replace(due_at=begins_at + entry.sending_s))

    def postpone(self, now: float) -> None:
        """Count the entries as appended now, because the quorum has yet to receive earlier ones."""
        entries, self._entries = self._entries, deque()
        for entry in entries:
            self._schedule(now, entry)

    def on_partial_report(self, now: float, follower: str) -> None:
        """Record that a message is still arriving at a follower."""
        count, _ = self._partial_reports.get(follower, (0, now))
        self._partial_reports[follower] = count + 1, now

    def receivers(self, since: float) -> set[str]:
        """Return the followers that have kept reporting a partial message, and did so again after `since`."""
        reports = self._partial_reports.items()
        return {name for name, (count, at) in reports if count >= PARTIAL_REPORTS_MIN and at > since}

    def update(self, now: float, commit_index: int, round_trip_s: float, *, is_sending: bool) -> None:
        """Release the committed entries, and replace `status`."""
        entries = self._entries
        was_fast = self.status.was_fast
        while entries and entries[0].log_index <= commit_index:
            if now <= entries.popleft().proves_by + round_trip_s:
                was_fast = True
                self._slow_until = -math.inf
        if not entries:
            self._partial_reports.clear()
            self.status = UplinkStatus(is_slow=now < self._slow_until, was_fast=was_fast)
            return
        first = entries[0]
        if is_sending and now > first.due_at + OVERDUE_ROUND_TRIPS * round_trip_s + OVERDUE_S_MAX:
            self._slow_until = now + SLOW_FOR_S
        is_slow = now < self._slow_until
        self.status = UplinkStatus(first.log_index, first.sending_s, now < first.due_at, is_sending, is_slow, was_fast)
