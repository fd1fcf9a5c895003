"""Mutable state shared by all parts of the rollup-boost core: configuration, peers, blocks and pending actions."""

from dataclasses import dataclass, field

from flashblocks.rollup_boost.actions import Action, IncrementCounterAction
from flashblocks.rollup_boost.block_registry import BlockRegistry
from flashblocks.rollup_boost.block_state import BlockState
from flashblocks.rollup_boost.config import CoreConfig
from flashblocks.rollup_boost.events import EngineTarget
from flashblocks.rollup_boost.health import PeerHealth
from flashblocks.rollup_boost.selection import ExecutionMode, allows_streaming


@dataclass(slots=True)
class CoreContext:
    """Shared state of the rollup-boost core. `now` is the time of the current event, in seconds."""

    config: CoreConfig
    mode: ExecutionMode
    fallback_el: PeerHealth = field(default_factory=PeerHealth)
    builder: PeerHealth = field(default_factory=PeerHealth)
    blocks: BlockRegistry = field(default_factory=BlockRegistry)
    leading: bool = False
    leadership_known: bool = False  # the conductor is connected and has reported whether this group leads
    conductor_absent_since_s: float | None = None  # time of the first event, or of the conductor's last disconnect
    epoch: int = 0
    now: float = 0.0
    must_resend_health: bool = False  # send the health to the conductor even if it is unchanged
    builder_last_seen_s: float = 0.0  # time of the builder's latest flashblock, or of becoming the leader
    builder_silent_at_s: float | None = None  # when a late builder counts as silent, unless it is heard from
    actions: list[Action] = field(default_factory=list)
    is_builder_external: bool = False  # it streamed JSON when it was last connected

    def peer(self, target: EngineTarget) -> PeerHealth:
        """Return the health record of an execution client."""
        return self.fallback_el if target is EngineTarget.FALLBACK_EL else self.builder

    def count(self, metric: str, reason: str = "", detail: str = "") -> None:
        """Emit an action that increments the counter `metric`."""
        self.actions.append(IncrementCounterAction(metric, reason, detail))

    def record_violation(self, block: BlockState | None, reason: str, detail: str) -> None:
        """Count a builder violation and mark the builder unhealthy.

        The builder's further flashblocks for this block are ignored, unless the violation is only a malformed message.
        """
        self.count("extend_payload_errors", reason, detail)
        self.builder.record_violation(block.payload_id if block else b"", f"{reason}: {detail}", self.now)
        if block is not None and reason != "garbage":
            block.distrust_reason = reason
            block.out_of_order.clear()

    def may_submit(self, block: BlockState) -> bool:
        """Return whether this block's flashblocks may be submitted for commit or published."""
        if not (allows_streaming(self.mode) and allows_streaming(block.mode)) or block.done:
            return False
        return not self.config.commit_required or (self.leading and not block.submissions_paused)
