"""What /healthz answers: 200 healthy, 206 blocks without a builder, 503 no blocks.

A peer is known by three signs: its lifeline (closed at once when the process dies), the outcome of the last call, and
the age of its head.  The builder has a fourth: a flashblock that was refused.  It is forgiven after a whole later block
without offence – not by the next good flashblock, or a builder that lies in every block would look healthy in between –
or after a while, for a group that was relieved of the lead is not asked for blocks in which to prove itself.
"""

from dataclasses import dataclass

import msgspec

from flashblocks.rollup_boost.selection import ExecutionMode

POLL_FAILURES_MAX = 2
VIOLATION_TTL_S = 30.0

HEALTHY, PARTIAL, UNAVAILABLE = 200, 206, 503
STATUS_TEXTS = {HEALTHY: "OK", PARTIAL: "Partial Content", UNAVAILABLE: "Service Unavailable"}


class Health(msgspec.Struct, frozen=True):
    """A status of /healthz and the reason for it. `silent`: of the block being built there will be no flashblocks."""

    status: int
    detail: str
    stream_idle: bool = False


@dataclass(slots=True)
class PeerHealth:
    """What is known of the execution client or of the builder; empty texts mean nothing is wrong."""

    connected: bool | None = None
    failure: str = ""
    stale_reason: str = ""
    poll_failures: int = 0
    violation: str = ""
    violation_payload_id: bytes = b""
    violation_expires_s: float = 0.0
    has_seen_fresh_head: bool = False

    def on_connection(self, up: bool) -> None:
        """Its lifeline opened or closed; a new process starts with a clean record of calls."""
        self.connected = up
        if up:
            self.failure = ""

    def on_call_result(self, failure: str = "") -> None:
        """A call to it ended: with an empty text for success, else with what went wrong."""
        self.failure = failure

    def on_poll_result(self, failure: str = "") -> None:
        """A periodic look at it ended; a single one that failed says little on a busy machine."""
        self.poll_failures = self.poll_failures + 1 if failure else 0
        if not failure or self.poll_failures >= POLL_FAILURES_MAX:
            self.failure = failure

    def on_head_age(self, age_s: float, age_s_max: float) -> None:
        """Its head is this old.  A chain that has not begun to move (an old genesis) is not stale yet."""
        if age_s <= age_s_max:
            self.has_seen_fresh_head, self.stale_reason = True, ""
        elif self.has_seen_fresh_head and age_s_max > 0:
            self.stale_reason = f"head is {age_s:.0f} s old"

    def record_violation(self, payload_id: bytes, violation: str, now: float) -> None:
        """It did something wrong in this block; the first offence of a block is kept."""
        self.violation_expires_s = now + VIOLATION_TTL_S
        if self.violation_payload_id != payload_id or not self.violation:
            self.violation, self.violation_payload_id = violation, payload_id

    def record_clean_block(self, payload_id: bytes) -> None:
        """It did well in this whole block: forgives what happened in another."""
        if payload_id != self.violation_payload_id:
            self._clear_violation()

    def expire_violation(self, now: float) -> float | None:
        """Forget an old offence; when to look again while there is one."""
        if self.violation and now >= self.violation_expires_s:
            self._clear_violation()
        return self.violation_expires_s if self.violation else None

    def _clear_violation(self) -> None:
        self.violation, self.violation_payload_id = "", b""

    @property
    def unhealthy_reason(self) -> str:
        """What is wrong with it, or an empty text.  A lifeline that never was (a foreign client) says nothing."""
        if self.connected is False:
            return "connection lost"
        return self.failure or self.violation or self.stale_reason


def compute_health(
    mode: ExecutionMode, fallback_el: PeerHealth, builder: PeerHealth, *, stream_idle: bool = False
) -> Health:
    """The table: the execution client decides about 503, the builder, if it is used at all, about 206."""
    if fallback_el.unhealthy_reason:
        return Health(UNAVAILABLE, f"execution client: {fallback_el.unhealthy_reason}", stream_idle)
    if mode is ExecutionMode.DISABLED or not builder.unhealthy_reason:
        return Health(HEALTHY, STATUS_TEXTS[HEALTHY], stream_idle)
    return Health(PARTIAL, f"builder: {builder.unhealthy_reason}", stream_idle)
