"""Synthetic commands for the replicated state machine, and assertions about their results."""

from hashlib import sha256

from flashblocks.replicated_state.state_machine import (
    Accepted,
    Append,
    Claim,
    RejectionReason,
    Seal,
    SealWithPayload,
    StateMachine,
)

GENESIS = b"\x00" * 32
ONE = b"payload1"
TWO = b"payload2"


def hash_of(text: str) -> bytes:
    return sha256(text.encode()).digest()


def append(number=1, index=0, *, epoch=1, node="a", payload=ONE, parent=GENESIS, body=None, block_hash=None) -> Append:
    body = body if body is not None else f"flashblock {number}.{index}".encode()
    block_hash = block_hash or hash_of(f"block {number}.{index}")
    return Append(epoch, node, payload, number, index, parent, block_hash, sha256(body).digest(), body)


def seal(number=1, last_index=0, *, epoch=1, node="a", payload=ONE, block_hash=None) -> Seal:
    return Seal(epoch, node, number, payload, last_index, block_hash or hash_of(f"block {number}.{last_index}"))


def fallback(number=1, *, epoch=1, node="a", parent=GENESIS, payload=b"whole block") -> SealWithPayload:
    return SealWithPayload(epoch, node, number, parent, hash_of(f"fallback {number}"), payload)


def machine_with(*commands) -> StateMachine:
    machine = StateMachine(0, GENESIS)
    for command in (Claim(1, "a"), *commands):
        result, _ = machine.apply(command)
        assert result == Accepted(), command
        machine.check_invariants()
    return machine


def assert_rejected(machine: StateMachine, command, reason: RejectionReason) -> None:
    before = machine.snapshot()
    result, changes = machine.apply(command)
    assert getattr(result, "reason", result) == reason
    assert changes == ()
    assert machine.snapshot() == before
    machine.check_invariants()


def assert_duplicate(machine: StateMachine, command) -> None:
    before = machine.snapshot()
    assert machine.apply(command) == (Accepted(duplicate=True), ())
    assert machine.snapshot() == before


def seal_fallback_blocks(machine: StateMachine, blocks: int, payload: bytes = b"whole block") -> None:
    for _ in range(blocks):
        number, head_hash = machine.head
        result, _ = machine.apply(fallback(number + 1, parent=head_hash, payload=payload))
        assert result == Accepted()
