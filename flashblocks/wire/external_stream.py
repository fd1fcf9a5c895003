"""Decoder for third-party flashblock streams: JSON in text or binary messages, optionally brotli-compressed.

These streams have no leader epoch. Messages are decoded lazily: forwarding needs only the position, the hashes and a
digest of the transactions. The rest, mostly receipts, which make up most of the bytes, is decoded on first access.
"""

from functools import cached_property
from hashlib import sha256

import brotli
import msgspec
import orjson

from flashblocks.wire.bounded_dict import BoundedDict
from flashblocks.wire.dialects import FlashblockPosition, has_hashes, parse_position
from flashblocks.wire.flashblock import Flashblock, encode_body
from flashblocks.wire.flashblock_json import decode_json
from flashblocks.wire.frames import FlashblockFrame, build_frame
from flashblocks.wire.hexadecimal import DECODE_ERRORS, WireError, to_bytes, to_int
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.sizes import JSON_BYTES_MAX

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
    """A flashblock from a third-party stream: its routing fields and original JSON, with the rest decoded lazily.

    Attributes:
        parent_hash: `UNKNOWN_HASH` if index 0 of the payload was not received.
        block_hash: Empty if the stream carries no real block hash.
        digest: Identifies payload id, index and transactions, independently of the stream dialect.
        gas_used: Cumulative gas of the block so far.
    """

    def __init__(self, text: bytes, partial: _PartialFlashblock, parent_hash: bytes) -> None:
        self.text = text
        self.number = partial.metadata.block_number
        self.index = partial.index
        self.payload_id = to_bytes(partial.payload_id, 8, "payload_id")
        self.parent_hash = parent_hash
        state_root = to_bytes(partial.diff.state_root, 32)
        block_hash = to_bytes(partial.diff.block_hash, 32)
        self.block_hash = block_hash if has_hashes(state_root) else b""
        self.gas_used = to_int(partial.diff.gas_used, "gas_used")
        post_exec_tx = partial.diff.post_exec_tx
        self.post_exec_tx = None if post_exec_tx is None else to_bytes(post_exec_tx, None, "post_exec_tx")
        self._transactions = memoryview(partial.diff.transactions)  # a view into the JSON text
        if self._transactions[0] != ord("["):
            raise WireError("diff transactions: expected an array")
        self.digest = sha256(b"%b%d:" % (self.payload_id, self.index) + self._transactions).digest()
        self.previous: FlashblockPosition | None = parse_position(partial.metadata.prev_flashblock_id)

    @cached_property
    def transactions(self) -> tuple[bytes, ...]:
        """The raw transactions of this flashblock. Raises WireError if they are malformed."""
        return tuple(to_bytes(text, None, "transactions") for text in orjson.loads(self._transactions))

    @cached_property
    def flashblock(self) -> Flashblock:
        """The fully decoded flashblock. Raises WireError if a lazily decoded field is malformed."""
        return sort_receipts(decode_json(self.text))

    @cached_property
    def frame(self) -> FlashblockFrame:
        """The flashblock as an internal frame with epoch 0. Raises WireError if it is malformed."""
        return build_frame(self.flashblock, encode_body(self.flashblock), self.parent_hash)


def decompress_message(message: str | bytes) -> bytes:
    """Return the JSON text of a message. A binary message that does not start with a brace is treated as brotli.

    Raises:
        WireError: If the message is neither JSON nor brotli, or expands beyond `JSON_BYTES_MAX`.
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
        raise WireError(f"brotli: truncated, or expands to more than {JSON_BYTES_MAX} bytes")
    return text


class ExternalStreamDecoder:
    """Decodes the messages of one stream. Tracks the parent hash of recent payloads, which only index 0 carries."""

    def __init__(self) -> None:
        self._parents = BoundedDict[bytes, bytes](PAYLOADS_TRACKED_MAX)

    def read(self, message: str | bytes) -> ExternalFlashblock:
        """Decode the routing fields of a message. Raises WireError if it is not a flashblock."""
        text = decompress_message(message)
        try:
            partial = _partial_decoder.decode(text)
        except DECODE_ERRORS as error:
            raise WireError(f"flashblock: {error}") from None
        if partial.index < 0 or partial.metadata.block_number < 0:
            raise WireError("flashblock: negative index or block number")
        if (partial.index == 0) != (partial.base is not None):
            raise WireError("flashblock base: must be present exactly at index 0")
        payload_id = to_bytes(partial.payload_id, 8, "payload_id")
        if partial.base is not None:
            self._parents[payload_id] = to_bytes(partial.base.parent_hash, 32, "parent_hash")
        return ExternalFlashblock(text, partial, self._parents.get(payload_id, UNKNOWN_HASH))


def sort_receipts(flashblock: Flashblock) -> Flashblock:
    """Sort a flashblock's receipts into transaction order.

    JSON maps are unordered but encoded bodies are not. Without sorting, a flashblock would have one digest when
    received from our stream and another when received from a third-party stream.
    """
    receipts = flashblock.metadata.receipts
    hashes = map(keccak256, flashblock.diff.transactions if receipts else ())
    ordered = {tx_hash: receipts[tx_hash] for tx_hash in hashes if tx_hash in receipts}
    metadata = msgspec.structs.replace(flashblock.metadata, receipts=ordered | receipts)
    return msgspec.structs.replace(flashblock, metadata=metadata)
