"""Whether a leader's link carries its entries to the followers fast enough. Sans-I/O.

Each entry is due when the slowest supported link would have sent it, and all earlier ones, to every follower. A large
entry therefore gets its time, while a slow link falls further behind with each entry, however small.

A late commit can have many causes. The link is blamed only while the followers that the quorum needs keep reporting
that a message is still arriving.
"""

import math
from collections import deque
from enum import Enum, auto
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
TIMELY_S: Final = 0.03
"""How late the commit of an entry may be that shows the link to be fast. It allows for the disks."""
PROOF_S: Final = 0.1
"""An entry that takes this long to send shows the link to be fast enough for entries of any size."""


class Wait(Enum):
    """What keeps the quorum from acknowledging the oldest uncommitted entry."""

    OLDER_ENTRIES = auto()
    BYTES = auto()
    UNKNOWN = auto()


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
    """Whether it has carried an entry like the late ones on time during this leadership."""


class _Entry(NamedTuple):
    log_index: int
    sending_s: float
    due_at: float
    timely_until: float


class _PartialReports(NamedTuple):
    """Those of one follower since the link was last idle."""

    number: int = 0
    is_repeated: bool = False
    """Whether two were about the same message. A follower that is slow itself finds the rest at its next read."""
    match_index: int = -1
    last_at: float = 0.0


class Uplink:
    """The uncommitted entries of one leadership. Runs on the Raft thread; any thread may read `status`."""

    def __init__(self) -> None:
        self.status = UplinkStatus()
        self._entries: deque[_Entry] = deque()
        self._partial_reports: dict[str, _PartialReports] = {}
        self._is_catching_up = False  # whether the entries have queued up behind older ones that the quorum lacked
        self._slow_until = -math.inf
        self._timely_s = 0.0  # `sending_s` of the largest entry that was committed on time
        self._late_s = math.inf  # and of the largest one that waited when the link last became slow

    def on_appended(self, now: float, index: int, size_bytes: int, *, is_new: bool) -> None:
        """Record an entry. `size_bytes` counts a copy for each follower, who may already have one that is not new."""
        sending_s = size_bytes / LINK_BYTES_PER_S_MIN
        begins_at = max(now, self._entries[-1].due_at) if self._entries else now
        timely_until = now + sending_s + TIMELY_S if is_new else -math.inf
        self._entries.append(_Entry(index, sending_s, begins_at + sending_s, timely_until))

    def on_partial_report(self, now: float, follower: str, match_index: int) -> None:
        """Record that a message is still arriving at a follower that has acknowledged `match_index`."""
        before = self._partial_reports.get(follower, _PartialReports())
        is_repeated = before.is_repeated or before.match_index == match_index
        self._partial_reports[follower] = _PartialReports(before.number + 1, is_repeated, match_index, now)

    def receivers(self, since: float) -> set[str]:
        """Return the followers that have kept reporting a partial message, and did so again after `since`."""
        return {
            name
            for name, reports in self._partial_reports.items()
            if reports.number >= PARTIAL_REPORTS_MIN and reports.is_repeated and reports.last_at > since
        }

    def update(self, now: float, commit_index: int, round_trip_s: float, wait: Wait) -> None:
        """Release the committed entries, and replace `status`."""
        entries = self._entries
        while entries and entries[0].log_index <= commit_index:
            entry = entries.popleft()
            if now <= entry.timely_until + round_trip_s:
                self._timely_s = max(self._timely_s, entry.sending_s)
                if self._proves_fast(entry.sending_s):
                    self._slow_until = -math.inf
        if not entries:
            self._partial_reports.clear()
            self._is_catching_up = False
        first = entries[0] if entries else _Entry(0, 0.0, now, now)
        is_overdue = now > first.due_at + OVERDUE_ROUND_TRIPS * round_trip_s + OVERDUE_S_MAX
        self._is_catching_up |= is_overdue and wait is Wait.OLDER_ENTRIES
        if is_overdue and wait is Wait.BYTES and not self._is_catching_up:
            if now >= self._slow_until:
                self._late_s = max(each.sending_s for each in entries)
            self._slow_until = now + SLOW_FOR_S
        self.status = UplinkStatus(
            first.log_index,
            first.sending_s,
            is_on_time=now < first.due_at,
            is_sending=wait is Wait.BYTES and bool(entries),
            is_slow=now < self._slow_until,
            was_fast=self._proves_fast(self._timely_s),
        )

    def _proves_fast(self, sending_s: float) -> bool:
        return sending_s >= min(self._late_s / 2, PROOF_S)
