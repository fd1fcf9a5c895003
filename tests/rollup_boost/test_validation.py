from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from flashblocks.rollup_boost.block_state import OUT_OF_ORDER_FRAMES_MAX, BlockState, FlashblockStage
from flashblocks.rollup_boost.validation import ValidationOutcome, base_mismatch, validate_flashblock


@pytest.fixture
def block(samples: SimpleNamespace) -> BlockState:
    opened = BlockState(samples.payload_id, samples.head, samples.attributes())
    for index in range(2):
        flashblock = samples.flashblock(index)
        opened.append_from_builder(samples.frame(flashblock), flashblock, 0.0)
    return opened


def validate(
    samples: SimpleNamespace, block: BlockState, flashblock: Any, **changes: Any
) -> tuple[ValidationOutcome, str]:
    frame = msgspec.structs.replace(samples.frame(flashblock), **changes)
    found = validate_flashblock(block, frame, flashblock)
    return found.outcome, found.reason


def test_the_next_index_is_accepted(samples: SimpleNamespace, block: BlockState) -> None:
    assert validate(samples, block, samples.flashblock(2)) == (ValidationOutcome.ACCEPT, "")


@pytest.mark.parametrize(
    ("index", "salt", "expected"),
    [
        (1, "", (ValidationOutcome.DUPLICATE, "duplicate")),
        (0, "", (ValidationOutcome.DUPLICATE, "duplicate")),
        (1, "other", (ValidationOutcome.REJECT, "equivocation")),
        (3, "", (ValidationOutcome.BUFFER, "missing_flashblock")),
        (1001, "", (ValidationOutcome.REJECT, "invalid_index")),
    ],
)
def test_outcome_for_duplicate_conflicting_and_skipped_indices(
    samples: SimpleNamespace, block: BlockState, index: int, salt: str, expected: tuple[ValidationOutcome, str]
) -> None:
    assert validate(samples, block, samples.flashblock(index, salt)) == expected


def test_the_same_id_with_a_changed_base_is_an_equivocation(samples: SimpleNamespace, block: BlockState) -> None:
    changed = samples.flashblock(0, base={"gas_limit": 30_000_000})
    assert validate(samples, block, changed) == (ValidationOutcome.REJECT, "equivocation")


def test_flashblock_superseded_by_remote_commit_is_late(samples: SimpleNamespace, block: BlockState) -> None:
    assert block.commit(samples.frame(samples.flashblock(0), epoch=3), 0.0)
    assert block.commit(samples.frame(samples.flashblock(1, "elsewhere"), epoch=3), 0.0)
    assert validate(samples, block, samples.flashblock(1)) == (ValidationOutcome.SUPERSEDED, "superseded")


def test_flashblock_after_get_payload_is_late(samples: SimpleNamespace, block: BlockState) -> None:
    block.payload_requested = True
    assert validate(samples, block, samples.flashblock(2)) == (ValidationOutcome.LATE, "tail")


def test_distrusted_builder_is_ignored_for_rest_of_block(samples: SimpleNamespace, block: BlockState) -> None:
    block.distrust_reason = "invalid"
    assert validate(samples, block, samples.flashblock(2)) == (ValidationOutcome.LATE, "distrusted")


def test_out_of_order_buffer_is_bounded(samples: SimpleNamespace, block: BlockState) -> None:
    for index in range(3, 3 + OUT_OF_ORDER_FRAMES_MAX):
        flashblock = samples.flashblock(index)
        block.out_of_order[index] = (samples.frame(flashblock), flashblock)
    assert validate(samples, block, samples.flashblock(900)) == (ValidationOutcome.REJECT, "invalid_index")


@pytest.mark.parametrize(
    "changes",
    [
        {"number": 101},
        {"index": 5},
        {"payload_id": b"\x09" * 8},
        {"parent_hash": b"\x09" * 32},
        {"block_hash": b"\x09" * 32},
    ],
)
def test_frame_fields_must_match_body(samples: SimpleNamespace, block: BlockState, changes: dict[str, Any]) -> None:
    assert validate(samples, block, samples.flashblock(2), **changes) == (ValidationOutcome.REJECT, "frame_mismatch")


def test_the_block_number_may_not_change(samples: SimpleNamespace, block: BlockState) -> None:
    assert validate(samples, block, samples.flashblock(2, number=101)) == (ValidationOutcome.REJECT, "frame_mismatch")


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("timestamp", 1),
        ("prev_randao", b"\1" * 32),
        ("fee_recipient", b"\1" * 20),
        ("gas_limit", 1),
        ("parent_beacon_block_root", b"\1" * 32),
        ("parent_hash", b"\1" * 32),
        ("extra_data", b""),
        ("extra_data", b"\1" + b"\0" * 8),
        ("extra_data", b"\0" + b"\1" * 8),
    ],
)
def test_base_must_match_payload_attributes(samples: SimpleNamespace, field: str, value: Any) -> None:
    flashblock = samples.flashblock(0, base={field: value})
    assert f"base.{field}" in base_mismatch(flashblock.base, samples.head, samples.attributes())
    if field != "parent_hash":
        fresh = BlockState(samples.payload_id, samples.head, samples.attributes())
        assert validate(samples, fresh, flashblock) == (ValidationOutcome.REJECT, "base_mismatch")


def test_zero_eip1559_params_accept_chain_defaults(samples: SimpleNamespace) -> None:
    flashblock = samples.flashblock(0)
    assert base_mismatch(flashblock.base, samples.head, samples.attributes(eip1559_params=b"\0" * 8)) == ""


@pytest.mark.parametrize(("extra", "good"), [(5, True), (6, False)])
def test_jovian_carries_the_minimum_base_fee(samples: SimpleNamespace, extra: int, good: bool) -> None:
    attributes = samples.attributes(min_base_fee=5)
    flashblock = samples.flashblock(
        0, base={"extra_data": b"\1" + attributes.eip1559_params + extra.to_bytes(8, "big")}
    )
    assert (base_mismatch(flashblock.base, samples.head, attributes) == "") is good


def test_the_forced_transactions_come_first(samples: SimpleNamespace) -> None:
    fresh = BlockState(samples.payload_id, samples.head, samples.attributes(transactions=(b"\x7e\x02",)))
    assert validate(samples, fresh, samples.flashblock(0)) == (ValidationOutcome.REJECT, "base_mismatch")


def test_resumed_block_keeps_committed_stages(samples: SimpleNamespace) -> None:
    block = BlockState(samples.payload_id, samples.head)
    for index in range(3):
        assert block.commit(samples.frame(samples.flashblock(index), epoch=2), 0.0)
    block.attributes = samples.attributes()
    assert validate(samples, block, samples.flashblock(3)) == (ValidationOutcome.ACCEPT, "")
    assert [entry.stage for entry in block.entries] == [FlashblockStage.COMMITTED] * 3


@pytest.mark.parametrize(
    ("included", "is_valid"),
    [("abc", True), ("abcx", True), *((order, False) for order in ("", "a", "ab", "ac", "acb", "axc", "abxc", "xabc"))],
)
def test_builder_may_neither_omit_nor_reorder_a_deposit(
    samples: SimpleNamespace, included: str, is_valid: bool
) -> None:
    raw = {"a": b"\x7e\x01", "b": b"\x7e\x02", "c": b"\x7e\x03", "x": b"\x02\x01"}
    fresh = BlockState(samples.payload_id, samples.head, samples.attributes(transactions=tuple(map(raw.get, "abc"))))
    first = samples.flashblock(0)
    diff = msgspec.structs.replace(first.diff, transactions=tuple(map(raw.get, included)))
    expected = (ValidationOutcome.ACCEPT, "") if is_valid else (ValidationOutcome.REJECT, "base_mismatch")
    assert validate(samples, fresh, msgspec.structs.replace(first, diff=diff)) == expected


@pytest.mark.parametrize("min_base_fee", [None, 5])
def test_every_byte_and_the_length_of_the_extra_data_count(samples: SimpleNamespace, min_base_fee: int | None) -> None:
    attributes = samples.attributes(min_base_fee=min_base_fee)
    parameters = attributes.eip1559_params
    valid = b"\0" + parameters if min_base_fee is None else b"\1" + parameters + min_base_fee.to_bytes(8)
    flipped = [valid[:at] + bytes([valid[at] ^ 1]) + valid[at + 1 :] for at in range(len(valid))]
    for extra_data in (valid, valid[:-1], valid + b"\0", *flipped):
        base = samples.flashblock(0, base={"extra_data": extra_data}).base
        assert (base_mismatch(base, samples.head, attributes) == "") is (extra_data == valid), extra_data


@pytest.mark.parametrize("changes", [{"number": 101}, {"single_flashblock": True}, {"parent_hash": b"\x09" * 32}])
def test_first_frame_must_match_its_body_too(samples: SimpleNamespace, changes: dict[str, Any]) -> None:
    fresh = BlockState(samples.payload_id, samples.head, samples.attributes())
    assert validate(samples, fresh, samples.flashblock(0), **changes) == (ValidationOutcome.REJECT, "frame_mismatch")
