"""Tells a transfer that makes progress from one that has stalled. The timeouts of large transfers restart with it."""

from collections.abc import Callable

PROGRESS_BYTES = 16 * 1024
"""Fewer bytes are not progress, so that neither keepalives nor a peer that trickles can prolong a wait."""


class ProgressMeter:
    """Calls `on_progress` whenever another PROGRESS_BYTES have arrived."""

    __slots__ = ("_on_progress", "_unreported_bytes")

    def __init__(self, on_progress: Callable[[], object]) -> None:
        self._on_progress = on_progress
        self._unreported_bytes = 0

    def add(self, size_bytes: int) -> None:
        """Count received bytes."""
        self._unreported_bytes += size_bytes
        if self._unreported_bytes >= PROGRESS_BYTES:
            self._unreported_bytes = 0
            self._on_progress()
