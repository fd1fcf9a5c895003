"""Model-based test of the state machine with random commands from several competing leaders.

The model shares no data structures with the state machine. It tracks the highest claim, the content accepted at each
(number, index) and the sealed blocks, and predicts whether each command must be accepted.
"""

from hashlib import sha256

from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from flashblocks.replicated_state.state_machine import (
    Accepted,
    Append,
    BlockSealed,
    ChainRewound,
    Claim,
    FlashblockAppended,
    Rewind,
    Seal,
    SealWithPayload,
    SnapshotError,
    StateMachine,
    decode_command,
    encode_command,
)
from tests.support.state_machines import state_machine_test

GENESIS = b"\x00" * 32
NODES = st.sampled_from(["a", "b", "c"])
EPOCHS = st.integers(0, 6)
# The value space is deliberately small, because equivocation can happen only on collisions.
PAYLOADS = st.sampled_from([b"payload1", b"payload2"])
BODIES = st.sampled_from([b"body 1", b"body 2"])


def at_most_one_mistake(*mistakes: str) -> st.SearchStrategy:
    """Generate mostly valid commands so that the state grows, and single mistakes so that none masks another."""
    return st.none() | st.none() | st.sampled_from(mistakes)


FENCE_MISTAKES = ("an epoch too old", "an epoch too new", "another node")
NUMBER_MISTAKES = {"a number too low": 0, "a number too high": 2, "a number far too low": -3}


def hash_of(*parts: object) -> bytes:
    return sha256(repr(parts).encode()).digest()


class StateMachineAgainstModel(RuleBasedStateMachine):
    @initialize()
    def set_up(self) -> None:
        self.machine = StateMachine(0, GENESIS)
        self.log = []
        self.claims = {0: ""}
        self.committed = {}
        self.payload_ids = {}
        self.chain = [GENESIS]
        self.claim(1, "a", False)

    # Model queries.

    def owns_epoch(self, epoch: int, node: str) -> bool:
        return epoch == max(self.claims) and epoch > 0 and self.claims[epoch] == node

    def flashblocks(self, number: int) -> list:
        return [self.committed[key] for key in sorted(self.committed) if key[0] == number]

    @property
    def height(self) -> int:
        return len(self.chain) - 1

    def apply(self, command, valid: bool, new: bool) -> tuple:
        """Apply a command through the codec and assert that the result matches the model's prediction."""
        before = self.machine.snapshot()
        result, changes = self.machine.apply(decode_command(encode_command(command)))
        self.log.append(command)
        assert isinstance(result, Accepted) == valid, (command, result)
        if valid:
            assert result.duplicate != new
        assert bool(changes) == (valid and new)
        assert (self.machine.snapshot() == before) != (valid and new)
        return changes

    @rule(epoch=EPOCHS, node=NODES, follow=st.booleans())
    def claim_random_epoch(self, epoch: int, node: str, follow: bool) -> None:
        self.claim(epoch, node, follow)

    def claim(self, epoch: int, node: str, follow: bool) -> None:
        newest = max(self.claims)
        epoch = newest + 1 if follow and newest < 40 else epoch
        duplicate = epoch == newest and epoch > 0 and self.claims[newest] == node
        self.apply(Claim(epoch, node), valid=epoch > newest or duplicate, new=epoch > newest)
        if epoch > newest:
            self.claims[epoch] = node

    def epoch_and_node(self, mistake: str | None) -> tuple[int, str]:
        """Return the current epoch and owner, altered according to `mistake`."""
        newest = max(self.claims)
        owner = self.claims[newest]
        if mistake == "an epoch too old":
            return newest - 1, self.claims.get(newest - 1, owner)
        if mistake == "an epoch too new":
            return newest + 1, owner
        if mistake == "another node":
            return newest, "d"
        return newest, owner

    def height_of(self, mistake: str | None) -> int:
        return max(0, self.height + NUMBER_MISTAKES.get(mistake or "", 1))

    def parent_of(self, number: int, mistake: str | None) -> bytes:
        if mistake == "another parent" or not 0 < number <= self.height + 1:
            return hash_of("elsewhere")
        return self.chain[number - 1]

    @rule(
        mistake=at_most_one_mistake(
            *FENCE_MISTAKES, *NUMBER_MISTAKES, "an index skipped", "an index again", "another payload", "another parent"
        ),
        payload=PAYLOADS,
        body=BODIES,
    )
    def append(self, *, mistake, payload, body) -> None:
        epoch, node = self.epoch_and_node(mistake)
        number = self.height_of(mistake)
        present = self.flashblocks(number)
        if present:
            payload = self.payload_ids[number] if mistake != "another payload" else b"payload9"
        index = len(present) + {"an index skipped": 1, "an index again": -1}.get(mistake, 0)
        index = max(index, 0)
        parent_hash = self.parent_of(number, mistake)
        block_hash = hash_of(number, payload, index, body)
        command = Append(epoch, node, payload, number, index, parent_hash, block_hash, sha256(body).digest(), body)
        known = self.committed.get((number, index))
        is_open = number == self.height + 1
        extends = is_open and index == len(present) and parent_hash == self.chain[-1]
        new = known is None and extends and (not present or self.payload_ids[number] == payload)
        duplicate = known == (block_hash, body) and self.payload_ids[number] == payload
        # A duplicate in the open block must also name its parent; in a sealed block only the content is compared.
        duplicate = duplicate and (not is_open or parent_hash == self.chain[-1])
        valid = self.owns_epoch(epoch, node) and (new or duplicate)
        changes = self.apply(command, valid, new)
        if valid and new:
            self.committed[number, index] = (block_hash, body)
            self.payload_ids[number] = payload
            assert [type(change) for change in changes] == [FlashblockAppended]

    @rule(
        mistake=at_most_one_mistake(
            *FENCE_MISTAKES,
            *NUMBER_MISTAKES,
            "an index too low",
            "an index too high",
            "another payload",
            "another hash",
        )
    )
    def seal(self, *, mistake) -> None:
        epoch, node = self.epoch_and_node(mistake)
        number = self.height_of(mistake)
        present = self.flashblocks(number)
        shift = {"an index too low": -1, "an index too high": 1}.get(mistake, 0)
        last_index = max(0, len(present) - 1 + shift)
        block_hash = hash_of("other") if mistake == "another hash" or not present else present[-1][0]
        payload = self.payload_ids.get(number, b"payload1") if mistake != "another payload" else b"payload9"
        command = Seal(epoch, node, number, payload, last_index, block_hash)
        fits = bool(present) and last_index == len(present) - 1 and payload == self.payload_ids[number]
        duplicate = 0 < number <= self.height and self.chain[number] == block_hash
        new = number == self.height + 1 and fits and block_hash == present[-1][0]
        valid = self.owns_epoch(epoch, node) and (new or duplicate)
        changes = self.apply(command, valid, new)
        if valid and new:
            self.chain.append(block_hash)
            assert [type(change) for change in changes] == [BlockSealed]

    @rule(mistake=at_most_one_mistake(*FENCE_MISTAKES, *NUMBER_MISTAKES, "another parent"), body=BODIES)
    def seal_with_payload(self, *, mistake, body) -> None:
        epoch, node = self.epoch_and_node(mistake)
        number = self.height_of(mistake)
        parent_hash = self.parent_of(number, mistake)
        block_hash = hash_of("fallback", number, body)
        new = number == self.height + 1 and parent_hash == self.chain[-1] and not self.flashblocks(number)
        duplicate = 0 < number <= self.height and self.chain[number] == block_hash
        valid = self.owns_epoch(epoch, node) and (new or duplicate)
        self.apply(SealWithPayload(epoch, node, number, parent_hash, block_hash, body), valid, new)
        if valid and new:
            self.chain.append(block_hash)

    @rule(mistake=at_most_one_mistake("an epoch too old", "an unknown block"), depth=st.integers(0, 3), node=NODES)
    def rewind(self, *, mistake, depth, node) -> None:
        newest = max(self.claims)
        epoch = newest - 1 if mistake == "an epoch too old" else newest + 1
        number = max(0, self.height - depth)
        block_hash = hash_of("elsewhere") if mistake == "an unknown block" else self.chain[number]
        valid = mistake is None
        changes = self.apply(Rewind(epoch, node, number, block_hash, "why"), valid, valid)
        if valid:
            assert [type(change) for change in changes] == [ChainRewound]
            self.claims[epoch] = node
            del self.chain[number + 1 :]
            self.committed = {key: value for key, value in self.committed.items() if key[0] <= number}
            self.payload_ids = {key: value for key, value in self.payload_ids.items() if key <= number}

    @rule()
    def restart_from_snapshot(self) -> None:
        restored = StateMachine(0, GENESIS)
        restored.restore(self.machine.snapshot())
        assert restored.snapshot() == self.machine.snapshot()
        self.machine = restored

    @rule()
    def restart_from_log(self) -> None:
        replayed = StateMachine(0, GENESIS)
        for command in self.log:
            replayed.apply(command)
        assert replayed.snapshot() == self.machine.snapshot()

    @invariant()
    def state_matches_model(self) -> None:
        if not hasattr(self, "machine"):
            return
        self.machine.check_invariants()
        epoch = max(self.claims)
        assert (self.machine.epoch, self.machine.owner) == (epoch, self.claims[epoch])
        assert self.machine.head == (self.height, self.chain[-1])
        present = self.flashblocks(self.height + 1)
        entries = self.machine.open_block.entries if self.machine.open_block is not None else ()
        assert [(entry.block_hash, entry.body) for entry in entries] == present
        for block in self.machine.sealed_since(0) or ():
            assert block.block_hash == self.chain[block.number]
            assert [(entry.block_hash, entry.body) for entry in block.entries] == self.flashblocks(block.number)


test_state_machine_against_model = state_machine_test(StateMachineAgainstModel, examples=60, steps=60)


@given(st.binary(max_size=64))
def test_restoring_random_bytes_fails_cleanly_or_yields_valid_state(data):
    machine = StateMachine(0, GENESIS)
    try:
        machine.restore(data)
    except SnapshotError:
        assert machine.snapshot() == StateMachine(0, GENESIS).snapshot()
    else:
        machine.check_invariants()
