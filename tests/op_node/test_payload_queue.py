import pytest

import flashblocks.op_node.payload_queue as module
from flashblocks.op_node.attributes import next_attributes
from flashblocks.op_node.origin import select_origin
from flashblocks.op_node.payload_queue import PayloadDisposition, PayloadQueue
from flashblocks.op_node.references import block_ref_from_payload
from tests.op_node.chain import CONFIG, GENESIS, GENESIS_TIME, L1, envelope


def chain(length: int, extra: bytes = b""):
    head = GENESIS
    envelopes = []
    for _ in range(length):
        origin = select_origin(CONFIG, L1, head, GENESIS_TIME + 600)
        envelopes.append(envelope(head, next_attributes(CONFIG, L1, head, origin), extra))
        head = block_ref_from_payload(envelopes[-1].payload)
    return envelopes


BLOCKS = chain(6)
HEADS = [GENESIS, *(block_ref_from_payload(block.payload) for block in BLOCKS)]


def test_the_child_of_the_head_is_next() -> None:
    assert PayloadQueue().add(BLOCKS[0], GENESIS) is PayloadDisposition.NEXT


def test_future_payload_is_queued_until_gap_is_filled() -> None:
    queue = PayloadQueue()
    assert queue.add(BLOCKS[2], GENESIS) is PayloadDisposition.QUEUED
    assert queue.add(BLOCKS[2], GENESIS) is PayloadDisposition.KNOWN
    assert queue.missing_numbers(GENESIS) == range(1, 3)
    assert queue.pop_next(GENESIS) is None
    queue.on_head(HEADS[2])
    assert queue.missing_numbers(HEADS[2]) == range(3, 3)
    assert queue.pop_next(HEADS[2]) == BLOCKS[2]
    assert len(queue) == 0


def test_ancestors_of_head_are_known() -> None:
    queue = PayloadQueue()
    for head in HEADS[:4]:
        queue.on_head(head)
    assert [queue.add(block, HEADS[3]) for block in BLOCKS[:3]] == [PayloadDisposition.KNOWN] * 3


def test_engine_hashes_are_recorded_after_restart() -> None:
    queue = PayloadQueue()
    queue.on_head(HEADS[3])
    assert queue.has_hash(3) and not queue.has_hash(2)
    queue.record_hash(2, b"\x66" * 32)
    assert queue.add(BLOCKS[1], HEADS[3]) is PayloadDisposition.REPLACES
    queue.record_hash(3, b"\x66" * 32)
    assert queue.add(BLOCKS[2], HEADS[3]) is PayloadDisposition.KNOWN, "an already recorded hash is not overwritten"


def test_a_committed_block_replaces_another_one_at_its_height() -> None:
    queue = PayloadQueue()
    for head in HEADS[:3]:
        queue.on_head(head)
    other = chain(3, b"other")
    assert queue.add(other[1], HEADS[2]) is PayloadDisposition.REPLACES
    assert queue.add(other[2], HEADS[2]) is PayloadDisposition.REPLACES


def test_untracked_old_heights_count_as_known(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "KNOWN_HEADS_MAX", 2)
    queue = PayloadQueue()
    for head in HEADS[:5]:
        queue.on_head(head)
    assert queue.add(chain(1, b"other")[0], HEADS[4]) is PayloadDisposition.KNOWN


def test_the_nearest_payloads_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "QUEUE_PAYLOADS_MAX", 2)
    queue = PayloadQueue()
    assert queue.add(BLOCKS[3], GENESIS) is PayloadDisposition.QUEUED
    assert queue.add(BLOCKS[5], GENESIS) is PayloadDisposition.QUEUED
    assert queue.add(BLOCKS[1], GENESIS) is PayloadDisposition.QUEUED
    assert queue.add(BLOCKS[4], GENESIS) is PayloadDisposition.DROPPED
    assert len(queue) == 2
    assert queue.missing_numbers(GENESIS) == range(1, 2)


def test_the_bytes_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "QUEUE_BYTES_MAX", 10)
    queue = PayloadQueue()
    assert queue.add(BLOCKS[1], GENESIS) is PayloadDisposition.QUEUED
    assert queue.add(BLOCKS[2], GENESIS) is PayloadDisposition.DROPPED


def test_queued_payload_with_wrong_parent_is_dropped() -> None:
    queue = PayloadQueue()
    other = chain(3, b"other")
    assert queue.add(other[1], GENESIS) is PayloadDisposition.QUEUED
    assert queue.pop_next(HEADS[1]) is None
    assert len(queue) == 0
