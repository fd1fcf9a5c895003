"""The flashblock data path: from rollup-boost into the Raft log, and from the log to subscribers.

The public stream is fed only by state changes, so every published flashblock is committed.
"""

from collections.abc import Sequence
from functools import reduce
from typing import Final

import msgspec

from flashblocks.conductor.actions import (
    AnnounceHeadAction,
    AnnounceRewindAction,
    ProposeAction,
    PublishAction,
    SendToRollupBoostAction,
)
from flashblocks.conductor.context import StepContext
from flashblocks.conductor.events import ProposalResultEvent
from flashblocks.conductor.proposals import append_command, appended_frame
from flashblocks.conductor.publishing import (
    Publisher,
    RecentCommits,
    frames_from,
    frames_to_republish,
    open_block_frames,
    with_previous_position,
)
from flashblocks.replicated_state.commands import (
    Accepted,
    BlockSealed,
    ChainRewound,
    EpochClaimed,
    FlashblockAppended,
    Rejected,
    SnapshotRestored,
    StateChange,
)
from flashblocks.replicated_state.state import ReplicatedState
from flashblocks.wire.frames import (
    CommittedFrame,
    FlashblockFrame,
    Frame,
    LeadershipFrame,
    RejectedFrame,
    RewindFrame,
    SealedFrame,
    merge_rewind,
)
from flashblocks.wire.payload_id import is_earlier_era, payload_era

APPEND_S_MAX: Final = 2.0


class FlashblockRouter:
    """Propose or reject submitted flashblocks, publish committed ones, and keep rollup-boost informed."""

    def __init__(self, context: StepContext) -> None:
        self.publisher = Publisher(context.node)
        self._context = context
        self._replaying = True
        self._recent_commits = RecentCommits()
        self._highest_head = 0
        self._pipelined_epoch: int | None = None
        """The epoch of this node's uncommitted claim, if flashblocks may already be proposed behind it."""

    @property
    def proposal_epoch(self) -> int | None:
        """The epoch in which this node proposes blocks: its own, or that of its claim in flight. Otherwise None."""
        return self._pipelined_epoch if self.publisher.epoch is None else self.publisher.epoch

    @property
    def is_replaying(self) -> bool:
        """Whether rollup-boost gets the replicated state only with the next live change."""
        return self._replaying

    def set_pipelined_epoch(self, epoch: int | None) -> None:
        """Accept submissions behind the claim of this epoch or, with None, stop doing so."""
        before = self.proposal_epoch
        self._pipelined_epoch = epoch
        if self.proposal_epoch != before:
            self.send_leadership()

    def on_state_change(self, change: StateChange, replayed: bool) -> None:
        """Publish a state change if this node leads, and forward it to rollup-boost."""
        state = self._context.raft_status.replicated_state
        sealed_number = change.number if isinstance(change, BlockSealed) else 0  # the state can be past a rewind
        self._highest_head = max(self._highest_head, state.head_number, sealed_number)
        if replayed:
            self._replaying = True
            return
        if self._replaying or isinstance(change, SnapshotRestored):
            self._replaying = False
            self.send_full_state()
            self._announce_rewinds(state.rewinds)
            self._context.emit(AnnounceHeadAction(self._mark(_head_frame(state))))
        if isinstance(change, ChainRewound):
            rewinds = [each for each in state.rewinds if each.epoch >= change.epoch]  # the state can be ahead
            self._announce_rewinds(rewinds)
            for rewind in rewinds:
                self._send_to_rollup_boost(rewind)
        if isinstance(change, FlashblockAppended):
            frame = with_previous_position(state, appended_frame(change))
            self._recent_commits.on_appended(self._context.now, frame.number, frame.index)
            if self.publisher.should_publish(change.epoch, change.node):
                self._publish(PublishAction(frame))
            self._send_to_rollup_boost(CommittedFrame(frame))
        elif isinstance(change, EpochClaimed | ChainRewound):
            self._on_epoch_claimed(change)
        elif not isinstance(change, SnapshotRestored):
            head = SealedFrame(change.number, change.block_hash, change.epoch)
            self._send_to_rollup_boost(head)
            self._context.emit(AnnounceHeadAction(self._mark(head)))

    def _announce_rewinds(self, rewinds: Sequence[RewindFrame]) -> None:
        """Announce rewinds. Every node does so, in case the leader dies before its subscribers are notified."""
        for frame in self._with_highest_head(rewinds):
            self._context.emit(AnnounceRewindAction(frame))

    def _with_highest_head(self, rewinds: Sequence[RewindFrame]) -> list[RewindFrame]:
        """Add what the replicated state lacks, which must be the same in every release."""
        return [msgspec.structs.replace(each, highest_head=self._highest_head) for each in rewinds]

    def _on_epoch_claimed(self, change: EpochClaimed | ChainRewound) -> None:
        raft_status = self._context.raft_status
        has_published_all = isinstance(change, ChainRewound) and self.publisher.epoch == change.epoch - 1
        if self.publisher.on_claimed(change.epoch, change.node, raft_status.is_leader) and not has_published_all:
            for frame in frames_to_republish(raft_status.replicated_state, change.epoch):
                self._publish(
                    PublishAction(
                        frame, republished=True, known_duplicate=not self._recent_commits.may_be_unpublished(frame)
                    )
                )
        pipelined, self._pipelined_epoch = self._pipelined_epoch, None
        if pipelined is None or pipelined != self.publisher.epoch:  # rollup-boost would repeat its submissions
            self.send_leadership()

    def on_leadership_lost(self) -> None:
        """Stop publishing and accepting submissions immediately."""
        self.publisher.on_leadership_lost()
        self._pipelined_epoch = None
        self.send_leadership()

    def on_submitted(self, frame: FlashblockFrame, finalized_number: int, *, rewinding: bool) -> None:
        """Propose a validated flashblock from rollup-boost in this node's epoch, or reject it.

        Args:
            finalized_number: The finalized block number to record if the flashblock also seals its block.
            rewinding: Whether the op-node has yet to follow a rewind, so that the flashblock is of the old chain.
        """
        epoch = self.proposal_epoch
        if epoch is None:
            self._reject(frame, "not_leader")
        elif rewinding or self._predates_rewind(frame, epoch):
            self._reject(frame, "rewinding")
        else:
            command = append_command(epoch, self._context.node, frame, finalized_number)
            self._context.emit(ProposeAction(command, APPEND_S_MAX, frame))

    def _predates_rewind(self, frame: FlashblockFrame, epoch: int) -> bool:
        """Return whether a flashblock was built on the target of the rewind that began `epoch`, but before it.

        The state machine rejects late flashblocks on any other parent, but does not check the era.
        """
        return any(
            (each.epoch, each.block_hash) == (epoch, frame.parent_hash)
            and is_earlier_era(payload_era(frame.payload_id), each.era)
            for each in self._context.raft_status.replicated_state.rewinds[-1:]
        )

    def on_proposal_result(self, event: ProposalResultEvent) -> None:
        """Report a submission's outcome to rollup-boost.

        An unknown outcome is not reported as a rejection; the commit or the next leadership change resolves it.
        """
        frame = event.request.frame
        outcome = event.outcome
        assert frame is not None
        if isinstance(outcome, Rejected):
            self._reject(frame, outcome.reason.value)
        elif isinstance(outcome, Accepted) and outcome.duplicate:  # a duplicate causes no state change
            self._send_to_rollup_boost(
                CommittedFrame(msgspec.structs.replace(frame, epoch=event.request.command.epoch))
            )

    def initial_frames(
        self, state: ReplicatedState, start: tuple[int, int] | None, restore: RewindFrame | None = None
    ) -> list[Frame]:
        """Return the frames for a new subscriber.

        These are all rewinds, the flashblocks from `start`, and the head. Without `start`, only the publishing node
        adds the open block. `restore` is the rewind that precedes the log of a chain that was restored from a backup.
        """
        rewinds = state.rewinds if restore is None else reduce(merge_rewind, state.rewinds, merge_rewind((), restore))
        if start is not None:
            flashblocks = frames_from(state, *start)
        else:
            flashblocks = open_block_frames(state) if self.publisher.epoch is not None else []
        return [*self._with_highest_head(rewinds), *map(self._mark, flashblocks), self._mark(_head_frame(state))]

    def send_full_state(self) -> None:
        """Send rollup-boost the rewinds, the leadership status and the open block's committed flashblocks."""
        for rewind in self._context.raft_status.replicated_state.rewinds:
            self._send_to_rollup_boost(rewind)
        self.send_leadership()
        for frame in open_block_frames(self._context.raft_status.replicated_state):
            self._send_to_rollup_boost(CommittedFrame(frame))

    def send_leadership(self) -> None:
        """Send rollup-boost the current epoch and whether this node accepts submissions in it."""
        epoch = self.proposal_epoch
        known = self._context.raft_status.replicated_state.epoch if epoch is None else epoch
        self._send_to_rollup_boost(LeadershipFrame(known, epoch is not None))

    def _reject(self, frame: FlashblockFrame, reason: str) -> None:
        self._send_to_rollup_boost(RejectedFrame(frame.number, frame.index, frame.payload_id, reason))

    def _send_to_rollup_boost(self, frame: Frame) -> None:
        self._context.emit(SendToRollupBoostAction(frame))

    def _publish(self, publish: PublishAction) -> None:
        frame = self._mark(publish.frame)
        self._context.emit(publish if frame is publish.frame else msgspec.structs.replace(publish, frame=frame))

    def _mark[PublicFrame: (FlashblockFrame, SealedFrame)](self, frame: PublicFrame) -> PublicFrame:
        """Mark a frame of an override, so that its readers can announce a rewind if a quorum replaces it."""
        raft_status = self._context.raft_status
        standalone = raft_status.standalone_chain if raft_status.overridden else None
        base = None if standalone is None else standalone.committed_head
        return frame if base is None or frame.number <= base[0] else msgspec.structs.replace(frame, override_base=base)


def _head_frame(state: ReplicatedState) -> SealedFrame:
    return SealedFrame(state.head_number, state.head_hash, state.epoch)
