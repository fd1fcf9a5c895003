"""The table of `benchmarks/long_run.py` tells a leak from a cache that fills."""

import importlib
import mmap
import os
from pathlib import Path

import pytest


@pytest.fixture
def growth(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmarks")
    return importlib.import_module("resource_growth")


def test_only_the_second_half_counts(growth):
    samples = {
        "cache": [growth.Sample(hour, 100 + 10 * min(hour, 4), 30, 5, 9) for hour in range(9)],
        "leak": [growth.Sample(hour, 100 + 10 * hour, 30 + hour, 5 + hour, 9 + 2 * hour) for hour in range(9)],
        "short": [growth.Sample(0, 100, 30, 5, 9)],
    }
    assert [" ".join(line.split()) for line in growth.format_growth(samples, 8).splitlines()[1:]] == [
        "cache 140 +0.0 30 +0.0 5 → 5 9 → 9",
        "leak 180 +10.0 38 +1.0 8 → 12 15 → 23",
        "short too few samples",
    ]


def test_sample_shows_an_allocation(growth):
    # A new mapping, because malloc may return pages that an earlier test has left resident.
    with mmap.mmap(-1, 64_000_000, mmap.MAP_PRIVATE) as allocation:
        before = growth.take_sample(os.getpid(), 0)
        for offset in range(0, len(allocation), mmap.PAGESIZE):
            allocation[offset] = 1
        assert growth.take_sample(os.getpid(), 0).heap_mb > before.heap_mb + len(allocation) / 2e6
