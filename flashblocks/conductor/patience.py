"""When a leader on a starved machine gives up leadership for a fault that only a timeout indicates.

If every group lacks CPU time, every leader looks unhealthy, and each transfer costs more of it. The leader therefore
stays for a time that is proportional to its own stall. Without a stall, it does not wait at all.
"""

from __future__ import annotations

from typing import Final

SILENT_STALLS_MAX: Final = 30
"""How many stalls a leader may go without a commit."""
UNHEALTHY_STALLS_MAX: Final = 100
"""How many stalls a leader that does commit may stay unhealthy."""
DOUBLINGS_MAX: Final = 2
"""How often the waits double, once for each further leader that has taken over during the same starvation."""


class Patience:
    """Decide whether a suspected fault has lasted long enough for a transfer."""

    def __init__(self) -> None:
        self._progress_at = float("-inf")
        self._healthy_at = float("-inf")
        self._stall_s = 0.0
        self._takeovers = 0

    def on_claim(self, now: float) -> None:
        """Record that some node has claimed an epoch."""
        self._progress_at = self._healthy_at = now
        self._takeovers += 1

    def on_commit(self, now: float) -> None:
        """Record a committed flashblock or block."""
        self._progress_at = now

    def on_health(self, now: float, stall_s: float, *, is_healthy: bool) -> None:
        """Record the group's health, and the stall that it shares with all other groups."""
        self._stall_s = stall_s
        if not stall_s:
            self._takeovers = 0
        if is_healthy:
            self._healthy_at = now

    def is_exhausted(self, now: float) -> bool:
        """Return whether the stall no longer explains the group's health."""
        unit_s = self._stall_s * (1 << min(self._takeovers, DOUBLINGS_MAX))
        is_silent = now - self._progress_at >= SILENT_STALLS_MAX * unit_s
        return is_silent or now - self._healthy_at >= UNHEALTHY_STALLS_MAX * unit_s
