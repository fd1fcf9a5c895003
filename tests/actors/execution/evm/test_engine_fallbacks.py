"""Every fallback to the interpreter is counted, and a lasting cause is logged once."""

from types import SimpleNamespace

import pytest
from prometheus_client import CollectorRegistry

from flashblocks.actors.execution.evm.engine_fallbacks import report_engine_fallbacks
from flashblocks.execution.evm import backend, portable


def test_missing_engine_is_logged_once_and_always_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backend, "on_fallback", None)
    monkeypatch.setattr(portable, "on_failure", None)
    monkeypatch.setattr(backend, "_selected_module", [None])
    monkeypatch.setattr(backend, "_idle_instances", [])
    registry = CollectorRegistry()
    reasons: list[str] = []
    report_engine_fallbacks(registry, SimpleNamespace(warning=lambda _, reason, error: reasons.append(reason)))
    for _ in range(3):
        backend.warm_up()
    assert reasons == ["not_installed"]
    assert registry.get_sample_value("execution_interpreter_fallbacks_total", {"reason": "not_installed"}) == 3


@pytest.mark.extended
def test_trap_in_a_precompile_is_reported_and_its_instance_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backend, "on_fallback", None)
    monkeypatch.setattr(portable, "on_failure", None)
    registry = CollectorRegistry()
    report_engine_fallbacks(registry, SimpleNamespace(error=lambda _, error: None))
    assert portable.run("bn254_add", b"too short") is None
    assert portable.run("bn254_add", bytes(128)) == bytes(64)
    assert registry.get_sample_value("execution_interpreter_fallbacks_total", {"reason": "fault"}) == 1
