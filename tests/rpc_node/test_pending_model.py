"""Model-based test: the pending state machine's invariants hold under forks, bad data, executor gaps and old epochs."""

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from flashblocks.rpc_node.actions import (
    Action,
    BackfillAction,
    ExecuteAction,
    InvalidateAction,
    PublishAction,
    SealAction,
)
from flashblocks.rpc_node.events import BlockRef, CanonicalBlockEvent, FlashblockEvent
from flashblocks.rpc_node.pending import PendingStateMachine
from tests.rpc_node.harness import HEAD, fake_hash, flashblock
from tests.support.state_machines import state_machine_test

NUMBERS = st.integers(98, 106)
FORKS = st.sampled_from(["", "b"])
INDICES = st.integers(0, 4)


def hash_of(number: int, fork: str) -> bytes:
    """Return a block's hash on one of two chains that fork at every height; it is the hash after flashblock 4."""
    return HEAD.hash if number == 100 else fake_hash(f"{number}.4{fork}")


def block(number: int, fork: str, parent_fork: str) -> CanonicalBlockEvent:
    transactions = tuple(fake_hash(f"tx{number}.{index}{fork}0") for index in range(5))
    return CanonicalBlockEvent(number, hash_of(number, fork), hash_of(number - 1, parent_fork), transactions)


class PendingModel(RuleBasedStateMachine):
    """Feeds random inputs, tracks the published flashblocks and checks each action against them."""

    def __init__(self) -> None:
        super().__init__()
        self.machine = PendingStateMachine(HEAD, max_unconfirmed_blocks=3)
        self.now = 0.0
        self.executing: FlashblockEvent | None = None
        self.published: list[tuple[int, int, bytes]] = []
        self.invalidated: set[int] = set()

    def execute_actions(self, actions: list[Action]) -> None:
        for action in actions:
            match action:
                case ExecuteAction(arrival):
                    assert self.executing is None, "only one execution is outstanding"
                    self.executing = arrival
                case PublishAction(arrival):
                    self.append(arrival)
                case InvalidateAction(number, _, _, _, _, _):
                    self.invalidated.add(number)
                    self.published = [position for position in self.published if position[0] != number]
                case SealAction(sealed, _, index):
                    indices = [position[1] for position in self.published if position[0] == sealed.number]
                    assert indices == list(range(index + 1)), "only published flashblocks are sealed"

    def append(self, arrival: FlashblockEvent) -> None:
        same_block = [position for position in self.published if position[0] == arrival.number]
        assert [position[1] for position in same_block] == list(range(arrival.index)), "each index once, in order"
        assert all(position[2] == arrival.payload_id for position in same_block), "payloads are never mixed"
        self.published.append((arrival.number, arrival.index, arrival.payload_id))

    @rule(number=NUMBERS, index=INDICES, fork=FORKS, parent=FORKS, epoch=st.integers(0, 3))
    def receive_flashblock(self, number: int, index: int, fork: str, parent: str, epoch: int) -> None:
        arrival = flashblock(number, index, parent=hash_of(number - 1, parent), payload=fork, epoch=epoch)
        self.execute_actions(self.machine.on_flashblock(self.now, arrival))

    @precondition(lambda self: self.executing is not None)
    @rule(outcome=st.sampled_from(["VALID", "VALID", "VALID", "VALID", "INVALID", "GAP", "UNKNOWN_PARENT"]))
    def finish_execution(self, outcome: str) -> None:
        arrival = self.executing
        self.executing = None
        assert arrival is not None
        self.execute_actions(self.machine.on_executed(self.now, arrival, outcome))  # type: ignore[arg-type]

    @rule(number=NUMBERS, fork=FORKS, parent=FORKS)
    def import_canonical_block(self, number: int, fork: str, parent: str) -> None:
        self.execute_actions(self.machine.on_canonical_block(self.now, block(number, fork, parent)))

    @rule(number=NUMBERS, fork=FORKS, source=st.sampled_from(["a", "b"]))
    def report_client_block(self, number: int, fork: str, source: str) -> None:
        self.execute_actions(self.machine.on_client_block(self.now, source, BlockRef(number, hash_of(number, fork))))

    @rule(number=NUMBERS, fork=FORKS)
    def announce_seal(self, number: int, fork: str) -> None:
        self.execute_actions(self.machine.on_sealed(self.now, BlockRef(number, hash_of(number, fork))))

    @rule(number=NUMBERS, index=INDICES)
    def announce_gap(self, number: int, index: int) -> None:
        self.execute_actions(self.machine.on_gap_announced(self.now, number, index))

    @rule(seconds=st.sampled_from([0.01, 0.1, 1.0]))
    def wait(self, seconds: float) -> None:
        self.now += seconds
        self.execute_actions(self.machine.tick(self.now))

    @invariant()
    def invariants_hold(self) -> None:
        self.machine.check()
        view = self.machine.view(self.now)
        if view.source == "flashblocks":
            assert self.machine.open_block is not None
            assert (self.machine.open_block.number, view.index) == (
                self.machine.head.number + 1,
                self.machine.open_block.next_index - 1,
            )


test_pending_model = state_machine_test(PendingModel, examples=60, steps=50)


def test_block_beyond_open_block_triggers_backfill() -> None:
    machine = PendingStateMachine(HEAD, max_unconfirmed_blocks=3)
    number = HEAD.number + 1
    first = flashblock(number, 0, parent=HEAD.hash, payload="a")
    machine.on_flashblock(0.0, first)
    machine.on_executed(0.0, first, "VALID")
    beyond = block(number + 1, "a", "a")
    assert machine.on_canonical_block(0.0, beyond) == [BackfillAction(number, number + 1, beyond.hash)]
    machine.check()
