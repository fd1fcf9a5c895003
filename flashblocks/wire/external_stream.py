"""Streams that are not ours: plain flashblock JSON, as text or binary, brotli-compressed or not, without an epoch.

A message is read only as far as somebody needs it. To pass it on, its place, its hashes and the name of its
transactions do; the rest – receipts above all, most of its bytes – is opened when it is asked for.
"""

from __future__ import annotations

from collections import OrderedDict
from functools import cached_property
from hashlib import sha256

import brotli
import msgspec
import orjson

from flashblocks.wire.dialects import FlashblockPosition, has_hashes, parse_position
from flashblocks.wire.flashblock import Flashblock, encode_body
from flashblocks.wire.flashblock_json import decode_json
from flashblocks.wire.frames import FRAME_SIZE_BYTES_MAX, FlashblockFrame, build_frame
from flashblocks.wire.hexadecimal import DECODE_ERRORS, WireError, to_bytes, to_int
from flashblocks.wire.keccak import keccak256

JSON_BYTES_MAX = 2 * FRAME_SIZE_BYTES_MAX + 1024 * 1024
PAYLOADS_TRACKED_MAX = 64
UNKNOWN_HASH = bytes(32)


class _Base(msgspec.Struct):
    parent_hash: str


class _Diff(msgspec.Struct):
    state_root: str
    gas_used: str
    block_hash: str
    transactions: msgspec.Raw
    post_exec_tx: str | None = None


class _Metadata(msgspec.Struct):
    block_number: int
    prev_flashblock_id: object = None


class _PartialFlashblock(msgspec.Struct):
    payload_id: str
    index: int
    diff: _Diff
    metadata: _Metadata
    base: _Base | None = None


_partial_decoder = msgspec.json.Decoder(_PartialFlashblock)


class ExternalFlashblock:
    """A foreign flashblock: what a hop must know, the JSON text exactly as it came, and the rest on demand.

    `parent_hash` is `UNKNOWN_HASH` if index 0 was not seen, `block_hash` empty where the stream tells none that is a
    block's. `digest` names the payload, the index and the transactions, whatever else the dialect tells. `gas_used` is
    that of the block so far.
    """

    def __init__(self, text: bytes, partial: _PartialFlashblock, parent_hash: bytes) -> None:
        self.text = text
        self.number, self.index = partial.metadata.block_number, partial.index
        self.payload_id = to_bytes(partial.payload_id, 8, "payload_id")
        self.parent_hash = parent_hash
        state_root, block_hash = to_bytes(partial.diff.state_root, 32), to_bytes(partial.diff.block_hash, 32)
        self.block_hash = block_hash if has_hashes(state_root) else b""
        self.gas_used = to_int(partial.diff.gas_used, "gas_used")
        post_exec_tx = partial.diff.post_exec_tx
        self.post_exec_tx = None if post_exec_tx is None else to_bytes(post_exec_tx, None, "post_exec_tx")
        self._transactions = memoryview(partial.diff.transactions)  # of the text
        if self._transactions[0] != ord("["):
            raise WireError("diff transactions: expected an array")
        self.digest = sha256(b"%b%d:" % (self.payload_id, self.index) + self._transactions).digest()
        self.previous: FlashblockPosition | None = parse_position(partial.metadata.prev_flashblock_id)

    @cached_property
    def transactions(self) -> tuple[bytes, ...]:
        """This flashblock's own, raw; raises WireError as `flashblock` does."""
        return tuple(to_bytes(text, None, "transactions") for text in orjson.loads(self._transactions))

    @cached_property
    def flashblock(self) -> Flashblock:
        """All of it; raises WireError where what was not looked at before is no part of a flashblock."""
        return _sort_receipts(decode_json(self.text))

    @cached_property
    def frame(self) -> FlashblockFrame:
        """Our frame of it, of epoch 0; raises WireError as `flashblock` does."""
        return build_frame(self.flashblock, encode_body(self.flashblock), self.parent_hash)


def decompress_message(message: str | bytes) -> bytes:
    """Return the JSON text of a message; what does not begin with a brace is taken for brotli.

    Raises WireError for what is neither, and for a text that would grow beyond `JSON_BYTES_MAX`.
    """
    if isinstance(message, str):
        return message.encode()
    if message.lstrip()[:1] == b"{":
        return message
    decompressor = brotli.Decompressor()
    try:
        text: bytes = decompressor.process(message, output_buffer_limit=JSON_BYTES_MAX)
        finished = decompressor.is_finished()
    except brotli.error as error:
        raise WireError(f"neither JSON nor brotli: {error}") from None
    if not finished:
        raise WireError(f"brotli: cut short, or more than {JSON_BYTES_MAX} bytes")
    return text


class ExternalStreamDecoder:
    """Reads a stream's messages. It remembers the parents of the last payloads, because only index 0 names them."""

    def __init__(self) -> None:
        self._parents: OrderedDict[bytes, bytes] = OrderedDict()

    def read(self, message: str | bytes) -> ExternalFlashblock:
        """Read what a hop must know; raises WireError for what is no flashblock."""
        text = decompress_message(message)
        try:
            partial = _partial_decoder.decode(text)
        except DECODE_ERRORS as error:
            raise WireError(f"flashblock: {error}") from None
        if partial.index < 0 or partial.metadata.block_number < 0:
            raise WireError("flashblock: a negative index or number")
        if (partial.index == 0) != (partial.base is not None):
            raise WireError("flashblock base: must be present exactly at index 0")
        payload_id = to_bytes(partial.payload_id, 8, "payload_id")
        if partial.base is not None:
            self._parents[payload_id] = to_bytes(partial.base.parent_hash, 32, "parent_hash")
            if len(self._parents) > PAYLOADS_TRACKED_MAX:
                self._parents.popitem(last=False)
        return ExternalFlashblock(text, partial, self._parents.get(payload_id, UNKNOWN_HASH))


def _sort_receipts(flashblock: Flashblock) -> Flashblock:
    """Put the receipts in the order of the transactions.

    JSON maps have no order of their own, bodies do: without this the same flashblock from a stream of ours and from a
    foreign one would have two digests.
    """
    receipts = flashblock.metadata.receipts
    hashes = [keccak256(transaction) for transaction in flashblock.diff.transactions]
    ordered = {tx_hash: receipts[tx_hash] for tx_hash in hashes if tx_hash in receipts}
    metadata = msgspec.structs.replace(flashblock.metadata, receipts=ordered | receipts)
    return msgspec.structs.replace(flashblock, metadata=metadata)
