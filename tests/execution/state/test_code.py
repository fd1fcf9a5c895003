"""Jump destination analysis: correctness and memory use."""

from hypothesis import given
from hypothesis import strategies as st

from flashblocks.execution.state.code import Code

INTERESTING = st.sampled_from([0x5B, 0x5B, 0x5F, 0x60, 0x61, 0x62, 0x7F, 0x00, 0x80, 0xFE])


def reference_jump_destinations(raw: bytes) -> set[int]:
    """Compute the jump destinations exactly as the yellow paper defines them (9.4.3)."""
    found = set()
    at = 0
    while at < len(raw):
        if raw[at] == 0x5B:
            found.add(at)
        at += raw[at] - 0x5F + 1 if 0x60 <= raw[at] <= 0x7F else 1
    return found


@given(st.lists(INTERESTING | st.integers(0, 255), min_size=1, max_size=120))
def test_jump_destinations(code: list[int]) -> None:
    raw = bytes(code)
    valid = Code.from_bytes(raw).jump_destinations
    assert len(valid) == len(raw)
    assert {at for at, is_one in enumerate(valid) if is_one} == reference_jump_destinations(raw)


def test_push_truncated_by_end_of_code() -> None:
    for size in range(1, 33):
        for given_bytes in range(size):
            raw = b"\x5b" + bytes((0x5F + size,)) + b"\x5b" * given_bytes
            assert Code.from_bytes(raw).jump_destinations == b"\1" + bytes(1 + given_bytes)


def test_jump_table_is_no_larger_than_code() -> None:
    raw = b"\x5b" * 24_576
    assert Code.from_bytes(raw).jump_destinations == b"\1" * 24_576
