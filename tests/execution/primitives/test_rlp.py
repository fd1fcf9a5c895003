"""RLP: every value has exactly one encoding, and all other byte strings are rejected."""

import pytest
import rlp as oracle
from hypothesis import given
from hypothesis import strategies as st

from flashblocks.execution.errors import InvalidEncoding
from flashblocks.execution.primitives import rlp

NESTED = st.recursive(st.binary(max_size=80), lambda inner: st.lists(inner, max_size=5), max_leaves=20)


@given(NESTED)
def test_encoding_agrees_with_pyrlp_and_decodes_back(item: object) -> None:
    encoded = rlp.encode(item)  # type: ignore[arg-type]
    assert encoded == oracle.encode(item)
    try:
        assert rlp.decode(encoded) == item
    except InvalidEncoding as error:
        assert "nested too deeply" in str(error)


@given(st.binary(max_size=60))
def test_a_decoded_string_is_canonical(data: bytes) -> None:
    try:
        item = rlp.decode(data)
    except InvalidEncoding:
        return
    assert rlp.encode(item) == data


@given(st.integers(min_value=0, max_value=2**256))
def test_integers(value: int) -> None:
    assert rlp.encode_uint(value) == oracle.encode(value)
    assert rlp.minimal_bytes(value).lstrip(b"\0") == rlp.minimal_bytes(value)


@pytest.mark.parametrize("size", [0, 1, 55, 56, 255, 256, 65_535, 65_536, 1 << 24])
def test_sizes(size: int) -> None:
    data = b"\xaa" * size
    assert rlp.encode_bytes(data) == oracle.encode(data)
    assert rlp.decode(rlp.encode_bytes(data)) == data
    assert rlp.string_payload(rlp.encode_bytes(data)) == data
    assert rlp.split_list(rlp.encode([data, b"x"])) == [rlp.encode_bytes(data), b"x"]


@pytest.mark.parametrize(
    "encoded",
    [
        "",
        "81",
        "8100",
        "b800",
        "b801aa",
        "b90001aa",
        "c1",
        "f800",
        "c28100",
        "0000",
        "b8",
        "bf",
        "ff" * 9,
        "b838" + "00" * 55,
    ],
)
def test_rejects_non_canonical_encodings(encoded: str) -> None:
    with pytest.raises(InvalidEncoding):
        rlp.decode(bytes.fromhex(encoded))


def test_rejects_deep_nesting_before_stack_overflow() -> None:
    with pytest.raises(InvalidEncoding, match="deeply"):
        rlp.decode(oracle.encode([[[[[[[[[[]]]]]]]]]]))
    with pytest.raises(InvalidEncoding):
        rlp.decode(b"\xc1" * 100_000)


def test_full_branch_fast_path_matches_general_split() -> None:
    hashes = [bytes((number,)) * 32 for number in range(16)]
    for last in (b"", b"x", b"value"):
        items = [*hashes, last]
        assert rlp.split_list(rlp.encode(items)) == [rlp.encode(item) for item in items]


PREFIX_LIKE_BYTES = st.lists(st.sampled_from(b"\x80\xa0\n"), min_size=30, max_size=34).map(bytes)


@given(st.lists(st.just(b"") | PREFIX_LIKE_BYTES | NESTED, max_size=16), st.sampled_from([b"", b"\x80", [b""]]))
def test_split_finds_the_items_of_a_node_that_ends_like_a_branch(children, last) -> None:
    items = [*children, last]
    assert rlp.split_list(rlp.encode(items)) == [rlp.encode(item) for item in items]
