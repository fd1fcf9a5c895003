"""RLP (yellow paper, appendix B): encoders that compose encoded items, and a strict decoder for untrusted input."""

import re

from flashblocks.execution.errors import InvalidEncoding

RlpItem = bytes | list["RlpItem"]

NESTING_LIMIT_LEVELS = 8  # the deepest structure is a block: block > transactions > access list > entry > keys
PREFIX_TABLE_SIZE = 600  # covers a full trie branch node, which has 529 bytes


def encode_bytes(value: bytes) -> bytes:
    """Encode a byte string."""
    size = len(value)
    if size >= PREFIX_TABLE_SIZE:
        return _length_prefix(128, size) + value
    return value if size == 1 and value[0] < 128 else _STRING_PREFIXES[size] + value


def encode_uint(value: int) -> bytes:
    """Encode a non-negative integer: big-endian, without leading zeros."""
    if value < 128:
        return value.to_bytes() if value else b"\x80"
    return encode_bytes(value.to_bytes((value.bit_length() + 7) >> 3))


def wrap_list(payload: bytes) -> bytes:
    """Encode a list whose items are already encoded and concatenated in `payload`."""
    size = len(payload)
    return (_LIST_PREFIXES[size] if size < PREFIX_TABLE_SIZE else _length_prefix(192, size)) + payload


def encode(item: RlpItem) -> bytes:
    """Encode nested lists of byte strings."""
    if isinstance(item, list):
        return wrap_list(b"".join([encode(child) for child in item]))
    return encode_bytes(item)


def minimal_bytes(value: int) -> bytes:
    """Return a non-negative integer as big-endian bytes without leading zeros; zero is the empty string."""
    return value.to_bytes((value.bit_length() + 7) >> 3, "big")


def _length_prefix(kind: int, size: int) -> bytes:
    """Return the RLP prefix for `size` bytes of a string (`kind` 128) or a list (`kind` 192)."""
    length = minimal_bytes(size)
    return bytes((kind + size,)) if size < 56 else bytes((kind + 55 + len(length),)) + length


_STRING_PREFIXES = tuple(_length_prefix(128, size) for size in range(PREFIX_TABLE_SIZE))
_LIST_PREFIXES = tuple(_length_prefix(192, size) for size in range(PREFIX_TABLE_SIZE))


def decode(encoded: bytes) -> RlpItem:
    """Decode exactly one item. Raises InvalidEncoding for non-canonical input or trailing bytes."""
    item, end = _decode_item_at(encoded, 0, len(encoded), 0)
    if end != len(encoded):
        raise InvalidEncoding("rlp: trailing bytes")
    return item


def decode_list(encoded: bytes) -> list[RlpItem]:
    """Decode exactly one item, which must be a list. Raises InvalidEncoding."""
    item = decode(encoded)
    if not isinstance(item, list):
        raise InvalidEncoding("rlp: expected a list")
    return item


def _decode_item_at(data: bytes, at: int, limit: int, depth: int) -> tuple[RlpItem, int]:
    if at >= limit:
        raise InvalidEncoding("rlp: input too short")
    head = data[at]
    if head < 128:
        return data[at : at + 1], at + 1
    if head < 192:
        start, end = _payload_range(data, at, limit, head - 128)
        if head == 129 and data[start] < 128:
            raise InvalidEncoding("rlp: non-canonical single byte")
        return data[start:end], end
    if depth >= NESTING_LIMIT_LEVELS:
        raise InvalidEncoding("rlp: nested too deeply")
    start, end = _payload_range(data, at, limit, head - 192)
    items: list[RlpItem] = []
    while start < end:
        head = data[start]
        if head < 128:
            items.append(data[start : start + 1])
            start += 1
        elif head < 184 and head != 129 and start + head - 127 <= end:  # fast path: most items are short strings
            items.append(data[start + 1 : start + head - 127])
            start += head - 127
        elif head == 192:  # an empty list, usually an access list
            items.append([])
            start += 1
        else:
            item, start = _decode_item_at(data, start, end, depth + 1)
            items.append(item)
    return items, end


def _payload_range(data: bytes, at: int, limit: int, size: int) -> tuple[int, int]:
    """Return the payload's start and end for the item at `at`; `size` is its prefix byte minus the type offset."""
    start = at + 1
    if size > 55:
        width = size - 55
        start += width
        size = int.from_bytes(data[at + 1 : start], "big")
        if start > limit or size < 56 or data[at + 1] == 0:
            raise InvalidEncoding("rlp: non-canonical size")
    if start + size > limit:
        raise InvalidEncoding("rlp: value size exceeds available input length")
    return start, start + size


_HASH_OR_EMPTY = re.compile(rb"\x80|\xa0.{32}", re.DOTALL)


def split_list(encoded: bytes) -> list[bytes]:
    """Split a trusted RLP list (a trie node) into its items, which stay encoded."""
    head = encoded[0]
    at = 1 if head < 248 else 1 + head - 247
    size = len(encoded)
    if encoded[-1] == 128:  # fast path: a branch has no value, and nearly always only hashes as children
        items: list[bytes] = _HASH_OR_EMPTY.findall(encoded, at)
        if len(b"".join(items)) == size - at:
            return items
    items = []
    while at < size:
        head = encoded[at]
        if head <= 128:
            end = at + 1
        elif head < 184:
            end = at + head - 127
        elif head < 192:
            width = head - 183
            end = at + 1 + width + int.from_bytes(encoded[at + 1 : at + 1 + width], "big")
        elif head < 248:
            end = at + 1 + head - 192
        else:
            width = head - 247
            end = at + 1 + width + int.from_bytes(encoded[at + 1 : at + 1 + width], "big")
        items.append(encoded[at:end])
        at = end
    return items


def string_payload(encoded: bytes) -> bytes:
    """Return the payload of a trusted, RLP-encoded byte string."""
    head = encoded[0]
    if head < 128:
        return encoded
    return encoded[1:] if head < 184 else encoded[head - 182 :]
