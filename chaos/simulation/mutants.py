"""Mutants: systems with one mechanism removed. A checker that passes a mutant is itself broken.

The mechanisms overlap: the state machine rejects what a publisher would let through, for example. Each mutant therefore
lacks every defence against one mistake, like a system designed without that idea.
"""

import os
from functools import partial
from typing import Any, Final
from weakref import WeakValueDictionary

import msgspec

from flashblocks.actors.builder.source import FlashblockSource
from flashblocks.actors.conductor.actor import Conductor
from flashblocks.actors.conductor.membership import MembershipRpc
from flashblocks.actors.conductor.rewind_check import RewindCheck
from flashblocks.actors.rollup_boost.actor import RollupBoost
from flashblocks.actors.websocket_proxy.actor import WebsocketProxy
from flashblocks.chaos.checking.checker import (
    DUPLICATE,
    EQUIVOCATION,
    GAP,
    LOST_FLASHBLOCK,
    LOST_TRANSACTION,
    REORDERED,
    STALE_EPOCH,
)
from flashblocks.chaos.simulation import network, raft_node
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.cluster import CRASH, NO_RECOVERY, SHAPES, ClusterParts, SimulationOptions
from flashblocks.chaos.simulation.evaluation import STALLED
from flashblocks.chaos.simulation.liveness import NOT_SERVED
from flashblocks.chaos.simulation.raft_rules import (
    FORGOTTEN_ENTRY,
    FORGOTTEN_VOTE,
    FUTURE_BLOCK,
    NOT_ON_DISK,
    UNFIT_VOTER,
)
from flashblocks.conductor import core as conductor_core
from flashblocks.conductor.actions import PublishAction
from flashblocks.conductor.flashblock_router import FlashblockRouter
from flashblocks.conductor.proposals import COMMIT_S_MAX, NOT_LEADER, seal_with_payload_command
from flashblocks.conductor.publishing import Publisher
from flashblocks.conductor.transfers import Stay, StayReason
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.flashblock_executor import FlashblockExecutor
from flashblocks.execution.chain.historical_states import HistoricalStates
from flashblocks.execution.errors import MissingState
from flashblocks.raft import consensus, journal, syncobj
from flashblocks.raft.journal import Journal
from flashblocks.raft.node import RaftNode
from flashblocks.raft.replication import Message
from flashblocks.raft.settings import RaftSettings, library_options
from flashblocks.replicated_state.commands import Accepted, Append, Command, ProposalOutcome, Seal, SealWithPayload
from flashblocks.replicated_state.state_machine import ApplyResult, CommittedFlashblocks, StateMachine
from flashblocks.rollup_boost.block_registry import BlockRegistry
from flashblocks.rollup_boost.block_state import BlockState
from flashblocks.rollup_boost.events import EngineTarget
from flashblocks.websocket_proxy.events import FlashblockEvent
from flashblocks.websocket_proxy.ordering import OrderSettings, StreamMerger
from flashblocks.wire.engine import Envelope, ForkchoiceState, PayloadAttributes
from flashblocks.wire.flashblock import Flashblock
from flashblocks.wire.frames import FlashblockFrame, LeadershipFrame
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.payload_id import payload_id


class Mutant(msgspec.Struct, frozen=True):
    """A deliberately broken system, the faults that expose it, and the checker rules of which one must catch it."""

    description: str
    rules: tuple[str, ...]
    parts: ClusterParts
    options: SimulationOptions


# No epoch fencing


class _UnfencedStateMachine(StateMachine):
    def _check_fencing(self, command: Append | Seal | SealWithPayload) -> ApplyResult | None:
        return None

    def check_invariants(self) -> None:
        """Skip the invariants, because this mutant's epochs need not be ordered."""


class _UnfencedPublisher(Publisher):
    def on_claimed(self, epoch: int, node: str, leading: bool) -> bool:
        return super().on_claimed(epoch, node, leading) if node == self._node else False

    def on_leadership_lost(self) -> None:
        """Keep publishing in the old epoch."""


_members: WeakValueDictionary[str, RaftNode] = WeakValueDictionary()


def _unfence(conductor: Conductor) -> None:
    conductor.control.core.router.publisher = _UnfencedPublisher(conductor.settings.name)
    raft: Any = conductor.raft
    _members[raft.node_id] = raft

    async def forward_to_leader(command: Command, timeout_s: float) -> ProposalOutcome:  # as PySyncObj would
        return await RaftNode.propose(_members.get(raft.leader(), raft), command, timeout_s)

    raft.propose = forward_to_leader


_Unfenced = ClusterParts(
    overrides=((consensus, "StateMachine", _UnfencedStateMachine),), patches={"conductor": _unfence}
)


# Publish before commit


class _PublishBeforeCommitRouter(FlashblockRouter):
    def on_submitted(self, frame: FlashblockFrame, finalized_number: int, *, rewinding: bool) -> None:
        epoch = self.publisher.epoch
        if epoch is not None:
            self._publish(PublishAction(msgspec.structs.replace(frame, epoch=epoch), republished=True))
        super().on_submitted(frame, finalized_number, rewinding=rewinding)


def _with_router(router_class: type[FlashblockRouter]) -> ClusterParts:
    return ClusterParts(overrides=((conductor_core, "FlashblockRouter", router_class),))


_PublishBeforeCommit = _with_router(_PublishBeforeCommitRouter)


# Slow leader step-down, and votes that are not persisted


_SLOW_FALLBACK_S: Final = 30.0


def _options_with_slow_fallback(settings: RaftSettings) -> dict[str, Any]:
    return {**library_options(settings), "leaderFallbackTimeout": _SLOW_FALLBACK_S}


_SlowFallback = ClusterParts(
    overrides=(
        (syncobj, "library_options", _options_with_slow_fallback),
        (network, "LINK_SILENCE_S", _SLOW_FALLBACK_S),
        (raft_node, "SMALL_LOG", {**raft_node.SMALL_LOG, "connection_timeout_s": _SLOW_FALLBACK_S}),
    )
)

_ForgetsVote = ClusterParts(overrides=((Journal, "getVotedForNodeId", lambda journal: None),))


# Trusting the disk and the clock


def _send_without_sync(member: consensus.Consensus, message: Message) -> Message | None:
    if message["type"] == "next_node_idx":
        return {**message, "term": member.library.term, "head": member.group_head}
    return _intercept_outgoing(member, message)


_intercept_outgoing = consensus.Consensus.intercept_outgoing
_AcknowledgesEarly = ClusterParts(overrides=((consensus.Consensus, "intercept_outgoing", _send_without_sync),))
_TrustsFailedSync = ClusterParts(overrides=((journal, "_sync_file", lambda descriptor: os.fdatasync(descriptor)),))  # noqa: PLW0108  the simulator replaces it
_VotesAfterDataLoss = ClusterParts(
    overrides=((consensus, "needs_rejoin", lambda directory, log: False), (Journal, "has_stored_vote", True))
)
_TrustsOwnClock = ClusterParts(
    overrides=((RaftNode, "clock_offsets", lambda node: None),),
)


# A deposed leader that keeps publishing


class _DeposedLeaderRouter(FlashblockRouter):
    """A router that ignores the loss of leadership and keeps publishing in its last epoch."""

    _last_epoch = 0

    def send_leadership(self) -> None:
        self._last_epoch = self.publisher.epoch or self._last_epoch
        if self._last_epoch:
            self._send_to_rollup_boost(LeadershipFrame(self._last_epoch, True))
        else:
            super().send_leadership()

    def on_submitted(self, frame: FlashblockFrame, finalized_number: int, *, rewinding: bool) -> None:
        if self.publisher.epoch is None and self._last_epoch:
            self._publish(PublishAction(msgspec.structs.replace(frame, epoch=self._last_epoch), republished=True))
        else:
            super().on_submitted(frame, finalized_number, rewinding=rewinding)


_DeposedLeaderPublishes = _with_router(_DeposedLeaderRouter)


# Resume at index 0


class _OverwritingStateMachine(StateMachine):
    """A state machine that lets a later leader overwrite committed flashblocks of the open block."""

    def _extend_block(self, block: CommittedFlashblocks, command: Append) -> ApplyResult:
        if command.index < len(block.entries) and block.entries[command.index].digest != command.digest:
            kept = block.entries[: command.index]
            shorter = msgspec.structs.replace(block, entries=kept) if kept else None
            self._state = msgspec.structs.replace(self._state, open_block=shorter)
            return self._append(command)
        return super()._extend_block(block, command)


def _drop_followed_flashblocks(boost: RollupBoost) -> None:
    method = "engine_forkchoiceUpdatedV3"
    forkchoice = boost.engine_server.methods[method]

    async def drop_and_forward(state: Any, attributes: Any = None) -> Any:
        if attributes is not None:
            wanted = PayloadAttributes.from_json(attributes)
            block = boost.core.blocks.get(payload_id(ForkchoiceState.from_json(state).head, wanted))
            if block is not None and block.attributes is None:
                block.truncate_from(0)
        return await forkchoice(state, attributes)

    boost.engine_server.methods[method] = drop_and_forward


_start_build = FlashblockSource.start
_apply_steps = FlashblockExecutor.apply_steps


def _start_at_index_zero(source: FlashblockSource, identifier: bytes, *arguments: Any) -> None:
    if source.core.payload_id != identifier:
        source._live.executor._followed.pop(identifier, None)
    _start_build(source, identifier, *arguments)


def _apply_as_uncommitted(executor: FlashblockExecutor, flashblock: Flashblock, **options: Any) -> Any:
    return _apply_steps(executor, flashblock, **{**options, "committed": False})


_RestartsOpenBlock = ClusterParts(
    overrides=(
        (consensus, "StateMachine", _OverwritingStateMachine),
        (FlashblockSource, "start", _start_at_index_zero),
        (FlashblockExecutor, "apply_steps", _apply_as_uncommitted),
    ),
    patches={"rollup-boost": _drop_followed_flashblocks},
    upstream_op_nodes_only=True,
)


# Seal without the committed prefix


class _UncheckedSealStateMachine(StateMachine):
    def _seal_with_payload(self, command: SealWithPayload) -> ApplyResult:
        if self._state.open_block is not None and self._state.open_block.number == command.number:
            self._state = msgspec.structs.replace(self._state, open_block=None)
        return super()._seal_with_payload(command)


def _return_fallback_payload(boost: RollupBoost) -> None:
    """Make getPayload return the fallback EL's block, regardless of the committed flashblocks."""
    for version in (3, 4, 5):
        method = f"engine_getPayloadV{version}"
        boost.engine_server.methods[method] = partial(boost.clients[EngineTarget.FALLBACK_EL].rpc.call, method)


def _seal_unchecked(conductor: Conductor) -> None:
    """Make the conductor seal any payload as it is, without comparing it to the committed flashblocks."""

    async def commit(obj: Any) -> None:
        envelope = Envelope.from_json(obj)
        epoch = conductor.control.core.epoch
        if epoch is None:
            raise RpcError(SERVER_ERROR, NOT_LEADER)
        outcome = await conductor.state_selector.propose(
            seal_with_payload_command(envelope, epoch, conductor.settings.name), COMMIT_S_MAX
        )
        if not isinstance(outcome, Accepted):
            raise RpcError(SERVER_ERROR, "rejected")

    conductor.server.methods["conductor_commitUnsafePayload"] = commit


_UncheckedSeal = ClusterParts(
    overrides=((consensus, "StateMachine", _UncheckedSealStateMachine),),
    patches={"rollup-boost": _return_fallback_payload, "conductor": _seal_unchecked},
)


# A new leader's op-node that ignores the open block


class _BlocksIgnoringCommitted(BlockRegistry):
    def committed_child_of(self, parent_hash: bytes) -> BlockState | None:
        return None

    def supersede_current(self, committed: BlockState) -> None:
        """Keep the op-node's requested attributes instead of switching to the committed block."""


def _ignore_committed_block(boost: RollupBoost) -> None:
    boost.core.context.blocks = _BlocksIgnoringCommitted()


_IgnoresOpenBlock = ClusterParts(patches={"rollup-boost": _ignore_committed_block}, upstream_op_nodes_only=True)


# A proxy that accepts any epoch


class _AnyEpochMerger(StreamMerger):
    def _admit(self, arrival: FlashblockEvent) -> bool:
        if arrival.epoch is not None:
            self.epoch = min(self.epoch, arrival.epoch)
        return super()._admit(arrival)

    def _mark_delivered(self, arrival: FlashblockEvent) -> FlashblockEvent:
        super()._mark_delivered(arrival)
        self.last = arrival
        return arrival


def _accept_any_epoch(proxy: WebsocketProxy) -> None:
    proxy.core.ordering = _AnyEpochMerger(OrderSettings())


_ProxyAcceptsAnyEpoch = ClusterParts(overrides=_DeposedLeaderPublishes.overrides, patches={"proxy": _accept_any_epoch})


# Conductors that do not announce rewinds


class _UnannouncedRewindRouter(FlashblockRouter):
    def _announce_rewinds(self, rewinds: object) -> None:
        """Skip the rewind announcement."""


_UnannouncedRewind = _with_router(_UnannouncedRewindRouter)


# A rewind that is committed whether or not the execution clients can follow it


async def _any_block_is_possible(check: RewindCheck, number: int, *_: object) -> int:
    return number


_rebuild_and_cache = HistoricalStates._rebuild_and_cache


def _rebuild_above_newest_checkpoint(states: HistoricalStates, chain: Chain, block: ChainBlock) -> Any:
    if block.number < states._files.manifest.recent[-1].number:
        raise MissingState(f"block {block.number} is below the newest checkpoint")
    return (yield from _rebuild_and_cache(states, chain, block))


_UncheckedRewind = ClusterParts(
    overrides=(
        (RewindCheck, "_oldest_possible", _any_block_is_possible),
        (HistoricalStates, "_rebuild_and_cache", _rebuild_above_newest_checkpoint),
    )
)


# Votes for members that are absent, or on a discarded branch


async def _add_voter_at_once(membership: MembershipRpc, name: str, address: str, version: int = 0) -> None:
    await membership._set_member(name, address, voter=True)


_UncheckedVoter = ClusterParts(overrides=((MembershipRpc, "add_voter", _add_voter_at_once),))

_sync_problem = MembershipRpc._sync_problem


def _height_problem(membership: MembershipRpc, *arguments: Any) -> str:
    problem = _sync_problem(membership, *arguments)
    return "" if "committed chain" in problem else problem


_HeightOnly = ClusterParts(overrides=((MembershipRpc, "_sync_problem", _height_problem),))


_FAILOVER_FAULTS: Final = SimulationOptions(kinds=(faults.TRANSFER, faults.CRASH, faults.HANG))
_ISOLATION_FAULTS: Final = SimulationOptions(kinds=(faults.PARTITION, faults.MUTE, faults.HANG))

MUTANTS: Final[dict[str, Mutant]] = {
    "no-fence": Mutant(
        "neither the state machine nor the publisher checks epochs, and followers forward commands to the leader",
        (STALE_EPOCH,),
        _Unfenced,
        _FAILOVER_FAULTS,
    ),
    "publish-first": Mutant(
        "a flashblock is published when it is submitted, before it is committed",
        (EQUIVOCATION, LOST_FLASHBLOCK),
        _PublishBeforeCommit,
        _ISOLATION_FAULTS,
    ),
    "slow-fallback": Mutant(
        "an isolated leader takes 30 s to step down (leaderFallbackTimeout)",
        (STALLED,),
        _SlowFallback,
        SimulationOptions(kinds=(faults.DEAF,), lasts_s=8.0, shape=msgspec.structs.replace(SHAPES[0], faults=1)),
    ),
    "forgets-vote": Mutant(
        "a member forgets its vote when it restarts (PySyncObj 0.3.14)",
        (FORGOTTEN_VOTE,),
        _ForgetsVote,
        SimulationOptions(kinds=(faults.BOUNCE_VOTERS,)),
    ),
    "early-ack": Mutant(
        "a follower acknowledges entries before it has synced them",
        (NOT_ON_DISK,),
        _AcknowledgesEarly,
        SimulationOptions(kinds=(faults.SLOW_DISK,)),
    ),
    "retried-sync": Mutant(
        "after a failed sync, a restarted member trusts what it reads from the kernel's cache",
        (NOT_ON_DISK,),
        _TrustsFailedSync,
        SimulationOptions(kinds=(faults.FAILED_SYNC,)),
    ),
    "early-vote": Mutant(
        "a member that has lost its journal votes at once",
        (FORGOTTEN_ENTRY,),
        _VotesAfterDataLoss,
        SimulationOptions(kinds=(faults.BAD_SECTOR, faults.LOSE_JOURNAL, faults.PARTITION)),
    ),
    "own-clock": Mutant(
        "members do not compare their clocks",
        (FUTURE_BLOCK,),
        _TrustsOwnClock,
        SimulationOptions(kinds=(faults.WRONG_CLOCK,)),
    ),
    "follower-emits": Mutant(
        "a deposed leader's conductor keeps publishing the flashblocks that its group builds",
        (STALE_EPOCH, EQUIVOCATION),
        _DeposedLeaderPublishes,
        _FAILOVER_FAULTS,
    ),
    "begins-anew": Mutant(
        "a new leader restarts the open block at index 0 instead of resuming at k+1",
        (EQUIVOCATION, LOST_TRANSACTION),
        _RestartsOpenBlock,
        _FAILOVER_FAULTS,
    ),
    "own-wish": Mutant(
        "a new leader's op-node picks a newer L1 origin and gets a different block from the open one",
        (NO_RECOVERY,),
        _IgnoresOpenBlock,
        _FAILOVER_FAULTS,
    ),
    "careless-seal": Mutant(
        "the fallback EL's block is sealed regardless of the flashblocks committed at that height",
        (LOST_FLASHBLOCK, LOST_TRANSACTION, REORDERED),
        _UncheckedSeal,
        SimulationOptions(kinds=(faults.BREAK_CONNECTIONS,)),
    ),
    "credulous-proxy": Mutant(
        "a proxy forwards flashblocks of older epochs, while a deposed leader keeps publishing",
        (STALE_EPOCH,),
        _ProxyAcceptsAnyEpoch,
        _FAILOVER_FAULTS,
    ),
    "silent-rewind": Mutant(
        "rewinds are not announced on the stream",
        (GAP, DUPLICATE, EQUIVOCATION, LOST_FLASHBLOCK),
        _UnannouncedRewind,
        SimulationOptions(kinds=(faults.REWIND,)),
    ),
    "deep-rewind": Mutant(
        "a rewind is committed although no execution client can rebuild the target's state",
        (CRASH, NO_RECOVERY),
        _UncheckedRewind,
        SimulationOptions(kinds=(faults.REWIND,)),
    ),
    "unchecked-voter": Mutant(
        "a member votes at once, even if nothing listens at its address",
        (UNFIT_VOTER,),
        _UncheckedVoter,
        SimulationOptions(kinds=(faults.REMOVE, faults.DEMOTE, faults.WRONG_VOTER)),
    ),
    "height-only": Mutant(
        "a member counts as in sync if its head is high enough, even on a discarded branch",
        (UNFIT_VOTER,),
        _HeightOnly,
        SimulationOptions(kinds=(faults.REMOVE, faults.REWIND), lasts_s=2.0),
    ),
    "no-handover": Mutant(
        "a leader never transfers leadership by itself, whatever fails in its group",
        (NOT_SERVED,),
        ClusterParts(overrides=((conductor_core, "plan_transfer", lambda *_, **__: Stay(StayReason.HEALTHY)),)),
        SimulationOptions(),
    ),
}
