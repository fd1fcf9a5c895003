import pytest

import flashblocks.conductor.catch_up as module
from flashblocks.conductor.catch_up import AheadOfLog, InSync, PushBlocks, envelope_of, plan_catch_up
from flashblocks.replicated_state.state_machine import StateMachine
from flashblocks.wire.hexadecimal import WireError
from tests.conductor.chain_builder import GENESIS, ChainBuilder


def build_chain(blocks: int) -> ChainBuilder:
    chain = ChainBuilder()
    chain.add_blocks(blocks)
    return chain


def block_numbers(plan) -> list[int]:
    assert isinstance(plan, PushBlocks)
    return [block.number for block in plan.blocks]


def test_op_node_at_committed_head_is_in_sync() -> None:
    chain = build_chain(3)
    assert plan_catch_up(*chain.state_machine.head, chain.state_machine.state) == InSync()
    assert plan_catch_up(0, GENESIS, StateMachine(0, GENESIS).state) == InSync()


@pytest.mark.parametrize("gap", [1, 2, 5, 16])
def test_pushes_missing_blocks_in_order(gap: int) -> None:
    chain = build_chain(gap + 2)
    own = chain.state_machine.sealed_block(2)
    plan = plan_catch_up(2, own.block_hash, chain.state_machine.state)
    assert block_numbers(plan) == list(range(3, gap + 3)) and not plan.needs_backfill


def test_large_gap_is_pushed_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CATCH_UP_BATCH_BLOCKS", 4)
    chain = build_chain(10)
    assert block_numbers(plan_catch_up(0, GENESIS, chain.state_machine.state)) == [1, 2, 3, 4]


def test_head_below_retained_window_needs_backfill() -> None:
    import msgspec

    chain = build_chain(6)
    state = msgspec.structs.replace(
        chain.state_machine.state, sealed_blocks=chain.state_machine.state.sealed_blocks[3:]
    )
    plan = plan_catch_up(1, chain.state_machine.sealed_block(1).block_hash, state)
    assert block_numbers(plan) == [4] and plan.needs_backfill


def test_replaces_head_that_differs_from_committed_block() -> None:
    chain = build_chain(4)
    assert block_numbers(plan_catch_up(3, b"\x66" * 32, chain.state_machine.state)) == [3, 4]
    assert block_numbers(plan_catch_up(4, b"\x66" * 32, chain.state_machine.state)) == [4]


def test_reorg_depth_replaces_blocks_below_head() -> None:
    chain = build_chain(6)
    assert block_numbers(plan_catch_up(5, b"\x66" * 32, chain.state_machine.state, reorg_depth=2)) == [3, 4, 5, 6]
    assert block_numbers(plan_catch_up(5, b"\x66" * 32, chain.state_machine.state, reorg_depth=99)) == [
        1,
        2,
        3,
        4,
        5,
        6,
    ]
    own = chain.state_machine.sealed_block(5)
    assert block_numbers(plan_catch_up(5, own.block_hash, chain.state_machine.state, reorg_depth=2)) == [6], (
        "the head is the committed block"
    )


def test_detects_op_node_ahead_of_log() -> None:
    chain = build_chain(2)
    assert plan_catch_up(3, b"\x01" * 32, chain.state_machine.state) == AheadOfLog()
    assert plan_catch_up(0, b"\x66" * 32, StateMachine(0, GENESIS).state) == AheadOfLog(), "another genesis"


def test_rebuilds_payload_of_sealed_block() -> None:
    chain = build_chain(1)
    chain.add_fallback_block()
    for number in (1, 2):
        assert envelope_of(chain.state_machine.sealed_block(number)) == chain.envelopes[number]


def test_rejects_sealed_block_that_does_not_match_its_flashblocks() -> None:
    import msgspec

    wrong = msgspec.structs.replace(build_chain(1).state_machine.sealed_block(1), block_hash=b"\x66" * 32)
    with pytest.raises(WireError, match="does not match the hash of its flashblocks"):
        envelope_of(wrong)
