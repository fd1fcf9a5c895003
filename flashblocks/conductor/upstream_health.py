"""The meaning of the health status of upstream's rollup-boost, which may be a minute old.

It reports 206 after any block that the builder was not asked for, and 503 until its next check of the fallback EL.
"""

from collections.abc import Callable
from typing import Final

from flashblocks.conductor.context import StepContext
from flashblocks.conductor.events import RollupBoostHealthEvent
from flashblocks.conductor.health import ROLLUP_BOOST_HEALTHY, ROLLUP_BOOST_PARTIAL, ROLLUP_BOOST_UNAVAILABLE

HEALTH_CHECK_INTERVAL_S: Final = 60.0
"""The default interval of upstream's rollup-boost. Until its next check, a follower's health status does not change."""


class UpstreamHealth:
    """Correct the statuses that are out of date."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._partial_excused_until = float("-inf")
        self._engine_head_number: int | None = None  # known only while the status is 503
        self.has_call_failed = False
        """Whether the latest status is a new 503 although the fallback EL responds, as after a failed call."""
        self._is_503_known = False

    def excuse_partial(self) -> None:
        """Ignore a status of 206 until rollup-boost's next check."""
        self._partial_excused_until = self._context.now + HEALTH_CHECK_INTERVAL_S

    def trust_partial(self) -> None:
        """Act on a status of 206 from now on."""
        self._partial_excused_until = float("-inf")

    def on_payload_returned(self) -> None:
        """Note that `getPayload` has ended a status of 503. The next one may begin before a poll shows that."""
        self._is_503_known = False

    def lacked_only_blocks_after(self, number: int) -> bool:
        """Return whether the status is 503 although the fallback EL has reached this block."""
        return self._engine_head_number is not None and self._engine_head_number >= number

    def interpret(self, event: RollupBoostHealthEvent, is_recent: Callable[[int], bool]) -> int | None:
        """Return the status to act on. `is_recent` tells whether a node at some height is in sync."""
        status = event.status
        self.has_call_failed = not self._is_503_known and event.engine_head_number is not None
        self._is_503_known = status in (None, ROLLUP_BOOST_UNAVAILABLE) and (self._is_503_known or self.has_call_failed)
        self._engine_head_number = event.engine_head_number
        is_stale = event.engine_head_number is not None and is_recent(event.engine_head_number)
        is_excused = status == ROLLUP_BOOST_PARTIAL and self._context.now < self._partial_excused_until
        if not (status == ROLLUP_BOOST_HEALTHY or is_excused or (status == ROLLUP_BOOST_UNAVAILABLE and is_stale)):
            return status
        if self._context.raft_status.is_leader:  # its next block may have `noTxPool`
            self.excuse_partial()
        elif not is_excused:
            self.trust_partial()
        return ROLLUP_BOOST_HEALTHY
