"""The follower checks every claimed result, prefers committed flashblocks, and never executes a block twice."""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.block.payloads import block_from_envelope, envelope_from_block
from flashblocks.execution.chain import flashblock_executor as follow_module
from flashblocks.execution.chain.chain import ImportResult
from flashblocks.execution.chain.flashblock_executor import FlashblockExecutor, ValidationResult, run_to_completion
from flashblocks.execution.primitives.header import Block
from flashblocks.wire.assembly import assemble
from flashblocks.wire.flashblock import Flashblock, decode_body, encode_body

replace = msgspec.structs.replace


def build_stream(forge: Any, *, tip: int = 10**6, randao: int = 7) -> list[Flashblock]:
    pieces = [[forge.transfer(0, 0, tip=tip), forge.transfer(1, 0)], [], [forge.transfer(0, 1, tip=tip)]]
    stream: list[Flashblock] = forge.flashblocks(forge.block.header, forge.state, pieces, randao=randao)
    return stream


def follower_with(forge: Any, flashblocks: list[Flashblock], *, committed: bool = False) -> FlashblockExecutor:
    executor = FlashblockExecutor(forge.chain())
    for flashblock in flashblocks:
        result = executor.apply(decode_body(encode_body(flashblock)), committed=committed)
        assert result == ValidationResult("VALID", flashblock.index + 1, flashblock.diff.block_hash)
    return executor


def block_from(forge: Any, flashblocks: list[Flashblock]) -> Block:
    return block_from_envelope(forge.spec, assemble(flashblocks))


def test_valid_stream_is_accepted_and_stored(block_factory: Any) -> None:
    stream = build_stream(block_factory)
    followed = follower_with(block_factory, stream).followed_block(stream[0].payload_id)
    assert followed is not None
    assert (followed.last_index, followed.committed_index, followed.number) == (3, -1, 1)
    assert followed.flashblocks() == stream
    assert [followed.assembled(k).header.hash for k in range(4)] == [each.diff.block_hash for each in stream]
    assert followed.assembled().header.gas_used == stream[-1].diff.gas_used
    assert len(followed.transactions()) == 4 and len(followed.transactions(0)) == 1


def test_followed_block_is_dropped_with_the_state_that_it_rests_on(block_factory: Any) -> None:
    stream = build_stream(block_factory)
    other = build_stream(block_factory, randao=8)
    executor = follower_with(block_factory, [*stream, *other])
    chain = executor.chain
    chain.release_states(0, chain.head.hash)
    assert len(executor.blocks()) == 2
    head_hash = stream[-1].diff.block_hash
    assert executor.insert_into_chain(head_hash)
    chain.set_head(head_hash)
    chain.release_states(1, head_hash)
    assert [each.payload_id for each in executor.blocks()] == [stream[0].payload_id]
    assert not executor.insert_into_chain(other[-1].diff.block_hash)


def change_diff(**fields: Any) -> Callable[[Flashblock], Flashblock]:
    return lambda each: replace(each, diff=replace(each.diff, **fields))


def change_metadata(**fields: Any) -> Callable[[Flashblock], Flashblock]:
    return lambda each: replace(each, metadata=replace(each.metadata, **fields))


CORRUPTIONS = {
    "diff.state_root": change_diff(state_root=bytes(32)),
    "diff.receipts_root": change_diff(receipts_root=bytes(32)),
    "diff.logs_bloom": change_diff(logs_bloom=b"\1" * 256),
    "diff.gas_used": change_diff(gas_used=1),
    "diff.block_hash": change_diff(block_hash=bytes(32)),
    "diff.withdrawals_root": change_diff(withdrawals_root=bytes(32)),
    "diff.blob_gas_used": change_diff(blob_gas_used=1),
    "rlp: ": change_diff(transactions=(b"\x02\xc0",)),
    "metadata.block_number": change_metadata(block_number=9),
    "metadata.new_account_balances": change_metadata(new_account_balances={bytes(20): 5}),
    "metadata.receipts": lambda each: change_metadata(
        receipts={key: replace(value, status=0) for key, value in each.metadata.receipts.items()}
    )(each),
}


@pytest.mark.parametrize("text", CORRUPTIONS)
def test_rejects_false_claimed_result_without_changing_state(block_factory: Any, text: str) -> None:
    stream = build_stream(block_factory)
    executor = follower_with(block_factory, stream[:1])
    result = executor.apply(CORRUPTIONS[text](stream[1]))
    assert (result.status, result.expected_index) == ("INVALID", 1)
    assert result.error is not None and text in result.error
    followed = executor.followed_block(stream[0].payload_id)
    assert followed is not None and followed.last_index == 0
    assert executor.apply(stream[1]).status == "VALID"


@pytest.mark.parametrize("text", [text for text in CORRUPTIONS if text != "metadata.receipts"])
def test_empty_flashblock_is_validated_without_sealing_again(block_factory: Any, text: str) -> None:
    stream = build_stream(block_factory)
    executor = follower_with(block_factory, stream[:2])
    result = executor.apply(CORRUPTIONS[text](stream[2]))
    assert result.status == "INVALID" and result.error is not None and text in result.error
    assert [executor.apply(each).status for each in stream[2:]] == ["VALID", "VALID"]
    followed = executor.followed_block(stream[0].payload_id)
    assert followed is not None and followed.assembled(2) is followed.assembled(1)
    assert len(followed.copy_open_block(2).transactions) == 3


@pytest.mark.parametrize(
    ("field", "value"),
    [("base_fee_per_gas", 1), ("block_number", 2), ("timestamp", 5), ("gas_limit", 0), ("extra_data", b"\0"),
     ("fee_recipient", bytes(20)), ("prev_randao", bytes(32)), ("parent_beacon_block_root", b"\1" * 32)],
)  # fmt: skip
def test_rejects_wrong_base_fields(block_factory: Any, field: str, value: Any) -> None:
    first = build_stream(block_factory)[0]
    assert first.base is not None
    corrupted = replace(first, base=replace(first.base, **{field: value}))
    executor = FlashblockExecutor(block_factory.chain())
    assert executor.apply(corrupted).status == "INVALID"
    assert executor.blocks() == []


def test_accepts_omitted_optional_fields_and_extra_balances(block_factory: Any) -> None:
    stream = build_stream(block_factory)
    bare = replace(stream[0], metadata=replace(stream[0].metadata, new_account_balances={}, receipts={}))
    extra_balances = {**stream[1].metadata.new_account_balances, b"\x77" * 20: 0}
    executor = FlashblockExecutor(block_factory.chain())
    assert executor.apply(change_diff(blob_gas_used=None)(bare)).status == "VALID"
    assert executor.apply(change_metadata(new_account_balances=extra_balances)(stream[1])).status == "VALID"


def test_error_names_invalid_transaction_and_late_deposit(block_factory: Any) -> None:
    stream = build_stream(block_factory)
    executor = follower_with(block_factory, stream[:1])
    unplayable = executor.apply(change_diff(transactions=(block_factory.transfer(0, 5),))(stream[1]))
    assert unplayable.error is not None and "could not apply tx 0 [0x" in unplayable.error
    late = executor.apply(change_diff(transactions=(block_factory.deposit(99),))(stream[1]))
    assert late.error is not None and "deposits are only allowed at index 0" in late.error


def test_detects_rollback_between_steps(block_factory: Any) -> None:
    ours = build_stream(block_factory)
    competing = build_stream(block_factory, tip=2 * 10**6)
    executor = follower_with(block_factory, ours[:3])
    paused = executor.apply_steps(ours[3])
    next(paused)
    assert executor.apply(competing[1], committed=True).status == "VALID"
    assert run_to_completion(paused) == ValidationResult("GAP", 2)


def test_gap_duplicate_and_unknown_parent(block_factory: Any) -> None:
    stream = build_stream(block_factory)
    executor = follower_with(block_factory, stream[:2])
    assert executor.apply(stream[3]) == ValidationResult("GAP", 2)
    assert executor.apply(stream[1]) == ValidationResult("DUPLICATE", 2, stream[1].diff.block_hash)
    assert FlashblockExecutor(block_factory.chain()).apply(stream[1]) == ValidationResult("GAP", 0)
    assert stream[0].base is not None
    orphan = replace(stream[0], base=replace(stream[0].base, parent_hash=b"\x09" * 32))
    assert FlashblockExecutor(block_factory.chain()).apply(orphan) == ValidationResult("UNKNOWN_PARENT", 0)


def test_committed_flashblock_replaces_uncommitted_one_and_its_successors(block_factory: Any) -> None:
    ours = build_stream(block_factory)
    competing = build_stream(block_factory, tip=2 * 10**6)
    executor = follower_with(block_factory, ours)
    assert executor.apply(competing[1], committed=True) == ValidationResult("VALID", 2, competing[1].diff.block_hash)
    followed = executor.followed_block(ours[0].payload_id)
    assert followed is not None
    assert (followed.last_index, followed.committed_index) == (1, 1)
    assert executor.apply(competing[2]).status == "VALID"
    rejected = executor.apply(ours[1])
    assert rejected.status == "INVALID" and rejected.error == "index 1 differs from the committed flashblock"
    assert executor.apply(ours[1], committed=True).status == "INVALID"  # a conflicting commit is never accepted
    assert followed.last_index == 2


def test_only_a_valid_flashblock_replaces_an_uncommitted_one(block_factory: Any) -> None:
    ours = build_stream(block_factory)
    again = build_stream(block_factory, tip=3 * 10**6)
    executor = follower_with(block_factory, ours)
    assert executor.apply(change_diff(gas_used=7)(again[1])).status == "INVALID"
    followed = executor.followed_block(ours[0].payload_id)
    assert followed is not None and followed.last_index == 3
    assert executor.apply(again[1]).status == "VALID" and followed.last_index == 1


def test_committed_duplicate_marks_the_step_committed(block_factory: Any) -> None:
    stream = build_stream(block_factory)
    executor = follower_with(block_factory, stream[:2])
    assert executor.apply(stream[0], committed=True).status == "DUPLICATE"
    followed = executor.followed_block(stream[0].payload_id)
    assert followed is not None and followed.committed_index == 0


def test_forked_open_block_continues_after_the_last_flashblock(block_factory: Any) -> None:
    stream = build_stream(block_factory)
    executor = follower_with(block_factory, stream[:2])
    followed = executor.followed_block(stream[0].payload_id)
    assert followed is not None
    working = followed.copy_open_block()
    working.append(block_factory.transfer(0, 1))
    assert working.assemble().header.hash == stream[3].diff.block_hash
    assert followed.copy_open_block().transaction_count == 3, "the followed block itself has not moved"
    assert followed.copy_open_block(0).transaction_count == 1


@pytest.mark.parametrize("with_working", [True, False])
def test_adopts_own_flashblocks_without_reexecution(block_factory: Any, with_working: bool) -> None:
    stream = build_stream(block_factory)
    attributes = block_factory.attributes(block_factory.block.header)
    working = OpenBlock.start(block_factory.spec, block_factory.block.header, block_factory.state, attributes)
    executor = FlashblockExecutor(block_factory.chain())
    for flashblock in stream:
        for raw in flashblock.diff.transactions:
            working.append(raw)
        sealed = working.assemble()
        executor.adopt(flashblock.payload_id, flashblock, sealed, working.copy() if with_working else None)
    followed = executor.followed_block(stream[0].payload_id)
    assert followed is not None and followed.last_index == 3
    assert followed.copy_open_block().assemble().header.hash == stream[3].diff.block_hash
    assert executor.apply(stream[2], committed=True).status == "DUPLICATE"
    with pytest.raises(ValueError, match="does not continue"):
        executor.adopt(stream[0].payload_id, stream[2], sealed)


def test_imports_followed_block_without_reexecution(block_factory: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    stream = build_stream(block_factory)
    executor = follower_with(block_factory, stream)
    block = block_from(block_factory, stream)
    monkeypatch.setattr(OpenBlock, "append", None)
    assert executor.import_block(block) == ImportResult("VALID", block.hash)
    assert executor.import_block(block) == ImportResult("VALID", block.hash)
    executor.chain.set_head(block.hash)
    assert executor.chain.head.transactions[3].raw == stream[3].diff.transactions[0]


def test_import_executes_only_transactions_beyond_the_followed_prefix(
    block_factory: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    stream = build_stream(block_factory)
    executor = follower_with(block_factory, stream[:2])
    appended = []
    original = OpenBlock.append

    def counted(self: OpenBlock, transaction: Any, **named: Any) -> Any:
        appended.append(transaction)
        return original(self, transaction, **named)

    monkeypatch.setattr(OpenBlock, "append", counted)
    block = block_from(block_factory, stream)
    assert executor.import_block(block) == ImportResult("VALID", block.hash)
    assert len(appended) == 1


def test_imports_shorter_or_unrelated_block(block_factory: Any) -> None:
    stream = build_stream(block_factory)
    shorter = block_from(block_factory, stream[:2])
    assert follower_with(block_factory, stream).import_block(shorter) == ImportResult("VALID", shorter.hash)
    other = block_from(block_factory, build_stream(block_factory, tip=5, randao=9))
    executor = follower_with(block_factory, stream)
    assert executor.import_block(other) == ImportResult("VALID", other.hash)
    orphan = Block(replace(other.header, parent_hash=b"\1" * 32), other.transactions)
    assert executor.import_block(orphan) == ImportResult("SYNCING")


def test_rejects_invalid_block_with_followed_prefix(block_factory: Any) -> None:
    stream = build_stream(block_factory)
    block = block_from(block_factory, stream)
    bad = Block(replace(block.header, receipts_root=bytes(32)), block.transactions)
    result = follower_with(block_factory, stream).import_block(bad)
    assert result.status == "INVALID" and "receipts_root" in str(result.error)
    unplayable = Block(replace(block.header, gas_used=1), (*block.transactions, block_factory.transfer(0, 9)))
    assert follower_with(block_factory, stream).import_block(unplayable).status == "INVALID"
    early = Block(replace(block.header, base_fee_per_gas=1), block.transactions)
    assert FlashblockExecutor(block_factory.chain()).import_block(early).status == "INVALID"


def test_next_block_can_start_before_its_parent_is_imported(block_factory: Any) -> None:
    stream = build_stream(block_factory)
    executor = follower_with(block_factory, stream)
    followed = executor.followed_block(stream[0].payload_id)
    assert followed is not None
    tip = followed.assembled()
    next_flashblocks = block_factory.flashblocks(tip.header, tip.state, [[block_factory.transfer(0, 2)]])
    assert [executor.apply(each).status for each in next_flashblocks] == ["VALID", "VALID"]
    second = block_from(block_factory, next_flashblocks)
    assert executor.import_block(second) == ImportResult("VALID", second.hash), "the followed parent is inserted first"
    assert executor.chain.block(tip.header.hash) is not None
    lookup = executor.ancestor_hashes(second.hash)
    assert [lookup(number) for number in (2, 1, 0)] == [second.hash, tip.header.hash, block_factory.block.hash]


def test_block_hashes_reach_through_followed_blocks(block_factory: Any) -> None:
    stream = build_stream(block_factory)
    executor = follower_with(block_factory, stream)
    lookup = executor.ancestor_hashes(stream[3].diff.block_hash)
    assert (lookup(1), lookup(0)) == (stream[3].diff.block_hash, block_factory.block.hash)


def test_number_of_followed_blocks_is_bounded(block_factory: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follow_module, "FOLLOWED_BLOCKS_MAX", 2)
    streams = [build_stream(block_factory, randao=randao) for randao in (1, 2, 3)]
    executor = follower_with(block_factory, [each[0] for each in streams])
    assert [each.payload_id for each in executor.blocks()] == [each[0].payload_id for each in streams[1:]]
    executor.prune_below(1)
    assert len(executor.blocks()) == 2
    executor.prune_below(2)
    assert executor.blocks() == []


def test_block_round_trips_through_payload_envelope(block_factory: Any) -> None:
    block = block_from(block_factory, build_stream(block_factory))
    assert block_from_envelope(block_factory.spec, envelope_from_block(block)) == block


def test_block_of_new_era_drops_rewound_blocks(block_factory: Any) -> None:
    stream = build_stream(block_factory)
    executor = follower_with(block_factory, stream, committed=True)
    again = [replace(each, payload_id=bytes((each.payload_id[0] | 1 << 3,)) + each.payload_id[1:]) for each in stream]
    assert executor.apply(again[0], committed=True).status == "VALID"
    assert executor.followed_block(stream[0].payload_id) is None
    assert [each.last_index for each in executor.blocks()] == [0]
