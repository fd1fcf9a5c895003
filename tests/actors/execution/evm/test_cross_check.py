"""The cross-checker re-executes the head when a check is due, and logs and counts the result."""

import os
import time
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from flashblocks.actors.execution.evm import cross_check
from flashblocks.actors.execution.evm.cross_check import CrossChecker
from flashblocks.execution.chain.cross_check import EngineMismatch
from flashblocks.execution.evm import backend
from tests.execution.block_factory import BlockFactory


class FakeLog:
    def __init__(self) -> None:
        self.errors: list[tuple[str, dict[str, Any]]] = []

    def error(self, event: str, **fields: Any) -> None:
        self.errors.append((event, fields))


def run_check(checker: CrossChecker) -> None:
    checker.step()
    assert checker._running is not None
    checker._running.exception(timeout=60)
    checker.step()


@pytest.fixture
def registry() -> CollectorRegistry:
    return CollectorRegistry()


@pytest.fixture
def log() -> FakeLog:
    return FakeLog()


@pytest.fixture
def checker(registry: CollectorRegistry, log: FakeLog, monkeypatch: pytest.MonkeyPatch) -> CrossChecker:
    monkeypatch.setattr(cross_check, "INTERVAL_S_MIN", 0.0)
    monkeypatch.setattr("os.getloadavg", lambda: (0.1, 9.0, 9.0))
    forge = BlockFactory()
    chain = forge.chain()
    (block,) = forge.blocks(1)
    chain.import_block(block)
    chain.set_head(block.header.hash)
    return CrossChecker(chain, registry, log)


def count(registry: CollectorRegistry, result: str) -> float | None:
    return registry.get_sample_value("execution_second_opinions_total", {"result": result})


def test_matching_head_is_counted_once(checker: CrossChecker, registry: CollectorRegistry, log: FakeLog) -> None:
    run_check(checker)
    assert (count(registry, "same"), log.errors) == (1, [])
    checker._next_s = time.monotonic()
    checker.step()
    assert checker._running is None  # there is no new block


def test_skips_check_while_the_machine_is_busy(
    checker: CrossChecker, registry: CollectorRegistry, log: FakeLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.getloadavg", lambda: (1.0 * (os.cpu_count() or 1), 0.0, 0.0))
    checker.step()
    assert checker._running is None
    monkeypatch.setattr("os.getloadavg", lambda: (0.0, 9.0, 9.0))
    run_check(checker)
    assert (count(registry, "same"), log.errors) == (1, [])


def test_mismatch_is_logged_with_the_transaction(
    checker: CrossChecker, registry: CollectorRegistry, log: FakeLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = EngineMismatch(b"\x07" * 32, 1, "receipt.gas_used", "21000", "21001")
    monkeypatch.setattr(cross_check, "cross_check_block", lambda *_, **__: found)
    run_check(checker)
    assert count(registry, "different") == 1
    ((event, fields),) = log.errors
    assert event == "two engines differ about a transaction"
    assert (fields["tx"], fields["block"], fields["what"]) == ("0x" + "07" * 32, 1, "receipt.gas_used")


def test_engine_fault_is_logged_and_counted(checker: CrossChecker, registry: CollectorRegistry, log: FakeLog) -> None:
    backend._report_fallback(backend.Fallback.FAULT, "index out of bounds")
    checker.step()
    assert count(registry, "fault") == 1
    assert log.errors == [("wasm EVM failed; fell back to the interpreter", {"error": "index out of bounds"})]
