"""Test harness for the rollup-boost core, with shortcuts for common events."""

from types import SimpleNamespace
from typing import Any

from flashblocks.rollup_boost.actions import Action, ApplyFlashblockAction, IncrementCounterAction
from flashblocks.rollup_boost.config import CoreConfig
from flashblocks.rollup_boost.core import RollupBoostCore
from flashblocks.rollup_boost.events import (
    ApplyResultEvent,
    ApplyStatus,
    EngineTarget,
    Event,
    FlashblockCommittedEvent,
    FlashblockReceivedEvent,
    ForkchoiceUpdatedEvent,
    GetPayloadEvent,
    LeadershipEvent,
)
from flashblocks.wire.assembly import assemble
from flashblocks.wire.payload_id import payload_id, with_payload_era

T0 = 1_700_000_000.0
EL = EngineTarget.FALLBACK_EL
BUILDER = EngineTarget.BUILDER


class CoreHarness:
    """A rollup-boost core with a manual clock and a record of all its actions."""

    def __init__(self, samples: SimpleNamespace, **config: Any) -> None:
        self.core = RollupBoostCore(CoreConfig(**config))
        self.samples = samples
        self.now = T0
        self.actions: list[Action] = []

    def dispatch(self, *events: Event, after: float = 0.0) -> list[Action]:
        self.now += after
        actions: list[Action] = []
        for event in events:
            actions += self.core.step(event, self.now)
            self.core.check()
        self.actions += actions
        return actions

    def open_block(self, leading: bool = True, **changes: Any) -> bytes:
        if leading:
            self.dispatch(LeadershipEvent(1, True))
        attributes = self.samples.attributes(**changes)
        identifier = payload_id(self.samples.head, attributes)
        self.dispatch(ForkchoiceUpdatedEvent(1, self.samples.head, attributes, identifier))
        return identifier

    def receive(self, index: int, **options: Any) -> list[Action]:
        flashblock = self.samples.flashblock(index, **options)
        return self.dispatch(FlashblockReceivedEvent(self.samples.frame(flashblock), flashblock))

    def validate(
        self, index: int, status: ApplyStatus = ApplyStatus.VALID, salt: str = "", **more: Any
    ) -> list[Action]:
        frame = self.frame(index, salt)
        return self.dispatch(ApplyResultEvent(EL, self.samples.payload_id, index, frame.digest, status, **more))

    def commit(self, index: int, salt: str = "", epoch: int = 1) -> list[Action]:
        return self.dispatch(FlashblockCommittedEvent(self.frame(index, salt, epoch)))

    def commit_other(self, number: int, index: int = 0, *, epoch: int = 1, era: int = 0) -> list[Action]:
        """Commit a flashblock of another group's block, whose parent is the first flashblock of the block before."""
        flashblock = self.samples.flashblock(
            index, number=number, identifier=with_payload_era(bytes([number]) * 8, era)
        )
        parent = self.samples.flashblock(0, number=number - 1).diff.block_hash
        return self.dispatch(FlashblockCommittedEvent(self.samples.frame(flashblock, epoch, parent)))

    def respond(self, actions: list[Action], status: ApplyStatus = ApplyStatus.VALID) -> list[Action]:
        """Respond to each request in `actions` to execute a flashblock."""
        requests = of_type(actions, ApplyFlashblockAction)
        return self.dispatch(
            *(
                ApplyResultEvent(one.target, one.payload_id, one.frame.index, one.frame.digest, status)
                for one in requests
            )
        )

    def frame(self, index: int, salt: str = "", epoch: int = 0) -> Any:
        return self.samples.frame(self.samples.flashblock(index, salt), epoch)

    def receive_validate_commit(self, *indices: int) -> None:
        for index in indices:
            self.receive(index)
            self.validate(index)
            self.commit(index)

    def get_payload(self, token: int = 9, **wait: float) -> list[Action]:
        return self.dispatch(GetPayloadEvent(token, self.samples.payload_id), **wait)

    def envelope(self, *salts: str) -> Any:
        return assemble([self.samples.flashblock(index, salt) for index, salt in enumerate(salts)])


def of_type[ActionT: Action](actions: list[Action], kind: type[ActionT]) -> list[ActionT]:
    return [action for action in actions if isinstance(action, kind)]


def counted_reasons(actions: list[Action]) -> list[tuple[str, str]]:
    return [
        (count.metric, count.reason)
        for count in of_type(actions, IncrementCounterAction)
        if count.metric != "messages_processed"
    ]


def positions(actions: list[Action], kind: type[Action]) -> list[tuple[int, int]]:
    return [action.frame.key for action in of_type(actions, kind)]
