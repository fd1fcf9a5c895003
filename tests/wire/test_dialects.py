"""Tests for stream dialects: omitted hashes are filled in, and values that a stream does carry are preserved."""

import msgspec
import orjson
import pytest

from flashblocks.wire.dialects import (
    OMITTED_HASH,
    PredecessorTracker,
    as_subblock,
    fill_omitted_hashes,
    format_position,
    parse_position,
)
from flashblocks.wire.flashblock import FlashblockDiff

COMPUTED = FlashblockDiff(b"\x01" * 32, b"\x02" * 32, bytes(256), 21_000, b"\x03" * 32, (b"\x02",), b"\x04" * 32)


def diff_with(**hashes: bytes) -> FlashblockDiff:
    return msgspec.structs.replace(COMPUTED, **hashes)


@pytest.mark.parametrize(
    "claimed",
    [
        diff_with(state_root=OMITTED_HASH, block_hash=OMITTED_HASH, withdrawals_root=OMITTED_HASH),  # Subblocks
        diff_with(
            state_root=OMITTED_HASH, block_hash=b"\x99" * 32
        ),  # Base, or op-rbuilder without state roots: a header hash that belongs to no real block
        COMPUTED,
    ],
    ids=["subblocks", "no state root", "all hashes present"],
)
def test_omitted_hashes_are_filled_from_local_execution(claimed: FlashblockDiff) -> None:
    assert fill_omitted_hashes(claimed, COMPUTED) == COMPUTED


@pytest.mark.parametrize(
    "claimed",
    [
        diff_with(withdrawals_root=OMITTED_HASH),  # a stream with a state root must carry this root too
        diff_with(block_hash=OMITTED_HASH),
        diff_with(state_root=OMITTED_HASH, withdrawals_root=b"\x99" * 32),
        diff_with(state_root=OMITTED_HASH, receipts_root=b"\x99" * 32),
        diff_with(state_root=OMITTED_HASH, gas_used=1),
    ],
)
def test_wrong_claimed_values_are_not_corrected(claimed: FlashblockDiff) -> None:
    assert fill_omitted_hashes(claimed, COMPUTED) != COMPUTED


def test_subblock_omits_only_the_hashes() -> None:
    diff = {
        "state_root": "0x01",
        "block_hash": "0x02",
        "withdrawals": [{}],
        "withdrawals_root": "0x03",
        "gas_used": "0x5",
    }
    subblock = orjson.loads(as_subblock(orjson.dumps({"index": 1, "diff": diff, "metadata": {"new": None}})))
    zero = "0x" + 64 * "0"
    zeroed = {"state_root": zero, "block_hash": zero, "withdrawals": [], "withdrawals_root": zero, "gas_used": "0x5"}
    assert subblock == {"index": 1, "diff": zeroed, "metadata": {"new": None}}


@pytest.mark.parametrize(
    ("text", "place"),
    [("123-9", (123, 9)), ("0-0", None), (None, None), ("", None), ("-1", None), ("1-²", None), (["1-2"], None)],
)
def test_prev_flashblock_id_parses_to_block_and_index(text: object, place: tuple[int, int] | None) -> None:
    assert parse_position(text) == place
    assert place is None or format_position(place) == text


def test_predecessor_crosses_block_boundary_for_tracked_blocks() -> None:
    known = PredecessorTracker()
    assert (known.predecessor(7, 0), known.predecessor(7, 3)) == (None, (7, 2))
    for index in (0, 1, 0):  # a new leader republishes earlier flashblocks
        known.record(7, index)
    assert known.predecessor(8, 0) == (7, 1)
    known.rewind_to(6)
    known.record(7, 0)
    assert known.predecessor(8, 0) == (7, 0)
    for number in range(8, 1000):
        known.record(number, 0)
    assert known.predecessor(8, 0) is None
