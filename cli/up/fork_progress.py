"""Progress lines for ``flashblocks up --fork`` while it reads from a slow or failing endpoint."""

import time

from flashblocks.actors.fork.endpoints import Observer
from flashblocks.cli.output import print_notice

LINE_INTERVAL_S = 1.0


class ForkProgress(Observer):
    """Prints every wait, and at most one line of progress a second. A quick start prints nothing."""

    def __init__(self) -> None:
        self._printed_at = time.monotonic()

    def on_progress(self, what: str, done: int, total: int, calls_per_s: float | None) -> None:
        """Print how much is fetched."""
        if (now := time.monotonic()) - self._printed_at >= LINE_INTERVAL_S:
            self._printed_at = now
            rate = "" if calls_per_s is None else f", limited to {calls_per_s:g} calls a second"
            print_notice(f"reading {what}: {done} of {total} values{rate} …")

    def on_wait(self, reason: str, wait_s: float) -> None:
        """Print why and how long the start waits."""
        print_notice(f"{reason}; trying again in {wait_s:.0f} s …")
