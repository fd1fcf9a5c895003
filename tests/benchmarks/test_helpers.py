"""The benchmarks report a p99 only if they have enough samples for one."""

import importlib
from pathlib import Path

import pytest


@pytest.mark.parametrize(
    ("samples", "text"),
    [
        (0, "0 samples"),
        (20, "p50 10 ms, max 20 ms, 20 samples"),
        (299, "p50 150 ms, max 299 ms, 299 samples"),
        (300, "p50 150 ms, p99 297 ms, max 300 ms, 300 samples"),
    ],
)
def test_p99_needs_300_samples(monkeypatch: pytest.MonkeyPatch, samples: int, text: str) -> None:
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmarks")
    assert str(importlib.import_module("helpers").Durations.of(range(samples, 0, -1))) == text
