"""The /healthz status: 200 if healthy, 206 if blocks are built without the builder, 503 if no blocks can be built.

A client's health has three inputs: its lifeline connection (which closes as soon as the process dies), the result of
the last call, and the age of its head. The builder has a fourth: a violation, such as a rejected flashblock. A
violation is cleared by a later block without violations. One good flashblock is not enough, or a builder that
misbehaves in every block would look healthy in between. A violation also expires, because a group that has lost
leadership builds no blocks with which to clear it.

When the chain stalls, every client's head grows old. /healthz reports that, as upstream's does, but the conductor gets
the group's own health: otherwise no group would qualify to replace the leader that caused the stall.
"""

from dataclasses import dataclass, replace

import msgspec

from flashblocks.rollup_boost.selection import ExecutionMode
from flashblocks.wire.frames import CONNECTION_LOST

POLL_FAILURES_MAX = 2
VIOLATION_TTL_S = 30.0

HEALTHY = 200
PARTIAL = 206
UNAVAILABLE = 503
STATUS_TEXTS = {HEALTHY: "OK", PARTIAL: "Partial Content", UNAVAILABLE: "Service Unavailable"}


class Health(msgspec.Struct, frozen=True):
    """A /healthz status and its reason. `stream_idle` means that no flashblocks are expected at the moment."""

    status: int
    detail: str
    stream_idle: bool = False


@dataclass(slots=True)
class PeerHealth:
    """Health inputs for the fallback EL or the builder. An empty string means no problem."""

    connected: bool | None = None
    failure: str = ""
    stale_reason: str = ""
    poll_failures: int = 0
    violation: str = ""
    violation_payload_id: bytes = b""
    violation_expires_s: float = 0.0
    has_seen_fresh_head: bool = False
    at_chain_head_s: float | None = None  # when a poll last found the client at the newest sealed block

    def on_connection(self, up: bool) -> None:
        """Record that the lifeline connection opened or closed. A new connection clears the last call failure."""
        self.connected = up
        if up:
            self.failure = ""

    def on_call_result(self, failure: str = "") -> None:
        """Record the result of a call: an empty string for success, otherwise the error."""
        self.failure = failure

    def on_poll_result(self, failure: str = "") -> None:
        """Record the result of a head poll. A single failure is tolerated, since the machine may just be busy."""
        self.poll_failures = self.poll_failures + 1 if failure else 0
        if not failure or self.poll_failures >= POLL_FAILURES_MAX:
            self.failure = failure

    def on_head_age(self, age_s: float, age_s_max: float) -> None:
        """Record the age of the client's head. A chain that never had a fresh head (an old genesis) is not stale."""
        if age_s <= age_s_max:
            self.has_seen_fresh_head = True
            self.stale_reason = ""
        elif self.has_seen_fresh_head and age_s_max > 0:
            self.stale_reason = f"head is {age_s:.0f} s old"

    def without_chain_age(self, since_s: float) -> PeerHealth:
        """Return these inputs without the head's age if the client was at the chain's head at `since_s` or later."""
        follows_chain = self.at_chain_head_s is not None and self.at_chain_head_s >= since_s
        return replace(self, stale_reason="") if follows_chain else self

    def record_violation(self, payload_id: bytes, violation: str, now: float) -> None:
        """Record a violation in this block. Only the first violation of a block is kept."""
        self.violation_expires_s = now + VIOLATION_TTL_S
        if self.violation_payload_id != payload_id or not self.violation:
            self.violation = violation
            self.violation_payload_id = payload_id

    def record_clean_block(self, payload_id: bytes) -> None:
        """Record a block without violations, which clears a violation from a different block."""
        if payload_id != self.violation_payload_id:
            self._clear_violation()

    def expire_violation(self, now: float) -> float | None:
        """Clear an expired violation. Return the expiry time of a remaining one, or None."""
        if self.violation and now >= self.violation_expires_s:
            self._clear_violation()
        return self.violation_expires_s if self.violation else None

    def _clear_violation(self) -> None:
        self.violation = ""
        self.violation_payload_id = b""

    @property
    def unhealthy_reason(self) -> str:
        """Why the client is unhealthy, or an empty string.

        A lifeline that never opened (third-party client) is ignored.
        """
        if self.connected is False:
            return CONNECTION_LOST
        return self.failure or self.violation or self.stale_reason


def compute_health(
    mode: ExecutionMode, fallback_el: PeerHealth, builder: PeerHealth, *, stream_idle: bool = False
) -> Health:
    """Return 503 if the fallback EL is unhealthy, 206 if the builder is in use and unhealthy, otherwise 200."""
    if fallback_el.unhealthy_reason:
        return Health(UNAVAILABLE, f"execution client: {fallback_el.unhealthy_reason}", stream_idle)
    if mode is ExecutionMode.DISABLED or not builder.unhealthy_reason:
        return Health(HEALTHY, STATUS_TEXTS[HEALTHY], stream_idle)
    return Health(PARTIAL, f"builder: {builder.unhealthy_reason}", stream_idle)
