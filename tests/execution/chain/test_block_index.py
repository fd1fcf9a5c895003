"""The compact block indexes behave like dicts and stay within their documented size."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flashblocks.execution.chain.block_index import BlockPositionIndex, CanonicalHashes


def test_finds_positions_of_many_hashes() -> None:
    rng = random.Random(1)
    hashes = [rng.randbytes(32) for _ in range(20_000)]
    index = BlockPositionIndex(hashes.__getitem__)
    for position, block_hash in enumerate(hashes):
        assert block_hash not in index
        index.add(block_hash, position)
    assert len(index) == 20_000
    assert all(index.get(block_hash) == position for position, block_hash in enumerate(hashes))
    assert all(index.get(rng.randbytes(32)) is None for _ in range(2_000))
    assert 24 <= index.size_bytes / 20_000 <= 48


@given(st.lists(st.binary(min_size=1, max_size=1), max_size=40), st.integers(0, 1))
def test_distinguishes_hashes_with_the_same_prefix(endings: list[bytes], same: int) -> None:
    hashes = list(dict.fromkeys((b"\0" * 31 if same else end * 31) + end for end in endings))
    index = BlockPositionIndex(hashes.__getitem__)
    for position, block_hash in enumerate(hashes):
        index.add(block_hash, position)
    assert [index.get(block_hash) for block_hash in hashes] == list(range(len(hashes)))
    assert index.get(b"\1" + b"\2" * 31) is None


def fake_hash(number: int, branch: int = 0) -> bytes:
    return number.to_bytes(31, "big") + bytes((branch,))


def test_canonical_hashes_append_truncate_and_prepend() -> None:
    chain = CanonicalHashes(5, fake_hash(5))
    for number in range(6, 10):
        chain.append(number, fake_hash(number))
    chain.truncate_to(6)
    chain.append(7, fake_hash(7, 1))
    chain.prepend([(number, fake_hash(number)) for number in (4, 3, 2)])
    assert chain.last == 7
    expected = [None, None, fake_hash(2), fake_hash(3), fake_hash(4), fake_hash(5), fake_hash(6), fake_hash(7, 1), None]
    assert [chain.get(number) for number in range(9)] == expected
    chain.append(8, fake_hash(8))
    assert chain.get(8) == fake_hash(8)
    with pytest.raises(AssertionError):
        chain.append(10, fake_hash(10))
    with pytest.raises(AssertionError):
        chain.prepend([(0, fake_hash(0))])
