"""The head of a block log that is not open."""

import random
from contextlib import closing

import pytest

from flashblocks.execution.chain.store import (
    KIND_BLOCK,
    KIND_HEAD,
    SEGMENT_MAGIC,
    SEGMENT_PATTERN,
    ChainStore,
    StoredBlock,
    StoredForkchoice,
    frame_record,
)
from flashblocks.execution.chain.stored_head import TAIL_BYTES, read_stored_head
from flashblocks.execution.state.world import StateDiff


def append(store, number, content):
    diff = StateDiff(bytes(32), bytes(32), (), {})
    store.append_block(StoredBlock(number, number.to_bytes(32), bytes(32), content, (), diff))


def set_head(store, number):
    store.append_forkchoice(StoredForkchoice(number.to_bytes(32), bytes(32), bytes(32)))


@pytest.mark.parametrize("segment_bytes", [1, 30_000, 1 << 20])
@pytest.mark.parametrize("block_bytes", [10, 2_000, 2 * TAIL_BYTES[0]])
def test_head_is_found_after_growth_a_rewind_and_a_torn_write(tmp_path, segment_bytes, block_bytes):
    assert read_stored_head(tmp_path) is None
    with closing(ChainStore(tmp_path, segment_size_bytes_max=segment_bytes)) as store:
        append(store, 0, b"")
        assert read_stored_head(tmp_path) is None
        for number in range(1, 21):
            append(store, number, random.Random(number).randbytes(block_bytes))
            set_head(store, number)
        assert read_stored_head(tmp_path) == (20, store.end)
        append(store, 21, b"not the head yet")
        assert read_stored_head(tmp_path) == (20, store.end)
        set_head(store, 2)
        end = store.end
    assert read_stored_head(tmp_path) == (2, end)
    with max(tmp_path.glob(SEGMENT_PATTERN)).open("ab") as file:
        file.write(frame_record(KIND_BLOCK, bytes(100))[:-1])
    assert read_stored_head(tmp_path) == (2, end)


def test_calldata_that_looks_like_records_is_not_read_as_them(tmp_path):
    head = frame_record(KIND_HEAD, b"")

    def block_and_head(number, content=b""):
        return frame_record(KIND_BLOCK, number.to_bytes(8) + number.to_bytes(32) + bytes(32) + content) + head

    incompressible = b"\xff" * TAIL_BYTES[0] + block_and_head(999) + b"\xff"
    (tmp_path / "blocks-00000000.log").write_bytes(SEGMENT_MAGIC + block_and_head(1, incompressible))
    assert read_stored_head(tmp_path).number == 1
