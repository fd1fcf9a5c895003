import msgspec

from flashblocks.websocket_proxy.actions import AnnounceGapAction, DeliverAction
from flashblocks.websocket_proxy.conversion import event_from_foreign, event_from_frame
from flashblocks.websocket_proxy.ordering import StreamMerger
from flashblocks.wire.dialects import as_subblock
from flashblocks.wire.external_stream import ExternalStreamDecoder
from flashblocks.wire.flashblock import (
    Flashblock,
    FlashblockBase,
    FlashblockMetadata,
    encode_body,
)
from flashblocks.wire.flashblock_json import encode_json
from flashblocks.wire.frames import build_frame
from tests.wire.example_flashblock import address, flashblock, parent, root


def arrival(built):
    return event_from_foreign(3, ExternalStreamDecoder().read(encode_json(built)))


def test_a_foreign_flashblock_has_no_epoch_and_perhaps_no_parent():
    first = arrival(flashblock(0))
    later = arrival(flashblock(1))
    assert (first.upstream, first.epoch, first.key, first.parent_hash) == (3, None, (7, 0), parent)
    assert later.parent_hash == b""


def test_block_hash_is_ignored_without_state_root():
    assert arrival(flashblock(0)).block_hash == root
    assert arrival(flashblock(0, state_root=bytes(32))).block_hash == b""


def test_an_uncommitted_frame_has_no_epoch_to_compare():
    own = flashblock(0)
    assert event_from_frame(0, build_frame(own, encode_body(own), parent, epoch=0)).epoch is None
    assert event_from_frame(0, build_frame(own, encode_body(own), parent, epoch=4), replay=True).epoch == 4


def test_detects_duplicates_and_equivocations_across_dialects():
    own = flashblock(0)
    text = encode_json(flashblock(0))
    merger = StreamMerger()
    frame = event_from_frame(0, build_frame(own, encode_body(own), parent, epoch=1))
    same = [event_from_foreign(1, ExternalStreamDecoder().read(each)) for each in (text, as_subblock(text))]
    for arrivals in ([frame, *same], [*reversed(same), frame]):
        merger = StreamMerger()
        assert [len(merger.on_flashblock(each, 0.0)) for each in arrivals] == [1, 0, 0]
        assert (merger.counters.duplicates, merger.counters.equivocations) == (2, 0)
        merger.on_flashblock(arrival(flashblock(0, payload_id=b"\x09" * 8)), 0.0)
        other = msgspec.structs.replace(own, diff=msgspec.structs.replace(own.diff, block_hash=parent))
        merger.on_flashblock(arrival(other), 0.0)
        assert merger.counters.equivocations == (2 if arrivals[0].block_hash else 1)


def test_predecessor_field_reveals_missing_block_tail():
    def subblock(number, index, previous):
        base = FlashblockBase(root, parent, address, root, number, 1, 14, b"", 7) if index == 0 else None
        built = Flashblock(number.to_bytes(8, "big"), index, base, flashblock(1).diff, FlashblockMetadata(number))
        return event_from_foreign(0, ExternalStreamDecoder().read(as_subblock(encode_json(built, previous=previous))))

    merger = StreamMerger()
    merger.on_upstream_up(0, False)
    merger.on_flashblock(subblock(7, 0, None), 0.0)
    assert merger.on_flashblock(subblock(8, 0, (7, 2)), 0.0)[0] == AnnounceGapAction(7, 1, 2)
    assert [type(each) for each in merger.on_flashblock(subblock(9, 0, (8, 0)), 0.0)] == [DeliverAction]
