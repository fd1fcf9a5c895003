"""The FastLZ-compressed size of a transaction, from which Fjord estimates its size on L1.

The match search loops over every byte, so its inputs are precomputed for all positions at once: the three bytes at each
position, and their hashes as a single big-integer multiplication.
"""

from collections.abc import Callable

HASH_MULTIPLIER = 2654435769
HASH_SHIFT = 19
HASH_MASK = 0x1FFF
WINDOW_BYTES = 0x1FFF
INPUT_MARGIN_BYTES = 13
MAX_MATCH_BYTES = 262
LITERAL_RUN_BYTES = 32
LANE_BYTES = 8  # a hash has 56 bits before it is truncated
COMPARE_CHUNK_BYTES = 64


native_fastlz_size: Callable[[bytes], int] | None = None
"""The WebAssembly implementation of `fastlz_size`, set when revm is loaded."""


def fastlz_size(data: bytes) -> int:
    """Return FlzCompressLen(data) in bytes (op-geth core/types/rollup_cost.go; LZ77 with an 8192-entry table)."""
    return python_fastlz_size(data) if native_fastlz_size is None else native_fastlz_size(data)


def python_fastlz_size(data: bytes) -> int:
    """Compute `fastlz_size` in pure Python."""
    limit = len(data) - INPUT_MARGIN_BYTES
    size = anchor = 0
    at = 2
    if at >= limit - 1:
        return _literals_size(len(data))
    triples, buckets = _triples_and_buckets(data)
    table = [0] * (HASH_MASK + 1)
    while True:
        # Look for an earlier occurrence of the next three bytes. A match at the very end does not count.
        for at in range(at, limit - 1):  # noqa: B020 – resumes at the current position
            bucket = buckets[at]
            earlier = table[bucket]
            table[bucket] = at
            if triples[earlier] == triples[at] and at - earlier <= WINDOW_BYTES:
                break
        else:
            return size + _literals_size(len(data) - anchor)
        if at > anchor:
            size += _literals_size(at - anchor)
        length = _match_length(data, earlier + 3, at + 3, limit + 9)
        size += _match_size(length)
        at += length
        table[buckets[at]] = at
        table[buckets[at + 1]] = at + 1
        at += 2
        anchor = at


def _triples_and_buckets(data: bytes) -> tuple[list[int], list[int]]:
    """Return, for each position, the next three bytes as an integer and that integer's hash table index."""
    count = len(data) - 2
    lanes = bytearray(count * LANE_BYTES)
    for offset in range(3):
        lanes[offset::LANE_BYTES] = data[offset : offset + count]
    mask = int.from_bytes(HASH_MASK.to_bytes(LANE_BYTES, "little") * count, "little")
    hashes = (int.from_bytes(lanes, "little") * HASH_MULTIPLIER >> HASH_SHIFT) & mask
    buckets = memoryview(hashes.to_bytes(len(lanes), "little")).cast("Q").tolist()
    return memoryview(lanes).cast("Q").tolist(), buckets


def _match_length(data: bytes, earlier: int, at: int, end: int) -> int:
    """Count equal bytes from both positions on, including the first mismatching byte."""
    length = 0
    longest = end - at
    while (
        length + COMPARE_CHUNK_BYTES <= longest
        and data[earlier + length : earlier + length + COMPARE_CHUNK_BYTES]
        == data[at + length : at + length + COMPARE_CHUNK_BYTES]
    ):
        length += COMPARE_CHUNK_BYTES
    while length < longest:
        length += 1
        if data[earlier + length - 1] != data[at + length - 1]:
            break
    return length


def _literals_size(count: int) -> int:
    runs, rest = divmod(count, LITERAL_RUN_BYTES)
    return runs * (LITERAL_RUN_BYTES + 1) + (rest + 1 if rest else 0)


def _match_size(length: int) -> int:
    runs, rest = divmod(length - 1, MAX_MATCH_BYTES)
    return runs * 3 + (3 if rest >= 6 else 2)
