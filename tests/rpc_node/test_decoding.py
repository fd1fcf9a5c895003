"""Tests of flashblock decoding: frame against body, payload id against attributes, and third-party JSON."""

from collections.abc import Callable

import brotli
import msgspec
import pytest

from flashblocks.rpc_node.decoding import event_from_foreign, event_from_frame, payload_id_matches_attributes
from flashblocks.rpc_node.events import FlashblockEvent
from flashblocks.wire.assembly import attributes_from_flashblock
from flashblocks.wire.external_stream import ExternalStreamDecoder
from flashblocks.wire.flashblock import (
    Flashblock,
    FlashblockBase,
    FlashblockDiff,
    FlashblockMetadata,
    body_digest,
    encode_body,
)
from flashblocks.wire.flashblock_json import encode_json
from flashblocks.wire.frames import build_frame
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.payload_id import payload_id

PARENT = b"\x33" * 32
BASE = FlashblockBase(
    bytes(32), PARENT, b"\x11" * 20, b"\x44" * 32, 7, 30_000_000, 1_700_000_000, b"\0" + b"\0\0\0\x32\0\0\0\x06", 10**6
)


def flashblock(index: int, *, no_tx_pool: bool = False, zero_params: bool = False) -> Flashblock:
    transactions = (b"\x7e\x01",) if index == 0 else (b"\x02\x01", b"\x02\x02")
    diff = FlashblockDiff(bytes(32), bytes(32), bytes(256), 1, b"\x77" * 32, transactions, bytes(32))
    first = Flashblock(bytes(8), 0, BASE, msgspec.structs.replace(diff, transactions=(b"\x7e\x01",)), _metadata())
    attributes = msgspec.structs.replace(attributes_from_flashblock(first), no_tx_pool=no_tx_pool)
    if zero_params:
        attributes = msgspec.structs.replace(attributes, eip1559_params=bytes(8))
    return Flashblock(payload_id(PARENT, attributes), index, BASE if index == 0 else None, diff, _metadata())


def _metadata() -> FlashblockMetadata:
    return FlashblockMetadata(7)


def test_consistent_frame_becomes_an_event() -> None:
    built = flashblock(1)
    frame = build_frame(built, encode_body(built), PARENT, epoch=3, traceparent="00-1-2-01")
    arrival = event_from_frame(frame)
    assert (arrival.epoch, arrival.number, arrival.index, arrival.parent_hash) == (3, 7, 1, PARENT)
    assert arrival.transactions == (keccak256(b"\x02\x01"), keccak256(b"\x02\x02"))
    assert (arrival.flashblock, arrival.digest, arrival.traceparent) == (built, frame.digest, "00-1-2-01")


@pytest.mark.parametrize(
    "lie",
    [{"number": 8}, {"index": 1}, {"payload_id": b"\x04" * 8}, {"block_hash": bytes(32)}, {"parent_hash": bytes(32)}],
    ids=lambda lie: next(iter(lie)),
)
def test_rejects_frame_that_contradicts_its_body(lie: dict[str, object]) -> None:
    built = flashblock(0)
    frame = build_frame(built, encode_body(built), PARENT)
    assert event_from_frame(frame).index == 0
    with pytest.raises(WireError, match="frame: "):
        event_from_frame(msgspec.structs.replace(frame, **lie))


@pytest.mark.parametrize("no_tx_pool", [False, True])
@pytest.mark.parametrize("zero_params", [False, True])
@pytest.mark.parametrize("version", [3, 4])
def test_payload_id_matches_attributes(no_tx_pool: bool, zero_params: bool, version: int) -> None:
    built = flashblock(0, no_tx_pool=no_tx_pool, zero_params=zero_params)
    built = msgspec.structs.replace(built, payload_id=bytes([version]) + built.payload_id[1:])
    assert payload_id_matches_attributes(built)


def test_rejects_payload_id_of_other_attributes() -> None:
    built = msgspec.structs.replace(flashblock(0), payload_id=b"\x04" + b"\x99" * 7)
    with pytest.raises(WireError, match="payload id does not match the attributes"):
        event_from_frame(build_frame(built, encode_body(built), PARENT))


@pytest.mark.parametrize("pack", [bytes.decode, brotli.compress])
def test_foreign_json_needs_index_0_first(pack: Callable[[bytes], str | bytes]) -> None:
    stream = ExternalStreamDecoder()

    def arrived(index: int) -> FlashblockEvent:
        return event_from_foreign(stream.read(pack(encode_json(flashblock(index)))))

    with pytest.raises(WireError, match="index 0"):
        arrived(1)
    assert arrived(0).parent_hash == PARENT
    later = arrived(1)
    assert (later.epoch, later.parent_hash, later.index) == (0, PARENT, 1)
    assert later.digest == arrived(1).digest == body_digest(encode_body(flashblock(1)))
