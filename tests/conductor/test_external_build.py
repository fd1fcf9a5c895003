"""What an external rollup-boost streams or returns becomes the next flashblock only if it continues the open block."""

import pytest
from msgspec.structs import replace

from flashblocks.conductor.external_build import (
    extend,
    from_payload,
    next_frame,
    prefix_attributes,
    read_streamed,
    repeats_open_block,
)
from flashblocks.conductor.proposals import append_command, seal_command
from flashblocks.replicated_state.commands import Accepted, Claim, Rewind, Seal
from flashblocks.replicated_state.state_machine import StateMachine
from flashblocks.rpc_node.decoding import payload_id_matches_attributes
from flashblocks.wire.assembly import assemble
from flashblocks.wire.dialects import OMITTED_HASH
from flashblocks.wire.flashblock import (
    Flashblock,
    FlashblockBase,
    FlashblockDiff,
    FlashblockMetadata,
    FlashblockReceipt,
    decode_body,
    encode_body,
)
from flashblocks.wire.flashblock_json import encode_json
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.payload_id import payload_era

GENESIS = b"\x01" * 32
ROOT = b"\x02" * 32
BASE = FlashblockBase(ROOT, GENESIS, bytes(20), ROOT, 1, 30_000_000, 14, bytes(9), 7)
DEPOSIT, REFUNDS = b"\x7edeposit", b"\x7drefunds"


def build(*steps, payload_id=b"\x04" * 8, base=BASE, state_root=ROOT):
    """Return the flashblocks of one build, given the transactions of each."""
    flashblocks = []
    for index, transactions in enumerate(steps):
        block_hash = keccak256(b"".join(raw for step in steps[: index + 1] for raw in step))
        diff = FlashblockDiff(state_root, ROOT, bytes(256), 1, block_hash, tuple(transactions), ROOT)
        receipts = {keccak256(raw): FlashblockReceipt(2, 1, 1) for raw in transactions}
        flashblocks.append(
            Flashblock(payload_id, index, None if index else base, diff, FlashblockMetadata(1, {}, receipts))
        )
    return flashblocks


@pytest.fixture
def machine():
    started = StateMachine(0, GENESIS)
    started.apply(Claim(1, "a"))
    return started


def commit(machine, frame):
    assert machine.apply(append_command(machine.epoch, "a", frame))[0] == Accepted()
    return decode_body(frame.body)


def stream(machine, flashblocks):
    """Commit what the conductor would, and return it."""
    block, committed = None, []
    for flashblock in flashblocks:
        block = extend(block, decode_body(read_streamed(encode_json(flashblock), machine.state).body))
        if block and not repeats_open_block(machine.state, block) and (frame := next_frame(machine.state, block)):
            committed.append(commit(machine, frame))
    return committed


def test_undisturbed_build_is_committed_unchanged(machine):
    flashblocks = build([DEPOSIT], [b"a"], [], [b"b", b"c"])
    assert stream(machine, flashblocks) == flashblocks


def test_receipts_are_committed_in_the_order_of_their_transactions(machine):
    flashblocks = build([DEPOSIT, b"a", b"b"], [b"c", b"d", b"e"])
    assert all([*each.metadata.receipts] != sorted(each.metadata.receipts) for each in flashblocks)  # as JSON has them
    stream(machine, flashblocks)
    assert [entry.body for entry in machine.open_block.entries] == [encode_body(each) for each in flashblocks]


def test_resumed_build_keeps_the_receipts_of_what_its_first_flashblock_adds(machine):
    stream(machine, build([DEPOSIT], [b"a"]))
    (resumed,) = stream(machine, build([DEPOSIT, b"a", b"b"], payload_id=b"\x05" * 8))
    assert resumed.metadata == build([b"b"])[0].metadata


def test_build_that_starts_from_the_committed_transactions_continues_their_indices(machine):
    stream(machine, build([DEPOSIT], [b"a"]))
    (resumed,) = stream(machine, build([DEPOSIT, b"a"], [b"b"], payload_id=b"\x05" * 8))
    assert resumed == build([DEPOSIT], [b"a"], [b"b"])[2]


@pytest.mark.parametrize(
    "other",
    [build([DEPOSIT], [b"x"], [b"b"]), build([DEPOSIT], [b"a"], [b"b"], base=replace(BASE, timestamp=16))],
    ids=["other transactions", "other base"],
)
def test_restarted_build_that_differs_is_not_committed(machine, other):
    stream(machine, build([DEPOSIT], [b"a"]))
    assert stream(machine, other) == []


def test_nothing_follows_a_missing_flashblock(machine):
    first, _, third = build([DEPOSIT], [b"a"], [b"b"])
    assert stream(machine, [first, third]) == [first]


def test_payload_ids_get_the_era_of_a_rewound_chain(machine):
    machine.apply(Rewind(2, "a", 0, GENESIS, "test"))
    assert [payload_era(each.payload_id) for each in stream(machine, build([DEPOSIT], [b"a"]))] == [1, 1]


@pytest.mark.parametrize("tail", [(), (b"b",), (b"b", REFUNDS)])
def test_last_flashblock_supplies_the_hashes_and_the_tail_of_a_payload(machine, tail):
    stream(machine, build([DEPOSIT], [b"a"], state_root=OMITTED_HASH))
    assert machine.open_block.block_hash == OMITTED_HASH
    envelope = assemble(build([DEPOSIT, b"a", *tail]))
    assert seal_command(machine.state, 1, "a", envelope) is None
    last = commit(machine, next_frame(machine.state, from_payload(envelope)))
    assert (last.diff.transactions, last.diff.post_exec_tx) == (tail[:1], REFUNDS if REFUNDS in tail else None)
    assert isinstance(seal_command(machine.state, 1, "a", envelope), Seal)
    assert prefix_attributes(machine.open_block, no_tx_pool=True).transactions == (DEPOSIT, b"a", *tail)
    assert REFUNDS not in prefix_attributes(machine.open_block, no_tx_pool=False).transactions


def test_rpc_node_accepts_the_flashblock_of_a_block_that_was_never_streamed(machine):
    frame = next_frame(machine.state, from_payload(assemble(build([DEPOSIT, b"a"]))))
    assert payload_id_matches_attributes(decode_body(frame.body))


def test_block_on_another_parent_is_not_proposed(machine):
    assert stream(machine, build([DEPOSIT], base=replace(BASE, parent_hash=ROOT))) == []


@pytest.mark.parametrize("order", ["abd", "acb", "ab", "bac"])
def test_every_committed_transaction_must_keep_its_position(machine, order):
    stream(machine, build([DEPOSIT], [b"a"], [b"b", b"c"]))
    assert stream(machine, build([DEPOSIT, *map(str.encode, order), b"new"])) == []


def test_flashblock_of_another_build_does_not_continue_the_stream(machine):
    first, _ = build([DEPOSIT], [b"a"])
    _, foreign = build([DEPOSIT], [b"a"], payload_id=b"\x05" * 8)
    assert stream(machine, [first, foreign]) == [first]
