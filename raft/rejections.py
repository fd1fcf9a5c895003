"""The log of the connections that a Raft member has rejected."""

import logging
from typing import Final

LOG_PERIOD_S: Final = 60.0
"""A peer redials several times a second, so each reason is logged once in this period."""
LOG_LINES_PER_PERIOD_MAX: Final = 32

_log = logging.getLogger(__name__)


class RejectionLog:
    """Logs why connections were rejected, at a bounded rate."""

    def __init__(self) -> None:
        self._period_ends_at = float("-inf")
        self._logged: set[tuple[str, str]] = set()

    def report(self, peer: str, reason: str, now: float) -> None:
        """Log that `peer`, a member's name or an IP address, was rejected, unless that was logged recently."""
        if now >= self._period_ends_at:
            self._period_ends_at = now + LOG_PERIOD_S
            self._logged.clear()
        if (peer, reason) not in self._logged and len(self._logged) < LOG_LINES_PER_PERIOD_MAX:
            self._logged.add((peer, reason))
            _log.warning("rejected the raft connection with %s: %s", peer, reason)
