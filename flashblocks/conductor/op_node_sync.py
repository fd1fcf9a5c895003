"""Keep the local op-node in sync with the committed head, across a gap of any size, one request at a time.

The work is done in passes. `SyncSchedule` decides when a pass starts. A pass queries the op-node's head, sends the one
request that this head calls for, and queries again:

    IDLE -> QUERYING -> IDLE                        the op-node is in sync, or the pass failed
            QUERYING -> PUSHING     -> QUERYING     the op-node lacks committed blocks
            QUERYING -> IMPORTING   -> QUERYING     upstream's op-node has only queued the pushed blocks
            QUERYING -> OFFERING    -> QUERYING     the op-node is far behind, so its engine may sync to the head
            QUERYING -> BACKFILLING -> QUERYING     the op-node does not import the pushed blocks
            QUERYING -> REWINDING   -> QUERYING     the op-node is on a chain that was rewound
            QUERYING -> SEARCHING   -> REWINDING    the op-node is stuck on a branch that no rewind lists
            QUERYING -> ALIGNING    -> QUERYING     the engine may be on another branch than upstream's op-node
            QUERYING -> ADOPTING    -> QUERYING     the op-node has blocks that the quorum lacks
    IDLE -> FAST_PUSHING -> IDLE                    the head is already known, so both queries are skipped
    IDLE -> REWINDING -> IDLE                       the op-node is sequencing a development chain that was reverted

The conductor's forkchoice updates race with those of upstream's op-node, which derives blocks from L1 at any time. That
op-node does not notice if its engine is moved, and repeats no update. So a pass compares the two after each rewind, and
for as long as a derived block is not committed. At other times, the next block brings the engine back.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from flashblocks.conductor.actions import (
    AdoptBlocksAction,
    AlignEngineAction,
    BackfillOpNodeAction,
    FindRewindTargetAction,
    PushBlockAction,
    QueryOpNodeAction,
    RewindOpNodeAction,
)
from flashblocks.conductor.adoption import BlockAdopter
from flashblocks.conductor.catch_up import (
    CATCH_UP_BATCH_BLOCKS,
    AheadOfLog,
    InSync,
    PushBlocks,
    may_be_discarded,
    plan_catch_up,
)
from flashblocks.conductor.context import RequestSlot, StepContext
from flashblocks.conductor.control_table import ControlState
from flashblocks.conductor.events import (
    AdoptBlocksResultEvent,
    AlignEngineResultEvent,
    BackfillFinishedEvent,
    OpNodeStatus,
    OpNodeStatusEvent,
    PushBlockResultEvent,
    RewindOpNodeResultEvent,
    RewindTargetResultEvent,
)
from flashblocks.conductor.lag import FOLLOWER_BATCH_INTERVAL_S
from flashblocks.conductor.reorgs import FORCED_REORG_REASON, has_derived_discarded_block, has_derived_uncommitted_block
from flashblocks.replicated_state.state import ReplicatedState
from flashblocks.wire.engine import ENGINE_SYNC_GAP_BLOCKS

CATCH_UP_BLOCKS_PER_PASS_MAX: Final = 4096
SYNC_RETRY_S_FIRST: Final = 0.1
SYNC_RETRY_S_MAX: Final = 1.0
SELF_INSERT_GRACE_S: Final = 0.5
"""How long the sequencer has to insert its own block before the conductor pushes that block."""
FOLLOWER_BATCH_BLOCKS: Final = CATCH_UP_BATCH_BLOCKS // 2
"""How many blocks end a follower's batch early. Its clients forget those that wait much longer, and must fetch them."""
IMPORT_POLL_S_MIN: Final = 0.005
STALL_S_MAX: Final = 2.0
"""How long an op-node's head may stay unchanged despite pushes before it is backfilled.

Upstream's op-node without peers stalls like this: it does not fetch missing blocks, and does not notice when its engine
has lost blocks.
"""

SyncRequest = (
    QueryOpNodeAction
    | PushBlockAction
    | BackfillOpNodeAction
    | FindRewindTargetAction
    | RewindOpNodeAction
    | AlignEngineAction
    | AdoptBlocksAction
)


class SyncPhase(Enum):
    """What a sync pass is waiting for."""

    IDLE = auto()
    QUERYING = auto()
    PUSHING = auto()
    FAST_PUSHING = auto()
    IMPORTING = auto()
    OFFERING = auto()
    BACKFILLING = auto()
    SEARCHING = auto()
    REWINDING = auto()
    ALIGNING = auto()
    ADOPTING = auto()


class SyncResult(Enum):
    """The effect of an event on the sync pass."""

    UNDECIDED = auto()
    """The pass continues, or the event did not belong to it."""
    IN_SYNC = auto()
    FAILED = auto()
    """The pass ended without bringing the op-node to the committed head; another follows after a backoff."""


class SyncSchedule:
    """Decide when the next sync pass starts: after a backoff, a sequencer's grace period or a follower's batching."""

    def __init__(self) -> None:
        self.needed = False
        """Whether a pass is needed because the op-node or the committed head may have changed."""
        self.required_number = 0
        """The height that a sequencing op-node must have reached by now; 0 means the committed head."""
        self._grace_given = False
        self._not_before = float("-inf")
        self._retry_s = SYNC_RETRY_S_FIRST
        self._in_sync_at = float("-inf")

    def grant_grace(self, now: float, head_number: int) -> None:
        """Give a sequencing op-node time to insert the blocks up to `head_number` itself, once per pass."""
        if now >= self._not_before and not self._grace_given:
            self._grace_given = True
            self._not_before = now + SELF_INSERT_GRACE_S
            self.required_number = head_number

    def due_at(self, *, batching: bool) -> float:
        """Return the earliest time for the next pass."""
        return max(self._not_before, self._in_sync_at + FOLLOWER_BATCH_INTERVAL_S) if batching else self._not_before

    def expedite(self) -> None:
        """Make a pass due immediately, without backoff, grace period or batching."""
        self.needed = True
        self.required_number = 0  # after a rewind, a height on the old chain proves nothing
        self._grace_given = True
        self._not_before = self._in_sync_at = float("-inf")

    def on_pass_started(self, required_number: int) -> None:
        """Record the start of a pass that must bring the op-node to this height (0: the committed head)."""
        self.needed = False
        self._grace_given = False
        self.required_number = required_number

    def on_in_sync(self, now: float) -> None:
        """Reset the backoff after a successful pass."""
        self._retry_s = SYNC_RETRY_S_FIRST
        self._not_before = float("-inf")
        self._in_sync_at = now

    def on_failed(self, now: float) -> None:
        """Schedule another pass after a backoff."""
        self.needed = True
        self._not_before = now + self._retry_s
        self._retry_s = min(SYNC_RETRY_S_MAX, 2 * self._retry_s)


@dataclass(slots=True)
class _Batch:
    """Blocks that are being pushed on top of the op-node's head `base_hash`, of which it has accepted `accepted`."""

    plan: PushBlocks
    base_hash: bytes
    accepted: int = 0


@dataclass(slots=True)
class _PassProgress:
    """What one pass has tried so far."""

    batch: _Batch | None = None
    pushed_blocks: int = 0
    last_base_hash: bytes = b""
    """The op-node's head before the last batch that it accepted. If this is still its head, it imported nothing."""
    pushed_at: float = 0.0
    query_at: float = 0.0
    """When to look again whether the op-node has imported the blocks."""
    reorg_depth: int = 0
    """How far below the op-node's head a batch starts if that head is not the committed block."""
    failed_rewinds: int = 0
    offered_head: bool = False
    has_queried: bool = False
    has_aligned: bool = False
    backfilled_hash: bytes = b""
    """The op-node's head before the last backfill."""


class _StallTimer:
    """Measure how long the op-node's head has stayed unchanged while it lacks blocks."""

    def __init__(self) -> None:
        self._head_hash = b""
        self._since = 0.0

    def observe(self, now: float, head_hash: bytes) -> None:
        if head_hash != self._head_hash:
            self._head_hash = head_hash
            self.restart(now)

    def restart(self, now: float) -> None:
        self._since = now

    def has_expired(self, now: float) -> bool:
        return now - self._since >= STALL_S_MAX


class OpNodeSync:
    """Sync the op-node to the committed head in passes, retrying a failed pass with backoff.

    `control` is only read: it says whether the op-node is sequencing.
    """

    def __init__(self, context: StepContext, control: ControlState) -> None:
        self.phase = SyncPhase.IDLE
        self.rewind_pending = False
        """Whether the op-node has yet to follow a chain rewind, so that its output belongs to the old chain."""
        self.rewound_at = 0.0
        """When the newest chain rewind was committed."""
        self._context = context
        self._control = control
        self._slot: RequestSlot[SyncRequest] = RequestSlot(context)
        self._schedule = SyncSchedule()
        self._progress = _PassProgress()
        self._stall_timer = _StallTimer()
        self._search_timer = _StallTimer()
        self._cached_head: tuple[int, bytes] | None = None
        """The last known head of a non-sequencing op-node, which saves a status query."""
        self._status: OpNodeStatus | None = None
        """The last status that had a head."""
        self._is_aligned = True
        """Whether the engine has been found on the op-node's branch since the last rewind."""
        self.pushes_are_queued = False
        """Whether the op-node accepts a block before it has imported it, so that only its status shows its head."""
        self.adopter = BlockAdopter(context)
        """Commits the op-node's blocks that the replicated state lacks."""

    @property
    def _state(self) -> ReplicatedState:
        return self._context.raft_status.replicated_state

    @property
    def is_on_other_branch(self) -> bool:
        """Whether upstream's op-node has left the committed chain, so that its engine must not be moved there."""
        status, state = self._status, self._state
        if status is None or not status.is_upstream:
            return False
        is_replaced = state.hash_at(status.head_number) not in (None, status.head_hash)
        return is_replaced or has_derived_uncommitted_block(status, state)

    # Starting a pass

    def request_pass(self) -> None:
        """Schedule a pass, because the op-node or the committed head may have changed."""
        self._schedule.needed = True

    def expedite(self) -> None:
        """Make a pass due immediately, even if the op-node is sequencing."""
        self._schedule.expedite()

    def on_op_node_connection(self, up: bool) -> None:
        """Forget the head of an op-node that may have restarted, and schedule a pass once it is connected."""
        self._cached_head = None
        if up:
            self.request_pass()

    def on_chain_rewound(self) -> None:
        """Abandon the current pass after a chain rewind, so that the op-node is rewound immediately."""
        self.rewind_pending = True
        self._is_aligned = False
        self.rewound_at = self._context.now
        self.phase = SyncPhase.IDLE
        self._slot.abandon()
        self.adopter.abandon()
        self._cached_head = None
        self._schedule.expedite()

    def advance(self) -> None:
        """Start or continue a pass if that is due."""
        schedule = self._schedule
        context = self._context
        if self.phase is SyncPhase.IMPORTING:
            if context.now < self._progress.query_at:
                context.schedule_tick(self._progress.query_at)
            else:
                self._query()
        if not schedule.needed or self.phase is not SyncPhase.IDLE:
            return
        sequencing = self._control.active and self._control.leader
        if sequencing:
            schedule.grant_grace(context.now, self._state.head_number)
        # Only followers batch; a new leader must sync immediately.
        is_follower = not sequencing and not context.raft_status.is_leader
        batching = is_follower and not self.pushes_are_queued and _has_sub_second_blocks(self._state)
        waiting_count = 0 if self._cached_head is None else self._state.head_number - self._cached_head[0]
        due_at = schedule.due_at(batching=batching and waiting_count < FOLLOWER_BATCH_BLOCKS)
        if context.now < due_at:
            context.schedule_tick(due_at)
        else:
            self._start_pass(schedule.required_number if sequencing else 0)

    def sync_now(self) -> None:
        """Start a pass immediately, unless one is in progress."""
        if self.phase is SyncPhase.IDLE:
            self._start_pass()

    def _start_pass(self, required_number: int = 0) -> SyncResult:
        self._schedule.on_pass_started(required_number)
        self._progress = _PassProgress()
        if self._cached_head is not None and _has_sub_second_blocks(self._state) and not self.rewind_pending:
            plan = plan_catch_up(*self._cached_head, self._state)
            if isinstance(plan, PushBlocks) and _can_push_at_once(plan) and not self._is_far(self._cached_head[0]):
                return self._enter(SyncPhase.FAST_PUSHING, _first_push(plan))
        return self._query()

    # Querying

    def on_status(self, event: OpNodeStatusEvent, adoption_epoch: int | None) -> SyncResult:
        """Handle the op-node's status, whether the pass or the health poller queried it.

        Args:
            adoption_epoch: The claimed epoch in which the op-node's own blocks may be adopted, or None.
        """
        status = event.status
        if status is not None:
            self._status = status
            self.pushes_are_queued = status.is_upstream
        if not self._slot.complete(event.request):
            self._on_polled_status(status)
            return SyncResult.UNDECIDED
        if status is None:
            return self._fail()
        self._cache_head(status)
        if self._must_align(status) and not self._progress.has_aligned:
            self._progress.has_aligned = True
            return self._enter(SyncPhase.ALIGNING, AlignEngineAction(status.head_number, status.head_hash))
        follows_l1 = bool(self._state.rewinds) and self._state.rewinds[-1].reason == FORCED_REORG_REASON
        if has_derived_discarded_block(status, self._state) and not follows_l1:
            return self._fail()  # only `ReorgRecovery` can end this conflict
        # Upstream's op-node drops its build only in a reset, which would hide the derived blocks from the adoption.
        must_drop_build = self.rewind_pending and status.active and not (follows_l1 and status.is_upstream)
        if self._has_left_chain(status) or must_drop_build:
            return self._rewind(status)
        self.rewind_pending = False
        if self._is_stuck_on_other_branch(status):
            self._search_timer.restart(self._context.now)
            return self._enter(SyncPhase.SEARCHING, FindRewindTargetAction(status.head_number, status.head_hash))
        if 0 < self._schedule.required_number <= status.head_number <= self._state.head_number:
            return self._succeed()
        match plan_catch_up(status.head_number, status.head_hash, self._state, self._progress.reorg_depth):
            case InSync():
                return self._succeed()
            case AheadOfLog():
                return self._adopt(status, adoption_epoch)
            case PushBlocks() if self._is_far(status.head_number) and not self._progress.offered_head:
                self._progress.offered_head = True
                return self._enter(SyncPhase.OFFERING, PushBlockAction(self._state.sealed_blocks[-1], 1, offered=True))
            case PushBlocks() if self._is_far(status.head_number) and status.engine_syncing:
                return self._fail()  # pushed blocks would move the head of the syncing engine back
            case PushBlocks() as plan:
                return self._push(plan, status.head_hash)

    def _is_far(self, head_number: int) -> bool:
        return self._state.head_number - head_number > ENGINE_SYNC_GAP_BLOCKS

    def _on_polled_status(self, status: OpNodeStatus | None) -> None:
        if status is None:
            self._cached_head = None
            return
        if self.phase is SyncPhase.IDLE:  # otherwise the pass may have moved the head since
            self._cache_head(status)
        is_behind = status.head_number < self._state.head_number
        if is_behind or self._may_be_discarded(status) or self._is_on_sibling(status) or self._must_align(status):
            self.request_pass()

    def _cache_head(self, status: OpNodeStatus) -> None:
        self._cached_head = None if status.active or status.is_upstream else (status.head_number, status.head_hash)

    def _query(self) -> SyncResult:
        self._progress.has_queried = True
        return self._enter(SyncPhase.QUERYING, QueryOpNodeAction(self._control.operation_count))

    # Aligning the engine

    def _must_align(self, status: OpNodeStatus) -> bool:
        state = self._state
        is_unchecked = not self._is_aligned and state.is_canonical(status.head_number, status.head_hash)
        return (status.is_upstream and is_unchecked) or has_derived_uncommitted_block(status, state)

    def on_align_result(self, event: AlignEngineResultEvent) -> SyncResult:
        """Go on with the pass. If the engine is still on another branch, the next pass tries again."""
        if not self._slot.complete(event.request):
            return SyncResult.UNDECIDED
        self._is_aligned = event.ok
        return self._query()

    # Pushing and backfilling

    def _push(self, plan: PushBlocks, head_hash: bytes) -> SyncResult:
        now = self._context.now
        self._stall_timer.observe(now, head_hash)
        if head_hash != self._progress.last_base_hash or plan.replaces_head:
            self._progress.batch = _Batch(plan, head_hash)
            return self._enter(SyncPhase.PUSHING, _first_push(plan))
        if head_hash == self._progress.backfilled_hash:
            return self._fail()  # the next pass pushes again, and a start that waits for this one can give up
        if self.pushes_are_queued and not plan.needs_backfill and not self._stall_timer.has_expired(now):
            self.phase = SyncPhase.IMPORTING
            self._progress.query_at = now + max(IMPORT_POLL_S_MIN, (now - self._progress.pushed_at) / 2)
            return SyncResult.UNDECIDED
        if not self._stall_timer.has_expired(now):
            return self._fail()  # the op-node is waiting for blocks that it must fetch itself
        self._stall_timer.restart(now)
        self._progress.backfilled_hash = head_hash
        return self._enter(SyncPhase.BACKFILLING, BackfillOpNodeAction(self._state.sealed_blocks[0].number))

    def on_push_result(self, event: PushBlockResultEvent) -> SyncResult:
        """Push the next block of the batch, or end the batch."""
        if not self._slot.complete(event.request):
            # A rewind abandoned the push, and the op-node may have imported the block after it was last queried.
            self._cached_head = None
            self._schedule.expedite()
            return SyncResult.UNDECIDED
        if self.phase is SyncPhase.FAST_PUSHING:
            return self._on_fast_push_result(event)
        if self.phase is SyncPhase.OFFERING:
            return self._query()
        batch = self._progress.batch
        assert batch is not None
        if event.ok:
            accepted = 1 + len(event.request.ancestors)
            batch.accepted += accepted
            self._progress.pushed_blocks += accepted
            if batch.accepted < len(batch.plan.blocks):
                return self._enter(SyncPhase.PUSHING, PushBlockAction(batch.plan.blocks[batch.accepted], 0))
        return self._end_batch(batch, accepted=event.ok)

    def _end_batch(self, batch: _Batch, *, accepted: bool) -> SyncResult:
        progress = self._progress
        if accepted and batch.base_hash != progress.last_base_hash:
            progress.last_base_hash = batch.base_hash
            progress.pushed_at = self._context.now
        elif batch.plan.replaces_head and batch.plan.blocks[0].number > self._state.sealed_blocks[0].number:
            # The blocks that the op-node built without a quorum reach deeper than this batch.
            progress.reorg_depth += CATCH_UP_BATCH_BLOCKS - 1
        else:
            return self._fail()
        return self._query() if progress.pushed_blocks < CATCH_UP_BLOCKS_PER_PASS_MAX else self._fail()

    def _on_fast_push_result(self, event: PushBlockResultEvent) -> SyncResult:
        last = event.request.block
        self._cached_head = (last.number, last.block_hash) if event.ok else None
        if event.ok and (self._cached_head == self._state.head or not self._context.raft_status.is_leader):
            return self._succeed()
        return self._start_pass()

    def on_backfill_finished(self, event: BackfillFinishedEvent) -> SyncResult:
        """Query the op-node again after a backfill."""
        return self._query() if self._slot.complete(event.request) else SyncResult.UNDECIDED

    # Rewinding

    def _rewind(self, status: OpNodeStatus) -> SyncResult:
        """Rewind the op-node to a block that is still canonical; it may have missed more than one rewind."""
        state = self._state
        if self._progress.failed_rewinds >= len(state.rewinds):
            # Its engine may lack the target's state, but can still reorganise if the first blocks were rebuilt alike.
            plan = plan_catch_up(status.head_number, status.head_hash, state, self._progress.reorg_depth)
            if isinstance(plan, PushBlocks) and plan.replaces_head and not status.active:
                return self._push(plan, status.head_hash)
            return self._fail()
        if self._has_left_chain(status) or self._is_above_rewind(status):
            target = state.rewinds[-1 - self._progress.failed_rewinds]
            return self._enter(SyncPhase.REWINDING, RewindOpNodeAction(target.number, target.block_hash))
        # The op-node only has to drop the block that it is building.
        return self._enter(SyncPhase.REWINDING, RewindOpNodeAction(status.head_number, status.head_hash))

    def _has_left_chain(self, status: OpNodeStatus) -> bool:
        is_discarded = status.head_hash in self._state.rewound_hashes or self._is_on_sibling(status)
        return is_discarded and not has_derived_uncommitted_block(status, self._state)

    def _is_on_sibling(self, status: OpNodeStatus) -> bool:
        """Return whether the head is a sibling of a rewind's target, as after a repair that was interrupted."""
        state = self._state
        return status.is_upstream and any(
            each.number == status.head_number
            and each.block_hash != status.head_hash
            and state.is_canonical(each.number, each.block_hash)
            for each in state.rewinds
        )

    def _is_above_rewind(self, status: OpNodeStatus) -> bool:
        """Return whether nothing was sealed since a rewind, so that the op-node's later blocks would undo it."""
        state = self._state
        if not state.rewinds or state.rewinds[-1].reason == FORCED_REORG_REASON:
            return False
        is_above = state.rewinds[-1].number == state.head_number < status.head_number
        return is_above and not has_derived_uncommitted_block(status, state)

    def _may_be_discarded(self, status: OpNodeStatus) -> bool:
        return not self._is_own_work(status) and may_be_discarded(status.head_number, status.head_hash, self._state)

    def _is_own_work(self, status: OpNodeStatus) -> bool:
        return status.active or self._context.raft_status.standalone

    def _keeps_replaced_head(self, status: OpNodeStatus) -> bool:
        """Return whether the quorum has sealed another block in place of upstream's unsafe head, as after an override.

        Upstream's op-node drops the pushed blocks that do not extend its head.
        """
        is_replaced = self._state.hash_at(status.head_number) not in (None, status.head_hash)
        return status.is_upstream and is_replaced and not self._is_own_work(status)

    def _is_stuck_on_other_branch(self, status: OpNodeStatus) -> bool:
        now = self._context.now
        self._search_timer.observe(now, status.head_hash)
        is_on_other_branch = self._may_be_discarded(status) or self._keeps_replaced_head(status)
        is_derived = has_derived_uncommitted_block(status, self._state)  # that is for `ReorgRecovery`
        return is_on_other_branch and not is_derived and self._search_timer.has_expired(now)

    def on_rewind_target(self, event: RewindTargetResultEvent) -> SyncResult:
        """Rewind the op-node to the committed ancestor that was found, unless a leader can adopt what follows it."""
        if not self._slot.complete(event.request):
            return SyncResult.UNDECIDED
        self._search_timer.restart(self._context.now)
        may_adopt = self._context.raft_status.is_leader and event.block_hash == self._state.head_hash
        if event.block_hash is None or may_adopt:
            return self._query()
        return self._enter(SyncPhase.REWINDING, RewindOpNodeAction(event.number, event.block_hash))

    def on_rewind_result(self, event: RewindOpNodeResultEvent) -> SyncResult:
        """Query the op-node again after it rewound, or failed to because it lacks the target block."""
        if not self._slot.complete(event.request):
            return SyncResult.UNDECIDED
        if event.timed_out:
            return self._fail()  # says nothing about the target, so the next pass must not move on to an older one
        if event.ok:
            self.rewind_pending = False
            if not self._progress.has_queried and event.request.block_hash == self._state.head_hash:
                return self._succeed()
        elif self._progress.has_queried:  # otherwise it may have yet to insert the target
            self._progress.failed_rewinds += 1
        return self._query()

    # Adopting

    def _adopt(self, status: OpNodeStatus, epoch: int | None) -> SyncResult:
        if epoch is None:
            return self._fail()
        if self._may_be_discarded(status) and self._is_above_rewind(status):
            if self._progress.failed_rewinds:
                return self._fail()
            return self._enter(SyncPhase.REWINDING, RewindOpNodeAction(*self._state.head))
        request = AdoptBlocksAction(epoch, status.head_number, status.head_hash)
        if self._context.raft_status.overridden:
            return self._enter(SyncPhase.ADOPTING, request)
        self.phase = SyncPhase.ADOPTING
        self._slot.hold(request)
        result = self.adopter.start(request)
        return SyncResult.UNDECIDED if result is None else self.on_adopt_result(result)

    def on_adopt_result(self, event: AdoptBlocksResultEvent) -> SyncResult:
        """Query the op-node again if its blocks were committed."""
        if not self._slot.complete(event.request):
            return SyncResult.UNDECIDED
        return self._query() if event.ok else self._fail()

    # Transitions

    def _enter(self, phase: SyncPhase, request: SyncRequest) -> SyncResult:
        self.phase = phase
        self._slot.send(request)
        return SyncResult.UNDECIDED

    def _succeed(self) -> SyncResult:
        self.phase = SyncPhase.IDLE
        self._schedule.on_in_sync(self._context.now)
        return SyncResult.IN_SYNC

    def _fail(self) -> SyncResult:
        self.phase = SyncPhase.IDLE
        self._schedule.on_failed(self._context.now)
        return SyncResult.FAILED

    def check_invariants(self) -> None:
        """Assert that a pass waits for exactly one request, unless it waits for an import."""
        assert self._slot.in_flight == (self.phase not in (SyncPhase.IDLE, SyncPhase.IMPORTING))


def _has_sub_second_blocks(state: ReplicatedState) -> bool:
    """Return whether the newest sealed block has a single flashblock, as all sub-second blocks do."""
    return bool(state.sealed_blocks) and len(state.sealed_blocks[-1].entries) == 1


def _can_push_at_once(plan: PushBlocks) -> bool:
    """Return whether the blocks fit in one push: each is a single flashblock that the engine has executed."""
    return not (plan.replaces_head or plan.needs_backfill) and all(len(block.entries) == 1 for block in plan.blocks)


def _first_push(plan: PushBlocks) -> PushBlockAction:
    if _can_push_at_once(plan):
        return PushBlockAction(plan.blocks[-1], len(plan.blocks), plan.blocks[:-1])
    return PushBlockAction(plan.blocks[0], len(plan.blocks))
