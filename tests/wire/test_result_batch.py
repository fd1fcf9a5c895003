from random import Random

import pytest

from flashblocks.wire.result_batch import CHUNK_BYTES, UNCOMPRESSED_BYTES_MAX, ResultBatch


@pytest.mark.parametrize(
    "sizes",
    [(), (1,), (CHUNK_BYTES,), (CHUNK_BYTES - 1, 1), (5, CHUNK_BYTES + 1, 5), (3 * CHUNK_BYTES, 1), (900,) * 200],
)
def test_results_are_returned_as_given_in_bounded_chunks(sizes):
    results = [bytes([97 + position % 26]) * size for position, size in enumerate(sizes)]
    batch = ResultBatch(results)
    assert (batch.results(), batch.count) == (results, len(sizes))
    assert all(len(chunk) <= CHUNK_BYTES + 1 for chunk in batch.chunks())


@pytest.mark.parametrize("is_repetitive", [True, False])
def test_only_repetitive_results_are_compressed(is_repetitive):
    size_bytes = 2 * UNCOMPRESSED_BYTES_MAX
    result = b"0" * size_bytes if is_repetitive else Random(0).randbytes(size_bytes // 2).hex().encode()
    batch = ResultBatch([result])
    assert batch.results() == [result]
    assert batch.stored_bytes < size_bytes // 50 if is_repetitive else batch.stored_bytes > size_bytes
