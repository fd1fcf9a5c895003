"""Tests of `Rewind`: the blocks that it drops, its rejection reasons, and the history that it leaves."""

import msgspec
import pytest

from flashblocks.replicated_state.commands import EPOCH_STEP_MAX
from flashblocks.replicated_state.standalone import StandaloneStateMachine
from flashblocks.replicated_state.state_machine import (
    Accepted,
    ChainRewound,
    Claim,
    RejectionReason,
    Rewind,
    SealWithPayload,
    StateMachine,
)
from flashblocks.wire import frames
from tests.replicated_state.commands import (
    GENESIS,
    append,
    assert_duplicate,
    assert_rejected,
    hash_of,
    machine_with,
    seal_fallback_blocks,
)

REASON = "invalid block"


def rewind_to(number: int, block_hash: bytes | None = None, *, epoch: int = 2, node: str = "b") -> Rewind:
    return Rewind(epoch, node, number, block_hash or hash_of(f"fallback {number}"), REASON)


def machine_with_blocks(blocks: int = 5) -> StateMachine:
    machine = machine_with()
    seal_fallback_blocks(machine, blocks)
    return machine


def test_rewind_drops_later_blocks_and_claims_epoch():
    machine = machine_with_blocks()
    machine.apply(append(6, parent=hash_of("fallback 5")))
    rewind = rewind_to(3)
    assert machine.apply(rewind) == (Accepted(), (ChainRewound(2, "b", 3, hash_of("fallback 3"), REASON),))
    machine.check_invariants()
    state = machine.state
    assert (state.head, state.open_block, state.epoch, state.owner) == ((3, hash_of("fallback 3")), None, 2, "b")
    assert state.rewound_hashes == (hash_of("fallback 4"), hash_of("fallback 5"))
    assert_duplicate(machine, rewind)
    assert_rejected(machine, append(6, parent=hash_of("fallback 5")), RejectionReason.STALE_EPOCH)
    assert machine.apply(append(4, parent=hash_of("fallback 3"), epoch=2, node="b"))[0] == Accepted()
    machine.check_invariants()


@pytest.mark.parametrize("next_owner", ["b", "c"])
def test_repeated_rewind_is_fenced_once_its_epoch_has_ended(next_owner):
    machine = machine_with_blocks()
    rewind = rewind_to(3, epoch=4, node="b")
    for command in (Claim(3, "b"), rewind, Claim(5, next_owner)):
        assert machine.apply(command)[0] == Accepted()
    assert_rejected(machine, rewind, RejectionReason.STALE_EPOCH)


def test_rewind_can_drop_only_the_open_block():
    machine = machine_with(append(), append(1, 1))
    assert machine.apply(rewind_to(0, GENESIS))[0] == Accepted()
    assert (machine.open_block, machine.head, machine.state.rewound_hashes) == (None, (0, GENESIS), ())


@pytest.mark.parametrize(
    ("rewind", "reason"),
    [
        (rewind_to(3, epoch=1), RejectionReason.STALE_EPOCH),
        (rewind_to(3, epoch=1, node="a"), RejectionReason.STALE_EPOCH),
        (rewind_to(3, epoch=2 + EPOCH_STEP_MAX), RejectionReason.EPOCH_TOO_FAR),
        (rewind_to(6), RejectionReason.UNKNOWN_HEAD),
        (rewind_to(3, hash_of("another")), RejectionReason.UNKNOWN_HEAD),
        (rewind_to(-1), RejectionReason.UNKNOWN_HEAD),
        (rewind_to(3, b"short"), RejectionReason.MALFORMED),
        (msgspec.structs.replace(rewind_to(3), reason=""), RejectionReason.MALFORMED),
        (msgspec.structs.replace(rewind_to(3), reason="x" * 201), RejectionReason.MALFORMED),
        (rewind_to(3, node=""), RejectionReason.MALFORMED),
    ],
)
def test_rejects_invalid_rewind(rewind, reason):
    assert_rejected(machine_with_blocks(), rewind, reason)


def test_rejects_rewind_below_finalized_block():
    machine = machine_with_blocks()
    machine.apply(SealWithPayload(1, "a", 6, hash_of("fallback 5"), hash_of("fallback 6"), b"whole", final=4))
    assert_rejected(machine, rewind_to(3), RejectionReason.BELOW_FINAL)
    assert machine.apply(rewind_to(4))[0] == Accepted()


def test_genesis_is_always_a_valid_target(monkeypatch):
    monkeypatch.setattr("flashblocks.replicated_state.state_machine.RECENT_HASHES_MAX", 2)
    machine = machine_with_blocks()
    assert_rejected(machine, rewind_to(2), RejectionReason.UNKNOWN_HEAD)
    restored = StateMachine(0, GENESIS)
    restored.restore(machine.snapshot())
    assert restored.apply(rewind_to(0, GENESIS))[0] == Accepted()
    restored.check_invariants()


def test_resealed_block_is_no_longer_marked_rewound():
    machine = machine_with_blocks()
    machine.apply(rewind_to(4))
    machine.apply(SealWithPayload(2, "b", 5, hash_of("fallback 4"), hash_of("fallback 5"), b"whole"))
    machine.check_invariants()
    assert machine.state.rewound_hashes == ()


def test_rewind_history_tells_offline_nodes_how_far_to_rewind(monkeypatch):
    machine = machine_with_blocks()
    for epoch, number in enumerate((4, 2, 2), 2):
        machine.apply(rewind_to(number, epoch=epoch))
        machine.check_invariants()
    assert [(one.epoch, one.number) for one in machine.state.rewinds] == [(4, 2)]
    monkeypatch.setattr(frames, "REWINDS_KEPT_MAX", 2)
    for epoch in (5, 6):
        number, parent = machine.head
        machine.apply(SealWithPayload(epoch - 1, "b", number + 1, parent, hash_of(f"fallback {number + 1}"), b"whole"))
        machine.apply(rewind_to(number + 1, epoch=epoch))
        machine.check_invariants()
    assert [(one.epoch, one.number) for one in machine.state.rewinds] == [(5, 2), (6, 4)]
    assert machine.state.rewind_count == 5


def test_rejects_claim_too_far_above_current_epoch():
    assert_rejected(machine_with(), Claim(2 + EPOCH_STEP_MAX, "b"), RejectionReason.EPOCH_TOO_FAR)


def test_standalone_machine_applies_uncommitted_rewind():
    standalone = StandaloneStateMachine(machine_with_blocks().state, [rewind_to(3, epoch=4)], "c")
    assert (standalone.state.head, standalone.epoch) == ((3, hash_of("fallback 3")), 4)
    assert standalone.chain.is_consistent_with(ChainRewound(4, "b", 3, hash_of("fallback 3"), REASON))
    assert not standalone.chain.is_consistent_with(ChainRewound(5, "b", 2, hash_of("fallback 2"), REASON))
