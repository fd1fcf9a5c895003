"""What all parts of the core look at and write to: the rules in force, the peers, the blocks, the decisions so far."""

from dataclasses import dataclass, field

from flashblocks.rollup_boost.block_registry import BlockRegistry
from flashblocks.rollup_boost.block_state import BlockState
from flashblocks.rollup_boost.config import CoreConfig
from flashblocks.rollup_boost.events import Action, EngineTarget, IncrementCounterAction
from flashblocks.rollup_boost.health import PeerHealth
from flashblocks.rollup_boost.selection import ExecutionMode, allows_streaming


@dataclass(slots=True)
class CoreContext:
    """The core's state outside its parts; ``now`` is the time of the fact being dealt with (seconds)."""

    config: CoreConfig
    mode: ExecutionMode
    fallback_el: PeerHealth = field(default_factory=PeerHealth)
    builder: PeerHealth = field(default_factory=PeerHealth)
    blocks: BlockRegistry = field(default_factory=BlockRegistry)
    leading: bool = False
    leadership_known: bool = False  # the conductor is there and has said whether we lead
    conductor_absent_since_s: float | None = (
        None  # since when it is not there: since the first fact, or since its link closed
    )
    epoch: int = 0
    now: float = 0.0
    must_resend_health: bool = False  # the conductor is told again, although nothing has changed
    builder_last_seen_s: float = 0.0  # when the builder's last flashblock came, or this group began to lead
    actions: list[Action] = field(default_factory=list)

    def peer(self, target: EngineTarget) -> PeerHealth:
        """What is known of this client."""
        return self.fallback_el if target is EngineTarget.FALLBACK_EL else self.builder

    def count(self, metric: str, reason: str = "", detail: str = "") -> None:
        """Count an event."""
        self.actions.append(IncrementCounterAction(metric, reason, detail))

    def record_violation(self, block: BlockState | None, reason: str, detail: str) -> None:
        """The builder did something wrong: count it, show it, and end its part in this block."""
        self.count("extend_payload_errors", reason, detail)
        self.builder.record_violation(block.payload_id if block else b"", f"{reason}: {detail}", self.now)
        if block is not None and reason != "garbage":
            block.distrust_reason = reason
            block.out_of_order.clear()

    def may_submit(self, block: BlockState) -> bool:
        """Whether flashblocks of this block may be promised to anybody."""
        if not (allows_streaming(self.mode) and allows_streaming(block.mode)) or block.done:
            return False
        return not self.config.commit_required or (self.leading and not block.submissions_paused)
