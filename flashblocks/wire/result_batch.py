"""The JSON results of one chain update, as they wait for the subscribers and filters that share them.

Every log repeats the hashes of its block and its transaction, so the logs of one block can be a hundred times as large
as their information. Such results are kept compressed, and are read a chunk at a time.
"""

import zlib
from collections.abc import Iterable, Iterator

CHUNK_BYTES = 64 * 1024
UNCOMPRESSED_BYTES_MAX = 2 * 1024 * 1024  # the start of a batch; an ordinary one is never compressed
SAMPLE_BYTES = 4 * 1024
COMPRESSION_RATIO_MIN = 6  # of a chunk's sample; less repetitive data is also slow to compress
OVERHEAD_BYTES = 256  # of the objects
TERMINATOR = b"\n"  # compact JSON has none


class ResultBatch:
    """An immutable sequence of results in compact JSON.

    Attributes:
        count: The number of results.
        json_bytes: Their total size.
        stored_bytes: The memory that they take.
    """

    __slots__ = ("_chunks", "count", "json_bytes", "stored_bytes")

    def __init__(self, results: Iterable[bytes]) -> None:
        self.count = self.json_bytes = 0
        self.stored_bytes = OVERHEAD_BYTES
        self._chunks: list[tuple[bytes, bool]] = []  # each with whether it is compressed
        chunk = bytearray()
        for result in results:
            self.count += 1
            self.json_bytes += len(result)
            if chunk and len(chunk) + len(result) > CHUNK_BYTES:
                self._store(chunk)
            for start in range(0, len(result), CHUNK_BYTES):
                if start:
                    self._store(chunk)
                chunk += result[start : start + CHUNK_BYTES]
            chunk += TERMINATOR
        if chunk:
            self._store(chunk)

    def chunks(self) -> Iterator[bytes]:
        """Yield the results, each followed by `TERMINATOR`. Only one that is larger than a chunk is divided."""
        for chunk, is_compressed in self._chunks:
            yield zlib.decompress(chunk) if is_compressed else chunk

    def results(self) -> list[bytes]:
        """Return the results."""
        return b"".join(self.chunks()).split(TERMINATOR)[:-1]

    def _store(self, chunk: bytearray) -> None:
        """Move the content of `chunk` to the end of the batch."""
        is_compressed = self.json_bytes > UNCOMPRESSED_BYTES_MAX and _is_repetitive(chunk[:SAMPLE_BYTES])
        stored = zlib.compress(chunk, 1) if is_compressed else bytes(chunk)
        self._chunks.append((stored, is_compressed))
        self.stored_bytes += len(stored)
        chunk.clear()


def _is_repetitive(sample: bytearray) -> bool:
    return COMPRESSION_RATIO_MIN * len(zlib.compress(sample, 1)) < len(sample)
