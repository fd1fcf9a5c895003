"""Each limit of a command accepts its last valid value and rejects the next, and each invariant can fail."""

import pytest
from msgspec.structs import replace

from flashblocks.replicated_state import state as state_module
from flashblocks.replicated_state import state_machine as state_machine_module
from flashblocks.replicated_state.commands import (
    ENTRY_SIZE_BYTES_MAX,
    EPOCH_STEP_MAX,
    NODE_NAME_BYTES_MAX,
    NUMBER_MAX,
    REASON_CHARACTERS_MAX,
    TRACE_CONTEXT_CHARACTERS_MAX,
)
from flashblocks.replicated_state.state import check_digests, check_state_invariants, read_snapshot, snapshot_parts
from flashblocks.replicated_state.state_machine import (
    Accepted,
    Claim,
    RejectionReason,
    Rewind,
    SnapshotError,
    StateMachine,
)
from flashblocks.wire.base_time import BLOCKS_IN_TWO_SECONDS
from flashblocks.wire.frames import RewindFrame
from tests.replicated_state.commands import (
    GENESIS,
    TWO,
    append,
    assert_duplicate,
    assert_rejected,
    fallback,
    hash_of,
    machine_with,
    seal,
)


@pytest.mark.parametrize(
    ("command", "valid", "step", "reason"),
    [
        (lambda size: Claim(2, "x" * size), 1, -1, "malformed"),
        (lambda size: Claim(2, "x" * size), NODE_NAME_BYTES_MAX, +1, "malformed"),
        (lambda gap: Claim(1 + gap, "b"), EPOCH_STEP_MAX, +1, "epoch_too_far"),
        (lambda size: Rewind(2, "a", 0, GENESIS, "x" * size), 1, -1, "malformed"),
        (lambda size: Rewind(2, "a", 0, GENESIS, "x" * size), REASON_CHARACTERS_MAX, +1, "malformed"),
        (lambda size: append(body=bytes(size)), ENTRY_SIZE_BYTES_MAX, +1, "too_large"),
        (lambda size: fallback(payload=bytes(size)), ENTRY_SIZE_BYTES_MAX, +1, "too_large"),
        (lambda size: replace(append(), traceparent="x" * size), TRACE_CONTEXT_CHARACTERS_MAX, +1, "too_large"),
    ],
)
def test_limit(command, valid, step, reason):
    assert_rejected(machine_with(), command(valid + step), RejectionReason(reason))
    machine_with(command(valid))


@pytest.mark.parametrize("command", [append, fallback])
def test_block_numbers_range_from_zero_to_the_maximum(command):
    for number in (-1, NUMBER_MAX + 1):
        assert_rejected(machine_with(), command(number), RejectionReason.MALFORMED)
    assert machine_with().apply(command(0))[0].reason != RejectionReason.MALFORMED
    machine = StateMachine(NUMBER_MAX - 1, GENESIS)
    machine.apply(Claim(1, "a"))
    assert machine.apply(command(NUMBER_MAX))[0] == Accepted()


def test_empty_claim_is_no_duplicate_of_the_initial_state():
    assert_rejected(StateMachine(0, GENESIS), Claim(0, ""), RejectionReason.MALFORMED)


def test_latest_of_several_rewinds_is_recognised_as_a_duplicate():
    last = Rewind(3, "a", 1, hash_of("fallback 1"), "second")
    assert_duplicate(machine_with(Rewind(2, "a", 0, GENESIS, "first"), fallback(epoch=2), last), last)


def test_window_keeps_blocks_that_fill_its_bytes_exactly(monkeypatch):
    monkeypatch.setattr(state_machine_module, "SEALED_BYTES_MAX", 2 * len(fallback().payload))
    assert len(machine_with(fallback(), fallback(2, parent=hash_of("fallback 1"))).state.common_blocks) == 2


def valid_state():
    """Return a state with a block of flashblocks, a fallback block and an open block."""
    second = fallback(2, parent=hash_of("block 1.0"))
    return machine_with(append(), seal(), second, append(3, payload=TWO, parent=second.block_hash)).state


def with_block(state, position, **changes):
    blocks = list(state.sealed_blocks)
    blocks[position] = replace(blocks[position], **changes)
    return replace(state, sealed_blocks=tuple(blocks))


def with_rewinds(state, *rewinds):
    frames = tuple(RewindFrame(epoch, number, GENESIS, 0, "test") for epoch, number in rewinds)
    return replace(state, rewinds=frames, rewind_count=len(frames))


def test_hashes_are_known_from_the_head_back_to_the_genesis():
    hashes = [valid_state().hash_at(number) for number in range(-1, 4)]
    assert hashes == [None, GENESIS, hash_of("block 1.0"), hash_of("fallback 2"), None]


@pytest.mark.parametrize(
    "violate",
    [
        lambda state: replace(state, owner=""),
        lambda state: replace(state, head_number=1, open_block=None),
        lambda state: replace(state, rewound_hashes=(state.head_hash,)),
        lambda state: replace(state, recent_hashes=(GENESIS, state.head_hash)),
        lambda state: replace(state, open_block=replace(state.open_block, parent_hash=GENESIS)),
        lambda state: replace(state, open_block=replace(state.open_block, entries=state.open_block.entries * 2)),
        lambda state: replace(with_rewinds(state, (1, 1)), rewind_count=0),
        lambda state: with_block(state, 0, entries=()),
        lambda state: with_block(state, 0, payload_id=None),
        lambda state: with_block(state, 1, parent_hash=GENESIS),
        lambda state: with_block(state, 1, epoch=2),
        lambda state: with_rewinds(state, (1, 1), (1, 1)),
        lambda state: with_rewinds(state, (1, 1), (0, 2)),
        lambda state: with_rewinds(state, (2, 1)),
        lambda state: with_rewinds(state, (1, 3)),
    ],
)
def test_snapshot_that_violates_an_invariant_is_refused(violate):
    machine = StateMachine(0, GENESIS)
    machine.restore(b"".join(snapshot_parts(with_rewinds(valid_state(), (1, 1), (1, 2)))))
    with pytest.raises(SnapshotError, match="invariants"):
        machine.restore(b"".join(snapshot_parts(violate(valid_state()))))


@pytest.mark.parametrize(
    ("limit", "size"),
    [
        ("SEALED_BLOCKS_MAX", 2),
        ("REWOUND_HASHES_MAX", 2),
        ("RECENT_HASHES_MAX", 3),
        ("SEALED_BYTES_MAX", None),
        ("RECOVERABLE_BYTES_MAX", None),
    ],
)
def test_state_may_reach_each_limit_but_not_exceed_it(monkeypatch, limit, size):
    state = replace(valid_state(), rewound_hashes=(b"a", b"b"))
    exact = sum(block.size_bytes for block in state.sealed_blocks) if size is None else size / BLOCKS_IN_TWO_SECONDS
    monkeypatch.setattr(state_module, limit, exact)
    check_state_invariants(state)
    monkeypatch.setattr(state_module, limit, 0.9 * exact)
    with pytest.raises(AssertionError):
        check_state_invariants(state)


def test_only_block_is_kept_whatever_its_size(monkeypatch):
    monkeypatch.setattr(state_module, "SEALED_BYTES_MAX", 1)
    assert len(machine_with(fallback()).state.sealed_blocks) == 1


def test_wrong_digest_is_found_in_a_sealed_and_in_the_open_block():
    state = valid_state()
    wrong = (replace(state.open_block.entries[0], body=b"other"),)
    for each in (
        with_block(state, 0, entries=wrong),
        replace(state, open_block=replace(state.open_block, entries=wrong)),
    ):
        with pytest.raises(AssertionError):
            check_digests(each)


def test_snapshot_that_ends_between_two_blocks_is_incomplete():
    with pytest.raises(SnapshotError, match="1 of 2 blocks"):
        read_snapshot(b"".join(list(snapshot_parts(valid_state()))[:-1]))
