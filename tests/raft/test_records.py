"""Tests of the journal's binary format: golden bytes, round trips, torn records and bit flips."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flashblocks.raft.records import (
    RECORD_OVERHEAD_BYTES,
    SECTOR_BYTES,
    SEGMENT_HEADER_BYTES,
    CorruptSegment,
    RecordKind,
    encode_record,
    read_segment,
    segment_header,
)

ENTRIES = [(2, 1, b"first"), (3, 1, b""), (4, 2, b"third entry")]


def segment(entries=ENTRIES, sequence=5, size=400) -> bytes:
    written = segment_header(sequence, size) + b"".join(
        b"".join(encode_record(RecordKind.ENTRY, index, term, payload)) for index, term, payload in entries
    )
    return written + bytes(size - len(written))


def read(data: bytes, sequence=5, last=True) -> list[tuple[int, int, bytes]]:
    return [(record.index, record.term, record.payload) for record in read_segment(data, sequence, last)]


def test_segment_encoding_matches_golden_bytes():
    assert segment_header(1, 400).hex() == "4642524c4f4700010000000000000001" + "0000000000000190" + "64e78277"
    record = b"".join(encode_record(RecordKind.ENTRY, 2, 1, b"x"))
    assert record.hex() == "010000000100000000000000020000000000000001" + "00899546" + "78" + "13637bb3" + "e71ec0de"
    assert len(record) == RECORD_OVERHEAD_BYTES + 1


def test_records_are_read_back_in_order():
    assert read(segment()) == ENTRIES
    assert read(segment([])) == []


@given(st.lists(st.tuples(st.integers(0, 2**64 - 1), st.integers(0, 2**64 - 1), st.binary(max_size=50)), max_size=5))
def test_arbitrary_records_round_trip(entries):
    assert read(segment(entries, size=1000)) == entries


def test_every_flipped_bit_is_detected_or_harmless():
    data = segment()
    noticed = 0
    for bit in range(len(data) * 8):
        altered = bytearray(data)
        altered[bit // 8] ^= 1 << bit % 8
        try:
            entries = read(bytes(altered))
        except CorruptSegment:
            noticed += 1
        else:
            assert entries == ENTRIES, f"bit {bit} altered what is read"
    used_bits = 8 * (SEGMENT_HEADER_BYTES + sum(RECORD_OVERHEAD_BYTES + len(entry[2]) for entry in ENTRIES))
    assert noticed >= used_bits


def test_partially_written_record_is_dropped_as_torn():
    data = segment()
    start = len(segment(ENTRIES[:2]).rstrip(b"\x00"))
    end = len(data.rstrip(b"\x00"))
    for cut in range(start, end):
        torn = data[:cut] + bytes(len(data) - cut)
        assert read(torn) == ENTRIES[:2], f"cut at {cut}"


def test_torn_record_is_corruption_unless_in_last_segment():
    data = segment()
    torn = data[: len(data.rstrip(b"\x00")) - 6]
    torn += bytes(len(data) - len(torn))
    assert read(torn, last=True) == ENTRIES[:2]
    with pytest.raises(CorruptSegment):
        read(torn, last=False)


def test_zeroed_record_in_the_middle_is_corruption():
    data = bytearray(segment())
    start = SEGMENT_HEADER_BYTES
    data[start : start + RECORD_OVERHEAD_BYTES + 5] = bytes(RECORD_OVERHEAD_BYTES + 5)
    with pytest.raises(CorruptSegment):
        read(bytes(data))


def test_changed_file_size_is_corruption():
    data = segment()
    for length in range(len(data)):
        with pytest.raises(CorruptSegment):
            read(data[:length])
    with pytest.raises(CorruptSegment):
        read(data + bytes(1))


def test_wrong_sequence_number_is_corruption():
    with pytest.raises(CorruptSegment):
        read(segment(sequence=6), sequence=5)


def test_unknown_record_kind_is_corruption():
    record = b"".join(encode_record(9, 1, 1))
    with pytest.raises(CorruptSegment, match="unknown kind"):
        read(segment([], size=SEGMENT_HEADER_BYTES + RECORD_OVERHEAD_BYTES)[:SEGMENT_HEADER_BYTES] + record)


def record_at(offset: int, payload: bytes = b"x" * 1_500) -> tuple[list, bytearray]:
    """Return the entries before a record that begins at `offset`, and the segment."""
    before = [(2, 1, b"y" * (offset - SEGMENT_HEADER_BYTES - RECORD_OVERHEAD_BYTES))]
    return before, bytearray(segment([*before, (3, 1, payload)], size=4_096))


@pytest.mark.parametrize("offset", [400, 500, 511, 512])
@pytest.mark.parametrize("sector", [1, 2, 3])
def test_record_with_an_unwritten_sector_is_dropped_as_torn(offset, sector):
    before, data = record_at(offset)
    data[sector * SECTOR_BYTES : (sector + 1) * SECTOR_BYTES] = bytes(SECTOR_BYTES)
    assert read(bytes(data)) == before


def test_record_whose_first_sector_is_unwritten_is_dropped_as_torn():
    before, data = record_at(500)
    data[500:SECTOR_BYTES] = bytes(12)
    assert read(bytes(data)) == before


@pytest.mark.parametrize("offset", [400, 511])
def test_zeroed_kind_is_corruption_also_at_the_end_of_a_sector(offset):
    _, data = record_at(offset)
    data[offset] = 0
    with pytest.raises(CorruptSegment):
        read(bytes(data))


@pytest.mark.parametrize("damaged", [401, 403, 900, 1_500])
def test_flipped_bit_is_corruption_although_unwritten_sectors_follow_the_record(damaged):
    _, data = record_at(400)
    data[damaged] ^= 0x40
    with pytest.raises(CorruptSegment):
        read(bytes(data))


def test_bytes_in_the_space_that_no_record_fits_are_corruption():
    with pytest.raises(CorruptSegment):
        read(segment([(2, 1, b"x" * 330)])[:-1] + b"\x01")


def test_record_that_ends_with_the_segment_is_read():
    entries = [(2, 1, b"x" * (400 - SEGMENT_HEADER_BYTES - RECORD_OVERHEAD_BYTES))]
    assert read(segment(entries)) == entries
