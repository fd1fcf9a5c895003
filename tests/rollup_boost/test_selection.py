import pytest

from flashblocks.rollup_boost.selection import (
    BlockSelectionPolicy,
    ExecutionMode,
    PayloadSource,
    PayloadSummary,
    allows_streaming,
    select_payload_source,
    should_send_to_builder,
)

ENABLED = ExecutionMode.ENABLED
DRY_RUN = ExecutionMode.DRY_RUN
DISABLED = ExecutionMode.DISABLED
GOOD = PayloadSummary(100)
BAD = PayloadSummary(100, valid=False)


@pytest.mark.parametrize(
    "case",
    [
        (True, ENABLED, BlockSelectionPolicy.BUILDER, GOOD, GOOD, PayloadSource.FLASHBLOCKS),
        (True, DISABLED, BlockSelectionPolicy.GAS_USED, None, PayloadSummary(10**9), PayloadSource.FLASHBLOCKS),
        (True, DRY_RUN, BlockSelectionPolicy.BUILDER, None, None, PayloadSource.FLASHBLOCKS),
        (False, ENABLED, BlockSelectionPolicy.BUILDER, GOOD, GOOD, PayloadSource.BUILDER),
        (False, ENABLED, BlockSelectionPolicy.BUILDER, None, GOOD, PayloadSource.L2),
        (False, ENABLED, BlockSelectionPolicy.BUILDER, BAD, GOOD, PayloadSource.L2),
        (False, DRY_RUN, BlockSelectionPolicy.BUILDER, GOOD, GOOD, PayloadSource.L2),
        (False, DISABLED, BlockSelectionPolicy.BUILDER, GOOD, GOOD, PayloadSource.L2),
        (False, ENABLED, BlockSelectionPolicy.BUILDER, GOOD, None, None),
        (False, DISABLED, BlockSelectionPolicy.BUILDER, None, None, None),
        (False, ENABLED, BlockSelectionPolicy.GAS_USED, PayloadSummary(99), PayloadSummary(1000), PayloadSource.L2),
        (
            False,
            ENABLED,
            BlockSelectionPolicy.GAS_USED,
            PayloadSummary(100),
            PayloadSummary(1000),
            PayloadSource.BUILDER,
        ),
        (
            False,
            ENABLED,
            BlockSelectionPolicy.GAS_USED,
            PayloadSummary(0),
            PayloadSummary(0),
            PayloadSource.BUILDER,
        ),
    ],
)
def test_payload_source_selection(
    case: tuple[
        bool,
        ExecutionMode,
        BlockSelectionPolicy,
        PayloadSummary | None,
        PayloadSummary | None,
        PayloadSource | None,
    ],
) -> None:
    *arguments, expected = case
    assert select_payload_source(*arguments) is expected  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("mode", "no_tx_pool", "builder_ok", "ignore_unhealthy", "expected"),
    [
        (ENABLED, False, True, False, True),
        (DRY_RUN, False, True, False, True),
        (DISABLED, False, True, False, False),
        (ENABLED, True, True, False, False),
        (ENABLED, False, False, False, True),
        (ENABLED, False, False, True, False),
    ],
)
def test_when_attributes_are_sent_to_builder(
    mode: ExecutionMode, no_tx_pool: bool, builder_ok: bool, ignore_unhealthy: bool, expected: bool
) -> None:
    assert should_send_to_builder(mode, no_tx_pool, builder_ok, ignore_unhealthy) is expected


def test_only_the_enabled_mode_streams() -> None:
    assert [allows_streaming(mode) for mode in (ENABLED, DRY_RUN, DISABLED)] == [True, False, False]
    assert [mode.gauge_value for mode in (ENABLED, DRY_RUN, DISABLED)] == [3, 2, 1]


@pytest.mark.parametrize(
    ("text", "mode"), [("enabled", ENABLED), ("dry-run", DRY_RUN), ("dry_run", DRY_RUN), ("Disabled", DISABLED)]
)
def test_mode_spellings(text: str, mode: ExecutionMode) -> None:
    assert ExecutionMode.parse(text) is mode


def test_rejects_unknown_mode() -> None:
    with pytest.raises(ValueError):
        ExecutionMode.parse("sometimes")
