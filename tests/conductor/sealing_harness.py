"""A harness for tests of the commit path."""

from msgspec.structs import replace

from flashblocks.conductor.actions import (
    CompleteCommitRequestAction,
    GetPayloadAction,
    ProposeAction,
    QueryRollupBoostAction,
    StartBuildAction,
    ValidatePayloadAction,
)
from flashblocks.conductor.events import (
    CommitRequestedEvent,
    EngineFailure,
    FailureKind,
    FlashblockSubmittedEvent,
    GetPayloadResultEvent,
    ProposalResultEvent,
    RollupBoostConnectionEvent,
    RollupBoostHealthEvent,
    StartBuildResultEvent,
    StateChangedEvent,
    TickEvent,
    ValidatePayloadResultEvent,
)
from flashblocks.conductor.proposals import to_payload
from flashblocks.wire.assembly import assemble
from flashblocks.wire.flashblock import encode_body
from flashblocks.wire.frames import build_frame
from tests.conductor.chain_builder import flashblock
from tests.conductor.core_harness import CoreHarness

INVALID = EngineFailure(FailureKind.INVALID, "invalid")


class Harness(CoreHarness):
    """A leader whose head is block 1."""

    def __init__(self, *, is_upstream: bool, leads: bool = True) -> None:
        super().__init__()
        self.dispatch(RollupBoostConnectionEvent(True, is_upstream))
        if leads:
            self.become_leader()
        self.dispatch(RollupBoostHealthEvent(200))
        self.parent_hash = self.state.head_hash

    @property
    def state(self):
        return self.chain.state_machine.state

    def envelope(self, flashblocks: int):
        return assemble([flashblock(2, index, self.parent_hash) for index in range(flashblocks)])

    def stream(self, index: int, **changes) -> None:
        built = flashblock(2, index, self.parent_hash)
        frame = build_frame(built, encode_body(built), self.parent_hash)
        self.dispatch(FlashblockSubmittedEvent(replace(frame, **changes)))

    def commit_stream(self, count: int) -> None:
        for index in range(count):
            self.stream(index)
            self.commit()

    def commit(self, request: ProposeAction | None = None):
        """Commit a proposal, by default the last one, and return its command."""
        request = request or self.last_action(ProposeAction)
        outcome, changes = self.chain.state_machine.apply(request.command)
        actions = [each for change in changes for each in self.dispatch(StateChangedEvent(change, False))]
        self.actions = actions + self.dispatch(ProposalResultEvent(request, outcome))
        return request.command

    def submit(self, envelope, token: int = 1) -> None:
        self.dispatch(CommitRequestedEvent(token, to_payload(envelope, self.state.open_block)))

    def validate(self, failure: EngineFailure | None = None) -> None:
        self.dispatch(ValidatePayloadResultEvent(self.last_action(ValidatePayloadAction), failure))

    def start_build(self, due_in_s: float = 0.0) -> StartBuildAction:
        request = self.last_action(StartBuildAction)
        self.dispatch(StartBuildResultEvent(request, None, b"\1" * 8, 1004, self.now + due_in_s))
        return request

    def return_payload(self, envelope) -> None:
        self.dispatch(GetPayloadResultEvent(self.last_action(GetPayloadAction), None, to_payload(envelope, None)))

    def confirm_results(self, prefix) -> None:
        """Return `prefix` as the block of only the committed transactions."""
        request = self.start_build()
        assert request.no_tx_pool and not request.unpublished
        self.return_payload(prefix)

    def wait(self, seconds: float) -> None:
        self.now += seconds
        self.dispatch(TickEvent())

    def health_after(self, status: int, **more) -> int | None:
        self.dispatch(RollupBoostHealthEvent(status, QueryRollupBoostAction(), **more))
        return self.core.observed.rollup_boost_status

    @property
    def error(self) -> str | None:
        return self.last_action(CompleteCommitRequestAction).error


def with_transactions(envelope, *transactions):
    return replace(envelope, payload=replace(envelope.payload, transactions=transactions, block_hash=b"\x99" * 32))
