"""The reports of `benchmarks/cluster_cost.py`, from given measurements."""

import importlib
from collections import Counter
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest


@pytest.fixture
def cluster_cost(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmarks")
    return importlib.import_module("cluster_cost")


def test_costs_are_multiples_of_a_signature_recovery(cluster_cost: ModuleType) -> None:
    text = cluster_cost.format_signatures(Counter(builder=0.0003, ingress=0.0006), "signatures", 0.00015, 1)
    assert text.strip() == "6.0 signatures (ingress 4.0, builder 2.0); signature recovery took 150 µs"


def test_rates_after_a_failed_one_are_tried(cluster_cost: ModuleType, capsys: pytest.CaptureFixture[str]) -> None:
    latencies = {100: {"p50": 301, "p99": 400}, 200: {"p50": 300, "p99": 1_000}, 300: {}}

    def load(tps: int, *_: object) -> dict[str, Any]:
        sealed = tps if latencies[tps] else 0
        counts = {"due": tps, "sent": tps, "sealed": sealed, "refused": 0, "tps_sealed": sealed}
        return {**counts, "preconfirmed": sealed, "preconfirmed_ms": latencies[tps]}

    cluster = SimpleNamespace(load=load, epoch=lambda: 1, cpu_seconds=Counter, memory_mb=Counter)
    cluster_cost.highest_rate(cluster, SimpleNamespace(reset=lambda: None, recovery_s=lambda: 1e-4), [*latencies], 1)
    lines = capsys.readouterr().out.splitlines()
    assert [line.partition(":")[0] for line in lines[:3]] == [
        "100 tx/s not sustained",
        "200 tx/s sustained",
        "300 tx/s not sustained",
    ]
    assert "300 accepted but not sealed, none preconfirmed" in lines[2]
    assert lines[3] == "highest sustained rate: 200 tx/s"
