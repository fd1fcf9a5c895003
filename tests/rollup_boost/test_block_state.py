from types import SimpleNamespace

import pytest

from flashblocks.rollup_boost.block_state import BlockState, FlashblockStage
from flashblocks.wire.assembly import assemble
from flashblocks.wire.hexadecimal import WireError


@pytest.fixture
def block(samples: SimpleNamespace) -> BlockState:
    opened = BlockState(samples.payload_id, samples.head, samples.attributes())
    for index in range(4):
        flashblock = samples.flashblock(index)
        opened.append_from_builder(samples.frame(flashblock), flashblock, 0.0)
    return opened


def test_envelope_contains_only_committed_prefix(samples: SimpleNamespace, block: BlockState) -> None:
    with pytest.raises(WireError):
        block.envelope()
    for index in range(3):
        assert block.commit(samples.frame(samples.flashblock(index), epoch=1), 0.0)
        block.check()
    assert block.committed_count == 3
    assert block.envelope() == assemble([samples.flashblock(index) for index in range(3)])


def test_matching_commit_keeps_later_flashblocks(samples: SimpleNamespace, block: BlockState) -> None:
    assert block.commit(samples.frame(samples.flashblock(0), epoch=7), 0.0)
    assert len(block.entries) == 4
    assert block.entries[0].frame.epoch == 7
    assert block.builder_cursor.next_index == 4


def test_conflicting_commit_replaces_flashblock_and_successors(samples: SimpleNamespace, block: BlockState) -> None:
    block.fallback_cursor.next_index = 4
    for index in range(2):
        block.commit(samples.frame(samples.flashblock(index)), 0.0)
    block.out_of_order[6] = (samples.frame(samples.flashblock(6)), samples.flashblock(6))
    assert block.commit(samples.frame(samples.flashblock(2, "elsewhere")), 0.0)
    block.check()
    assert [entry.from_local_builder for entry in block.entries] == [True, True, False]
    assert (block.fallback_cursor.next_index, block.builder_cursor.next_index, block.out_of_order) == (2, 2, {})


def test_commit_after_gap_is_not_applied(samples: SimpleNamespace, block: BlockState) -> None:
    assert not block.commit(samples.frame(samples.flashblock(5)), 0.0)
    assert len(block.entries) == 4


def test_submission_is_pending_until_committed(samples: SimpleNamespace, block: BlockState) -> None:
    assert not block.has_pending_submission
    block.entries[0].stage = FlashblockStage.SUBMITTED
    assert block.has_pending_submission
    block.commit(samples.frame(samples.flashblock(0)), 0.0)
    assert not block.has_pending_submission
