"""One client and its questions, in any order: each name is one block, and nothing is older than what was told."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from flashblocks.execution.rpc.arguments import LATEST, PENDING, BlockId
from flashblocks.rpc_node.facts import BlockRef
from flashblocks.rpc_node.names import Answer, Open, Place, Sealed, Told, Unsealed, block_of, state_of
from tests.rpc_node.story import HEAD, Story, flashblock

ME = "10.0.0.1"


def number(height: int) -> BlockId:
    return BlockId(number=height)


@pytest.mark.parametrize(
    ("name", "shown", "told", "block", "state"),
    [
        # Nobody was told anything: `latest` is the sealed block, and the open one has no number yet.
        (LATEST, None, None, Sealed(7), Sealed(7)),
        (LATEST, Place(8, 3), None, Sealed(7), Sealed(7)),
        (PENDING, None, None, Sealed(7), Sealed(7)),
        (PENDING, Place(8, 3), None, Open(), Open()),
        (number(7), Place(8, 3), None, Sealed(7), Sealed(7)),
        (number(8), Place(8, 3), None, None, None),
        # A receipt of the open block: its state is `latest` at once, the block when it is one.
        (LATEST, Place(8, 3), Place(8, 2), Unsealed(8), Open()),
        (PENDING, Place(8, 3), Place(8, 2), Open(), Open()),
        (number(8), Place(8, 3), Place(8, 2), Unsealed(8), Unsealed(8)),
        (number(9), Place(8, 3), Place(8, 2), None, None),
        # The open block is being executed again, or is not here at all: nothing older instead.
        (LATEST, Place(8, 1), Place(8, 2), Unsealed(8), Unsealed(8)),
        (PENDING, Place(8, 1), Place(8, 2), Unsealed(8), Unsealed(8)),
        (PENDING, None, Place(8, 2), Unsealed(8), Unsealed(8)),
        # It has been sealed since.
        (LATEST, None, Place(7, 2), Sealed(7), Sealed(7)),
        (LATEST, Place(8, 1), Place(7, 2), Sealed(7), Sealed(7)),
    ],
)
def test_names(name: BlockId, shown: Place | None, told: Place | None, block: Answer, state: Answer) -> None:
    assert block_of(name, 7, shown, told) == block
    assert state_of(name, 7, shown, told) == state


def test_told_is_the_most_and_ends_with_the_seal() -> None:
    told = Told(clients_max=2)
    told.tell("a", Place(8, 5))
    told.tell("a", Place(8, 2))
    assert told.of("a") == Place(8, 5)
    told.tell("b", Place(9, 1))
    told.sealed(8)
    assert (told.of("a"), told.of("b")) == (None, Place(9, 1))
    told.tell("c", Place(9, 1))
    told.tell("d", Place(9, 1))
    assert (told.of("b"), told.of("d")) == (None, Place(9, 1))
    told.taken_back()
    assert told.of("d") is None


class Client(RuleBasedStateMachine):
    """The real pending machine, a true stream, and one client. Heights stand for blocks, places for states."""

    def __init__(self) -> None:
        super().__init__()
        self.story, self.told = Story(), Told()
        self.epoch, self.next = 7, (HEAD.number + 1, 0)
        self.parent, self.last_hash = HEAD.hash, HEAD.hash
        self.hashes = {HEAD.number: HEAD.hash}  # answered under a number
        self.latest = self.pending = Place(HEAD.number, 0)  # the newest that was answered
        self.held: list[tuple[BlockId, Place]] = []  # questions for a block that are not answered yet

    # The chain

    @rule()
    def grows(self) -> None:
        height, index = self.next
        made = flashblock(height, index, parent=self.parent, epoch=self.epoch)
        self.story.stream(made)
        self.next, self.last_hash = (height, index + 1), made.block_hash

    @precondition(lambda self: self.next[1] > 0)
    @rule()
    def is_sealed(self) -> None:
        height, _ = self.next
        block = BlockRef(height, self.last_hash)
        self.story.carry_out(self.story.machine.sealed(self.story.now, block))
        assert self.story.machine.head == block
        self.parent, self.next = self.last_hash, (height + 1, 0)
        self.told.sealed(height)
        held, self.held = self.held, []
        for name, before in held:
            self.ask(name, before)

    @rule(seconds=st.sampled_from([0.1, 0.7, 30.0]))
    def is_silent(self, seconds: float) -> None:
        self.story.wait(seconds)

    @rule()
    def gets_another_leader(self) -> None:
        """It shows again what was committed of the open block, and goes on with it."""
        self.epoch += 1
        height, end = self.next
        self.story.stream(*(flashblock(height, i, parent=self.parent, epoch=self.epoch) for i in range(end)))

    # The client

    @property
    def shown(self) -> Place | None:
        opened = self.story.machine.open
        return Place(opened.number, len(opened.transactions)) if opened is not None and opened.next_index else None

    @precondition(lambda self: self.shown is not None)
    @rule(data=st.data())
    def gets_a_receipt(self, data: st.DataObject) -> None:
        assert self.shown is not None
        self.told.tell(ME, Place(self.shown.number, data.draw(st.integers(1, self.shown.transactions))))

    @rule()
    def asks_for_the_newest_block(self) -> None:
        self.ask(LATEST, self.known())

    @rule(above=st.integers(-2, 3))
    def asks_for_a_number(self, above: int) -> None:
        self.ask(number(max(HEAD.number, self.story.machine.head.number + above)), self.known())

    @rule(name=st.sampled_from([LATEST, PENDING]))
    def asks_for_state(self, name: BlockId) -> None:
        """At once, whatever was told; never older than anything that this client knows."""
        known, head = self.known(), self.story.machine.head.number
        answer = state_of(name, head, self.shown, self.told.of(ME))
        assert not isinstance(answer, Unsealed)
        assert answer is not None
        place = self.place_of(answer)
        assert place >= (max(known, self.pending) if name == PENDING else known)
        self.pending = max(self.pending, place)
        if name == LATEST:
            self.latest = place

    def known(self) -> Place:
        return max(self.latest, self.told.of(ME) or self.latest)

    def place_of(self, answer: Answer) -> Place:
        if isinstance(answer, Sealed):
            return Place(answer.number, 1_000)  # all of it
        assert self.shown is not None
        return self.shown

    def ask(self, name: BlockId, known: Place) -> None:
        head, told = self.story.machine.head.number, self.told.of(ME)
        answer = block_of(name, head, self.shown, told)
        if isinstance(answer, Unsealed):
            assert told is not None, "only who has a receipt waits"
            assert answer.number == told.number == head + 1, "for the next block, and no other"
            self.held.append((name, known))
        elif name == LATEST:
            assert answer == Sealed(head)
            assert answer == state_of(LATEST, head, self.shown, told), "its state is that of the same block"
            assert self.place_of(answer) >= known
            self.latest = max(self.latest, self.place_of(answer))
        elif answer is None:
            assert name.number is not None
            assert name.number > head
        if isinstance(answer, Sealed):
            found = self.story.machine.canonical_hash(answer.number)
            if found is not None:
                assert self.hashes.setdefault(answer.number, found) == found, "a number names one block"

    @invariant()
    def nobody_waits_for_what_is_sealed(self) -> None:
        told = self.told.of(ME)
        assert not self.held or (told is not None and told.number == self.story.machine.head.number + 1)


Client.TestCase.settings = settings(max_examples=80, stateful_step_count=40, deadline=None)
TestClient = Client.TestCase
