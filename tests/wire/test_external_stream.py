import brotli
import orjson
import pytest

from flashblocks.wire import external_stream
from flashblocks.wire.dialects import as_subblock
from flashblocks.wire.external_stream import UNKNOWN_HASH, ExternalStreamDecoder, decompress_message
from flashblocks.wire.flashblock import (
    encode_body,
)
from flashblocks.wire.flashblock_json import encode_json
from flashblocks.wire.frames import build_frame
from flashblocks.wire.hexadecimal import WireError
from tests.wire.example_flashblock import flashblock, parent, root, transactions


@pytest.mark.parametrize(
    "pack", [bytes.decode, bytes, lambda text: b" \n" + text, lambda text: brotli.compress(text, quality=5, lgwin=22)]
)
def test_text_binary_and_brotli_decode_identically(pack):
    text = encode_json(flashblock(0))
    read = ExternalStreamDecoder().read(pack(text))
    assert (read.frame.epoch, read.frame.number, read.frame.index) == (0, 7, 0)
    assert read.flashblock == flashblock(0)
    assert read.text.strip() == text


def test_digest_matches_native_frame_despite_unordered_json_maps():
    own = flashblock(0)
    frame = build_frame(own, encode_body(own), parent)
    assert [*own.metadata.receipts] != sorted(own.metadata.receipts)
    assert ExternalStreamDecoder().read(encode_json(own)).frame == frame


def test_the_parent_of_later_flashblocks_is_remembered_from_index_0():
    stream = ExternalStreamDecoder()
    assert stream.read(encode_json(flashblock(1))).frame.parent_hash == UNKNOWN_HASH
    assert stream.read(encode_json(flashblock(0))).frame.parent_hash == parent
    assert stream.read(encode_json(flashblock(1))).frame.parent_hash == parent
    assert stream.read(encode_json(flashblock(1, payload_id=b"\x09" * 8))).frame.parent_hash == UNKNOWN_HASH


@pytest.mark.parametrize("message", ["", "ping", b"ping", b"\x00", b"{", "[]", brotli.compress(b"[]"), "{}"])
def test_rejects_non_flashblock_messages(message):
    with pytest.raises(WireError):
        ExternalStreamDecoder().read(message)


def test_decompressed_size_is_bounded(monkeypatch):
    monkeypatch.setattr(external_stream, "JSON_BYTES_MAX", 1000)
    with pytest.raises(WireError, match="more than 1000 bytes"):
        decompress_message(brotli.compress(orjson.dumps({"x": "y" * 1_000_000})))


def test_fields_are_decoded_lazily():
    message = orjson.loads(encode_json(flashblock(1)))
    message["metadata"] |= {"receipts": "none of these", "prev_flashblock_id": "7-0"}
    read = ExternalStreamDecoder().read(orjson.dumps(message))
    assert (read.number, read.index, read.block_hash, read.previous) == (7, 1, root, (7, 0))
    assert (read.gas_used, read.transactions) == (21_000, transactions)
    with pytest.raises(WireError, match="receipts"):
        read.flashblock  # noqa: B018


def test_digest_is_equal_across_dialects_and_omitted_hash_is_empty():
    text = encode_json(flashblock(0))
    slim = orjson.loads(as_subblock(text))
    slim["metadata"] = {"block_number": 7, "access_list": None}
    full, subblock, base = [
        ExternalStreamDecoder().read(each) for each in (text, as_subblock(text), orjson.dumps(slim))
    ]
    assert (
        full.digest == subblock.digest == base.digest != ExternalStreamDecoder().read(encode_json(flashblock(1))).digest
    )
    assert (full.block_hash, subblock.block_hash, base.block_hash) == (root, b"", b"")
    assert subblock.flashblock.metadata == full.flashblock.metadata
