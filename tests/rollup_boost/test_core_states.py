"""Property test: the core's guarantees hold for any behaviour of builder, clients, conductor and operator."""

from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from flashblocks.rollup_boost.actions import (
    Action,
    ApplyFlashblockAction,
    BuildFallbackFlashblockAction,
    FetchClientPayloadsAction,
    PublishFlashblockAction,
    ReturnEnvelopeAction,
    SubmitFlashblockAction,
)
from flashblocks.rollup_boost.config import CoreConfig
from flashblocks.rollup_boost.core import RollupBoostCore
from flashblocks.rollup_boost.events import (
    ApplyResultEvent,
    ApplyStatus,
    ClientConnectionEvent,
    ClientPayloadsEvent,
    ConductorDisconnectedEvent,
    EngineCallFinishedEvent,
    EngineTarget,
    Event,
    ExecutionModeSetEvent,
    FallbackBuildResultEvent,
    FlashblockCommittedEvent,
    FlashblockReceivedEvent,
    FlashblockRejectedEvent,
    ForkchoiceUpdatedEvent,
    GetPayloadEvent,
    LeadershipEvent,
    PayloadIdReceivedEvent,
    TickEvent,
)
from flashblocks.rollup_boost.selection import ExecutionMode, PayloadSummary

SALTS = ("", "other")


def build_state_machine(samples: SimpleNamespace, commit_required: bool) -> type[RuleBasedStateMachine]:
    """Build a state machine for one block. At most one flashblock per index is committed; all else is random."""

    class Machine(RuleBasedStateMachine):
        def __init__(self) -> None:
            super().__init__()
            self.core = RollupBoostCore(CoreConfig(commit_required=commit_required))
            self.now = 1_700_000_000.0
            self.committed: list[Any] = []
            self.streamed: list[Any] = []
            self.applying: list[ApplyFlashblockAction] = []
            self.submissions: list[Any] = []
            self.payload_fetches: list[FetchClientPayloadsAction] = []
            self.fallback_builds: list[BuildFallbackFlashblockAction] = []
            self.returned_count = 0
            self.payload_requested = False
            self.validated: set[bytes] = set()
            self.built_by_l2: set[bytes] = set()

        def dispatch(self, event: Event) -> None:
            for action in self.core.step(event, self.now):
                self.check_action(action)

        def check_action(self, action: Action) -> None:
            match action:
                case ApplyFlashblockAction():
                    same = [apply for apply in self.applying if apply.target is action.target]
                    assert not same, "at most one flashblock is in flight per client"
                    self.applying.append(action)
                case SubmitFlashblockAction(frame):
                    assert frame.digest in self.validated, "submitted without validation"
                    assert not self.payload_requested or frame.digest in self.built_by_l2, "submitted after getPayload"
                    self.submissions.append(frame)
                case PublishFlashblockAction(frame):
                    expected = len(self.streamed)
                    assert frame.index == expected, "the stream is 0, 1, 2, … once each"
                    assert commit_required or frame.digest in self.validated
                    self.streamed.append(frame)
                case FetchClientPayloadsAction():
                    self.payload_fetches.append(action)
                case BuildFallbackFlashblockAction():
                    assert commit_required
                    assert not self.payload_requested, "nothing is built after getPayload"
                    self.fallback_builds.append(action)
                case ReturnEnvelopeAction():
                    assert action.flashblocks >= self.returned_count, (
                        "a response contains all flashblocks of earlier responses"
                    )
                    self.returned_count = action.flashblocks
                    if commit_required:
                        hashes = action.envelope.payload.block_hash, self.committed[action.flashblocks - 1].block_hash
                        assert hashes[0] == hashes[1], "the response is the committed prefix"
                    else:
                        assert action.envelope.payload.block_hash == self.streamed[-1].block_hash

        @initialize()
        def start(self) -> None:
            self.dispatch(LeadershipEvent(1, True))
            self.open_block()

        @rule()
        def open_block(self) -> None:
            self.dispatch(ForkchoiceUpdatedEvent(1, samples.head, samples.attributes(), samples.payload_id))
            self.dispatch(PayloadIdReceivedEvent(EngineTarget.FALLBACK_EL, samples.payload_id, samples.payload_id))

        @rule(index=st.integers(0, 4), salt=st.sampled_from(SALTS))
        def receive(self, index: int, salt: str) -> None:
            built = samples.flashblock(index, salt)
            self.dispatch(FlashblockReceivedEvent(samples.frame(built), built))

        @rule()
        def receive_next(self) -> None:
            block = self.core.block(samples.payload_id)
            self.receive(len(block.entries) if block is not None else 0, "")

        @rule()
        def validate_next(self) -> None:
            for apply in [apply for apply in self.applying if apply.target is EngineTarget.FALLBACK_EL]:
                self.applying.remove(apply)
                self.validated.add(apply.frame.digest)
                self.dispatch(
                    ApplyResultEvent(
                        apply.target, apply.payload_id, apply.frame.index, apply.frame.digest, ApplyStatus.VALID
                    )
                )

        @rule(data=st.data(), status=st.sampled_from(list(ApplyStatus)), expected=st.integers(0, 4))
        def apply_result(self, data: st.DataObject, status: ApplyStatus, expected: int) -> None:
            if self.applying:
                apply = self.applying.pop(data.draw(st.integers(0, len(self.applying) - 1)))
                frame = apply.frame
                if apply.target is EngineTarget.FALLBACK_EL and status in (ApplyStatus.VALID, ApplyStatus.DUPLICATE):
                    self.validated.add(frame.digest)
                self.dispatch(
                    ApplyResultEvent(
                        apply.target, apply.payload_id, frame.index, frame.digest, status, min(expected, frame.index)
                    )
                )

        @rule(works=st.booleans())
        def fallback_build_result(self, works: bool) -> None:
            if self.fallback_builds:
                request = self.fallback_builds.pop(0)
                built = samples.flashblock(request.index, "fallback")
                frame = samples.frame(built)
                self.validated.add(frame.digest)
                result = (frame, built) if works else (None, None)
                self.dispatch(FallbackBuildResultEvent(request.payload_id, request.index, *result))

        @rule()
        def commit_submission(self) -> None:
            if self.submissions:
                frame = self.submissions.pop(0)
                if frame.index == len(self.committed):
                    self.committed.append(frame)
                    self.dispatch(FlashblockCommittedEvent(frame))
                else:
                    self.dispatch(FlashblockRejectedEvent(frame.payload_id, frame.index, "gap"))

        @rule(salt=st.sampled_from(SALTS))
        def commit_from_other_group(self, salt: str) -> None:
            if commit_required and len(self.committed) < 5:
                self.committed.append(samples.frame(samples.flashblock(len(self.committed), salt), 5))
                self.dispatch(FlashblockCommittedEvent(self.committed[-1]))

        @rule()
        def repeat_commits(self) -> None:
            for frame in self.committed:
                self.dispatch(FlashblockCommittedEvent(frame))

        @rule(leading=st.booleans())
        def leadership(self, leading: bool) -> None:
            self.dispatch(LeadershipEvent(1, leading))

        @rule(
            event=st.sampled_from(
                [
                    ConductorDisconnectedEvent(),
                    EngineCallFinishedEvent(EngineTarget.FALLBACK_EL),
                    EngineCallFinishedEvent(EngineTarget.BUILDER, "timed out"),
                ]
            )
        )
        def peer_event(self, event: Event) -> None:
            self.dispatch(event)

        @rule(client=st.sampled_from(list(EngineTarget)), up=st.booleans())
        def link(self, client: EngineTarget, up: bool) -> None:
            self.dispatch(ClientConnectionEvent(client, up))

        @rule(mode=st.sampled_from(list(ExecutionMode)))
        def mode(self, mode: ExecutionMode) -> None:
            self.dispatch(ExecutionModeSetEvent(mode))

        @rule(wait=st.floats(0, 0.1))
        def wait(self, wait: float) -> None:
            self.now += wait
            self.dispatch(TickEvent())

        @rule()
        def get_payload(self) -> None:
            if self.core.block(samples.payload_id) is not None:
                self.payload_requested = True
            self.dispatch(GetPayloadEvent(7, samples.payload_id))

        @rule(has_l2=st.booleans(), flashblocks=st.integers(0, 2))
        def client_payloads(self, has_l2: bool, flashblocks: int) -> None:
            if not self.payload_fetches:
                return
            request = self.payload_fetches.pop()
            built = [samples.flashblock(index, "l2") for index in range(flashblocks)] if request.flashblocks else []
            own = tuple((samples.frame(one), one) for one in built)
            if has_l2:
                self.built_by_l2 |= {frame.digest for frame, _ in own}
                self.validated |= self.built_by_l2
            self.dispatch(
                ClientPayloadsEvent(request.token, request.client_id, PayloadSummary(1) if has_l2 else None, None, own)
            )

        @invariant()
        def invariants_hold(self) -> None:
            self.core.check()
            block = self.core.block(samples.payload_id)
            if commit_required and block is not None:
                assert block.committed_count == len(self.committed)

    return Machine


@pytest.mark.extended
@pytest.mark.parametrize("commit_required", [True, False])
def test_guarantees_hold_for_random_event_sequences(samples: SimpleNamespace, commit_required: bool) -> None:
    run_state_machine_as_test(
        build_state_machine(samples, commit_required),
        settings=settings(max_examples=80, stateful_step_count=40, deadline=None),
    )
