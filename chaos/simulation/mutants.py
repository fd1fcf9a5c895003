"""Systems that lack one of their defences: a checker that lets one of them pass is broken.

The defences overlap – what a publisher would let through, the ledger refuses – so a mutant lacks all that stands
against one mistake, as a system would that was designed without the idea.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgspec

from flashblocks.actors.conductor.actor import Conductor
from flashblocks.actors.rollup_boost.actor import RollupBoost
from flashblocks.actors.websocket_proxy.actor import WebsocketProxy
from flashblocks.chaos.checker import (
    DUPLICATE,
    EQUIVOCATION,
    FORK,
    GAP,
    LOST_FLASHBLOCK,
    LOST_TRANSACTION,
    REORDERED,
    STALE_EPOCH,
)
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.builder import Builder
from flashblocks.chaos.simulation.consensus import Variant
from flashblocks.chaos.simulation.judge import STALLED
from flashblocks.chaos.simulation.world import UNSETTLED, Options, Parts
from flashblocks.conductor.events import PublishAction
from flashblocks.conductor.flashblock_router import FlashblockRouter
from flashblocks.conductor.proposals import COMMIT_S_MAX, NOT_LEADER, seal_with_payload_command
from flashblocks.conductor.publishing import Publisher
from flashblocks.replicated_state.commands import Accepted, Append, Seal
from flashblocks.replicated_state.commands import SealWithPayload as SealWhole
from flashblocks.replicated_state.state_machine import ApplyResult, OpenBlock, StateMachine
from flashblocks.rollup_boost.block_registry import BlockRegistry
from flashblocks.rollup_boost.block_state import BlockState
from flashblocks.rollup_boost.events import EngineTarget
from flashblocks.websocket_proxy.ordering import FlashblockEvent, OrderSettings, StreamMerger
from flashblocks.wire.engine import Envelope, ForkchoiceState, PayloadAttributes
from flashblocks.wire.frames import FlashblockFrame, LeadershipFrame
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.payload_id import payload_id


class Mutant(msgspec.Struct, frozen=True):
    """What is left out; the rules of which one must notice, at `where`; the faults that make it matter."""

    text: str
    rules: tuple[str, ...]
    parts: Parts
    options: Options
    where: str = ""


# The epoch fence


class _UnfencedLedger(StateMachine):
    def _check_fencing(self, command: Append | Seal | SealWhole) -> ApplyResult | None:
        return None

    def check_invariants(self) -> None:
        """Its epochs need not be in order."""


class _UnfencedPublisher(Publisher):
    def on_claimed(self, epoch: int, node: str, leading: bool) -> bool:
        return super().on_claimed(epoch, node, leading) if node == self._node else False

    def on_leadership_lost(self) -> None:
        """It goes on in the epoch it had."""


def _unfence(conductor: Conductor) -> None:
    conductor.control.core.router.publisher = _UnfencedPublisher(conductor.settings.name)


_Unfenced = Parts(variant=Variant(forwards=True, ledger=_UnfencedLedger), alter={"conductor": _unfence})


# Publish before commit


class _HastyStreaming(FlashblockRouter):
    def on_submitted(self, frame: FlashblockFrame) -> None:
        epoch = self.publisher.epoch
        if epoch is not None:
            self._publish(PublishAction(msgspec.structs.replace(frame, epoch=epoch), republished=True))
        super().on_submitted(frame)


def _streams_as(streaming: type[FlashblockRouter]) -> Callable[[Conductor], None]:
    def alter(conductor: Conductor) -> None:
        core = conductor.control.core
        core.router = streaming(core.context)

    return alter


_Hasty = Parts(alter={"conductor": _streams_as(_HastyStreaming)})


# Fallback and vote


_SlowFallback = Parts(variant=Variant(fallback_s=30.0))


_ForgetsVote = Parts(variant=Variant(forgets_vote=True))


# A follower that emits


class _EmittingStreaming(FlashblockRouter):
    """It led once, and does not hear that it does not any more."""

    _last_epoch = 0

    def send_leadership(self) -> None:
        self._last_epoch = self.publisher.epoch or self._last_epoch
        if self._last_epoch:
            self._send_to_rollup_boost(LeadershipFrame(self._last_epoch, True))
        else:
            super().send_leadership()

    def on_submitted(self, frame: FlashblockFrame) -> None:
        if self.publisher.epoch is None and self._last_epoch:
            self._publish(PublishAction(msgspec.structs.replace(frame, epoch=self._last_epoch), republished=True))
        else:
            super().on_submitted(frame)


_Emitting = Parts(alter={"conductor": _streams_as(_EmittingStreaming)})


# Resume at index 0


class _ForgivingLedger(StateMachine):
    """It lets a later leader begin the open block anew."""

    def _extend_block(self, block: OpenBlock, command: Append) -> ApplyResult:
        if command.index < len(block.entries) and block.entries[command.index].digest != command.digest:
            kept = block.entries[: command.index]
            shorter = msgspec.structs.replace(block, entries=kept) if kept else None
            self._state = msgspec.structs.replace(self._state, open_block=shorter)
            return self._append(command)
        return super()._extend_block(block, command)


def _forget_what_was_followed(boost: RollupBoost) -> None:
    method = "engine_forkchoiceUpdatedV3"
    forkchoice = boost.engine_server.methods[method]

    async def forgets(state: Any, attributes: Any = None) -> Any:
        if attributes is not None:
            wanted = PayloadAttributes.from_json(attributes)
            block = boost.core.blocks.get(payload_id(ForkchoiceState.from_json(state).head, wanted))
            if block is not None and block.attributes is None:
                block.truncate_from(0)
        return await forkchoice(state, attributes)

    boost.engine_server.methods[method] = forgets


class _ForgetfulBuilder(Builder):
    resumes = False


_BeginsAnew = Parts(
    variant=Variant(ledger=_ForgivingLedger),
    builder=_ForgetfulBuilder,
    alter={"rollup-boost": _forget_what_was_followed},
    upstreams_only=True,
)


# Seal without the committed prefix


class _CarelessLedger(StateMachine):
    def _seal_with_payload(self, command: SealWhole) -> ApplyResult:
        if self._state.open_block is not None and self._state.open_block.number == command.number:
            self._state = msgspec.structs.replace(self._state, open_block=None)
        return super()._seal_with_payload(command)


def _answer_as_the_client(boost: RollupBoost) -> None:
    """getPayload has the fallback EL's block, whatever is promised."""
    for version in (3, 4, 5):
        method = f"engine_getPayloadV{version}"
        boost.engine_server.methods[method] = partial(boost.clients[EngineTarget.FALLBACK_EL].rpc.call, method)


def _seal_carelessly(conductor: Conductor) -> None:
    """Whatever the payload holds is sealed whole."""

    async def commit(obj: Any) -> None:
        envelope, epoch = Envelope.from_json(obj), conductor.control.core.epoch
        if epoch is None:
            raise RpcError(SERVER_ERROR, NOT_LEADER)
        outcome = await conductor.state_selector.propose(
            seal_with_payload_command(envelope, epoch, conductor.settings.name), COMMIT_S_MAX
        )
        if not isinstance(outcome, Accepted):
            raise RpcError(SERVER_ERROR, "refused")

    conductor.server.methods["conductor_commitUnsafePayload"] = commit


_Careless = Parts(
    variant=Variant(ledger=_CarelessLedger),
    alter={"rollup-boost": _answer_as_the_client, "conductor": _seal_carelessly},
)


# A new leader's op-node has its way


class _WilfulBlocks(BlockRegistry):
    def committed_child_of(self, parent_hash: bytes) -> BlockState | None:
        return None

    def supersede_current(self, committed: BlockState) -> None:
        """It asks for what it asked for."""


def _want_what_it_wants(boost: RollupBoost) -> None:
    boost.core.context.blocks = _WilfulBlocks()


_Wilful = Parts(alter={"rollup-boost": _want_what_it_wants}, upstreams_only=True)


# A proxy that takes any epoch


class _CredulousOrdering(StreamMerger):
    def _admit(self, arrival: FlashblockEvent) -> bool:
        if arrival.epoch is not None:
            self.epoch = min(self.epoch, arrival.epoch)
        return super()._admit(arrival)

    def _mark_delivered(self, arrival: FlashblockEvent) -> FlashblockEvent:
        super()._mark_delivered(arrival)
        self.last = arrival
        return arrival


def _believe_everybody(proxy: WebsocketProxy) -> None:
    proxy.core.ordering = _CredulousOrdering(OrderSettings())


_Credulous = Parts(alter={"conductor": _streams_as(_EmittingStreaming), "proxy": _believe_everybody})


# Conductors that keep a rewind to themselves


class _SilentStreaming(FlashblockRouter):
    def _announce_rewinds(self) -> None:
        """Nobody hears of it."""


_Silent = Parts(alter={"conductor": _streams_as(_SilentStreaming)})


_MOVES: Final = Options(kinds=(faults.TRANSFER, faults.CRASH, faults.HANG))
_CUTS: Final = Options(kinds=(faults.PARTITION, faults.MUTE, faults.HANG))

MUTANTS: Final[dict[str, Mutant]] = {
    "no-fence": Mutant(
        "neither the ledger nor the publisher looks at epochs, and a follower's commands are forwarded to the leader",
        (STALE_EPOCH,),
        _Unfenced,
        _MOVES,
    ),
    "publish-first": Mutant(
        "a flashblock is published when it is offered, not when it is committed",
        (EQUIVOCATION, LOST_FLASHBLOCK),
        _Hasty,
        _CUTS,
    ),
    "slow-fallback": Mutant(
        "an isolated leader believes in itself for 30 s (leaderFallbackTimeout)",
        (STALLED,),
        _SlowFallback,
        Options(kinds=(faults.DEAF,), lasts_s=8.0),
    ),
    "forgets-vote": Mutant(
        "a member forgets term and vote when it restarts (PySyncObj 0.3.14)",
        (EQUIVOCATION, FORK),
        _ForgetsVote,
        Options(kinds=(faults.BOUNCE_VOTERS,)),
    ),
    "follower-emits": Mutant(
        "a conductor that led once passes on what its group builds, whoever leads",
        (STALE_EPOCH, EQUIVOCATION),
        _Emitting,
        _MOVES,
    ),
    "begins-anew": Mutant(
        "a new leader begins the open block at index 0 instead of k+1",
        (EQUIVOCATION, LOST_TRANSACTION),
        _BeginsAnew,
        _MOVES,
    ),
    "own-wish": Mutant(
        "a new leader's op-node has a newer L1 block in mind, and gets another block than the one that is open",
        (UNSETTLED,),
        _Wilful,
        _MOVES,
    ),
    "careless-seal": Mutant(
        "the fallback EL's block is sealed, whatever was committed of that height",
        (LOST_FLASHBLOCK, LOST_TRANSACTION, REORDERED),
        _Careless,
        Options(kinds=(faults.UNLINK,)),
    ),
    "credulous-proxy": Mutant(
        "a proxy passes on what an older epoch sends (beside a leader that emits after it was deposed)",
        (STALE_EPOCH,),
        _Credulous,
        _MOVES,
        where="proxy-",
    ),
    "silent-rewind": Mutant(
        "nobody tells the stream what was withdrawn",
        (GAP, DUPLICATE, EQUIVOCATION, LOST_FLASHBLOCK),
        _Silent,
        Options(kinds=(faults.REWIND,)),
    ),
}
