"""Durations in Go's notation."""

import pytest

from flashblocks.wire.duration import to_seconds


@pytest.mark.parametrize(
    ("text", "seconds"), [("1m30s", 90), ("500ms", 0.5), ("1.5h", 5400), (".5s", 0.5), ("1.s", 1), ("10µs", 1e-5)]
)
def test_parses_go_durations(text: str, seconds: float) -> None:
    assert to_seconds(text) == pytest.approx(seconds)


@pytest.mark.parametrize("text", ["", "5", "s", "1 s", "-1s", "1s ", "1d", "1" * 1_000_000])
def test_rejects_invalid_duration_quickly(text: str) -> None:
    with pytest.raises(ValueError, match="expected a duration such as 1m30s"):
        to_seconds(text)
