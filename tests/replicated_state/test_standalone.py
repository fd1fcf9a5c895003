"""Tests of the standalone state machine: its initial state, consistency checks, and readmission by a quorum."""

from msgspec.structs import replace

from flashblocks.replicated_state.standalone import StandaloneStateMachine, append_commands_for, seal_command_for
from flashblocks.replicated_state.state_machine import (
    Accepted,
    BlockSealed,
    Claim,
    EpochClaimed,
    FlashblockAppended,
    RejectionReason,
    Rewind,
    StateMachine,
)
from tests.replicated_state.commands import GENESIS, TWO, append, fallback, hash_of, machine_with
from tests.replicated_state.commands import seal as sealing


def machine_with_open_block() -> StateMachine:
    """Return a state machine with block 1 sealed and block 2 open with flashblocks 0 and 1."""
    parent = hash_of("block 1.0")
    second = [append(2, index, payload=TWO, parent=parent) for index in (0, 1)]
    return machine_with(append(), sealing(), *second)


def next_append(index: int, epoch: int = 1, node: str = "a", body: bytes | None = None):
    return append(2, index, payload=TWO, parent=hash_of("block 1.0"), epoch=epoch, node=node, body=body)


def test_continues_open_block_in_same_epoch_as_new_owner() -> None:
    standalone = StandaloneStateMachine(machine_with_open_block().state, [], "b")
    assert (standalone.state.epoch, standalone.state.owner, standalone.state.open_block.last_index) == (1, "b", 1)
    result, changes = standalone.apply(next_append(2, epoch=99, node="other"))
    assert result == Accepted()
    assert [
        (change.epoch, change.node, change.index) for change in changes if isinstance(change, FlashblockAppended)
    ] == [(1, "b", 2)]
    assert standalone.apply(next_append(1, body=b"another"))[0].reason is RejectionReason.CONFLICTING_DIGEST


def test_includes_uncommitted_entries_of_local_log() -> None:
    standalone = StandaloneStateMachine(
        machine_with_open_block().state, [next_append(2), Claim(7, "c"), next_append(3, epoch=7, node="c")], "b"
    )
    assert standalone.state.open_block.last_index == 3
    assert (standalone.epoch, standalone.state.epoch, standalone.state.owner) == (7, 7, "b")


def test_uses_first_epoch_when_no_leader_was_ever_elected() -> None:
    standalone = StandaloneStateMachine(StateMachine(0, b"\0" * 32).state, [], "b")
    assert standalone.state.epoch == 1
    assert standalone.apply(append())[0] == Accepted()


def test_quorum_that_commits_standalone_blocks_reaches_same_chain() -> None:
    quorum = machine_with_open_block()
    standalone = StandaloneStateMachine(quorum.state, [], "b")
    standalone.apply(next_append(2))
    standalone.apply(sealing(2, 2, payload=TWO))
    standalone.apply(append(3, parent=hash_of("block 2.2")))
    quorum.apply(Claim(5, "b"))
    block = standalone.chain.sealed_block(2)
    assert block is not None
    for command in [
        *append_commands_for(block, 5, "b"),
        seal_command_for(block, 5, "b"),
        *append_commands_for(standalone.state.open_block, 5, "b"),
    ]:
        assert isinstance(quorum.apply(command)[0], Accepted), command
        quorum.check_invariants()
    assert quorum.head == standalone.state.head
    assert quorum.open_block.block_hash == standalone.state.open_block.block_hash
    assert quorum.epoch == 5


def test_first_standalone_block_is_never_evicted() -> None:
    standalone = StandaloneStateMachine(machine_with(append()).state, [], "b")
    standalone.apply(append(1, 1))
    standalone.apply(sealing(1, 1))
    parent = hash_of("block 1.1")
    for number in range(2, 300):
        assert standalone.apply(fallback(number, parent=parent))[0] == Accepted()
        parent = hash_of(f"fallback {number}")
    assert standalone.state.sealed_block(1) is None
    assert len(standalone.chain.sealed_block(1).entries) == 2


def test_detects_whether_quorum_changes_are_consistent() -> None:
    quorum = machine_with_open_block()
    standalone = StandaloneStateMachine(quorum.state, [next_append(2)], "b")
    standalone.apply(sealing(2, 2, payload=TWO))
    late = quorum.apply(next_append(2))[1]
    assert [standalone.chain.is_consistent_with(change) for change in late] == [True]
    other = machine_with_open_block().apply(next_append(2, body=b"another"))[1]
    assert [standalone.chain.is_consistent_with(change) for change in other] == [False]
    sealed = quorum.apply(sealing(2, 2, payload=TWO))[1]
    assert [standalone.chain.is_consistent_with(change) for change in sealed] == [True]
    assert not standalone.chain.is_consistent_with(BlockSealed(1, "a", 2, b"x" * 32, False))
    assert standalone.chain.is_consistent_with(BlockSealed(1, "a", 1, hash_of("block 1.0"), False))
    assert not standalone.chain.is_consistent_with(EpochClaimed(2, "c"))
    assert standalone.chain.is_consistent_with(EpochClaimed(1, "a")), "the previous leader's claim"
    beyond = quorum.apply(append(3, parent=hash_of("block 2.2")))[1]
    assert [standalone.chain.is_consistent_with(change) for change in beyond] == [False]


def test_can_reset_to_block_known_only_to_execution_client() -> None:
    standalone = StandaloneStateMachine(machine_with_open_block().state, [], "b")
    standalone.reset_to_block(9, hash_of("block 9"))
    assert (
        standalone.state.head_number,
        standalone.state.open_block,
        standalone.state.epoch,
        standalone.state.owner,
    ) == (9, None, 1, "b")
    assert standalone.apply(append(10, parent=hash_of("block 9")))[0] == Accepted()


def test_claim_changes_nothing() -> None:
    standalone = StandaloneStateMachine(machine_with().state, [], "b")
    assert standalone.apply(Claim(9, "c")) == (Accepted(duplicate=True), ())
    assert standalone.state.epoch == 1


def test_open_block_is_compared_by_number_and_digest() -> None:
    quorum = machine_with_open_block()
    standalone = StandaloneStateMachine(quorum.state, [next_append(2)], "b")
    (same,) = quorum.apply(next_append(2))[1]
    (later,) = quorum.apply(next_append(3))[1]
    assert standalone.chain.is_consistent_with(same)
    for other in (later, replace(same, digest=bytes(32)), replace(same, number=3)):
        assert not standalone.chain.is_consistent_with(other)


def test_blocks_up_to_the_base_are_consistent_although_they_are_not_retained() -> None:
    standalone = StandaloneStateMachine(StateMachine(5, hash_of("5")).state, [], "b")
    assert standalone.chain.is_consistent_with(BlockSealed(1, "a", 5, hash_of("5"), False))
    assert not standalone.chain.is_consistent_with(BlockSealed(1, "a", 6, hash_of("6"), False))


def test_rewind_in_the_log_lowers_the_base() -> None:
    rewind = Rewind(2, "a", 0, GENESIS, "test")
    standalone = StandaloneStateMachine(machine_with_open_block().state, [rewind, fallback(epoch=2)], "b")
    assert standalone.base_number == 0
    assert not standalone.chain.is_consistent_with(BlockSealed(2, "a", 1, hash_of("block 1.0"), False))
    assert standalone.chain.is_consistent_with(BlockSealed(2, "a", 1, hash_of("fallback 1"), True))


def test_first_block_is_forgotten_only_if_a_rewind_in_the_log_discards_it() -> None:
    discarding = [append(), sealing(), Rewind(2, "a", 0, GENESIS, "test"), fallback(epoch=2)]
    chain = StandaloneStateMachine(machine_with().state, discarding, "b").chain
    assert chain.sealed_block(1).block_hash == hash_of("fallback 1")
    keeping = [fallback(), Rewind(2, "a", 1, hash_of("fallback 1"), "test")]
    chain = StandaloneStateMachine(machine_with().state, keeping, "b").chain
    assert (chain.base_number, chain.first_block.block_hash) == (0, hash_of("fallback 1"))


def test_each_sealed_block_is_found_by_its_number_and_the_first_outlasts_a_reset() -> None:
    log = [fallback(), fallback(2, parent=hash_of("fallback 1"))]
    standalone = StandaloneStateMachine(machine_with().state, log, "b")
    assert [standalone.chain.sealed_block(number).number for number in (1, 2)] == [1, 2]
    standalone.reset_to_block(9, hash_of("9"))
    assert (standalone.chain.sealed_block(1).block_hash, standalone.chain.sealed_block(2)) == (
        hash_of("fallback 1"),
        None,
    )


def test_entries_of_the_log_that_a_quorum_would_reject_have_no_effect() -> None:
    state = replace(machine_with_open_block().state, finalized_number=1)
    unknown = Rewind(2, "a", 1, hash_of("another block"), "test")
    stale = Rewind(1, "c", 1, state.head_hash, "test")
    below_final = Rewind(2, "a", 0, GENESIS, "test")
    for command in (unknown, stale, below_final, next_append(2, node="c")):
        assert StandaloneStateMachine(state, [command], "b").state == replace(state, owner="b")


def test_rewind_in_the_log_may_name_a_genesis_that_is_no_longer_retained() -> None:
    log = [Rewind(1, "a", 0, GENESIS, "test")]
    assert StandaloneStateMachine(StateMachine(5, hash_of("5")).state, log, "b", (0, GENESIS)).state.head_number == 0


def test_another_claim_of_an_uncommitted_epoch_is_inconsistent() -> None:
    chain = StandaloneStateMachine(machine_with().state, [Claim(2, "a")], "b").chain
    assert chain.is_consistent_with(EpochClaimed(2, "a"))
    assert not chain.is_consistent_with(EpochClaimed(2, "c"))
