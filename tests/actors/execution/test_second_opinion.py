"""The head is executed again when it is time, and what comes of it is told."""

import os
import time
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

pytest.importorskip("wasmtime")

from flashblocks.actors.execution import second_opinion
from flashblocks.actors.execution.second_opinion import SecondOpinion
from flashblocks.execution.chain.cross_check import EngineMismatch
from flashblocks.execution.evm import backend
from tests.execution.block_factory import BlockFactory


class Log:
    def __init__(self) -> None:
        self.errors: list[tuple[str, dict[str, Any]]] = []

    def error(self, event: str, **fields: Any) -> None:
        self.errors.append((event, fields))


def finish(opinion: SecondOpinion) -> None:
    opinion.step()
    assert opinion._running is not None
    opinion._running.exception(timeout=60)
    opinion.step()


@pytest.fixture
def registry() -> CollectorRegistry:
    return CollectorRegistry()


@pytest.fixture
def log() -> Log:
    return Log()


@pytest.fixture
def opinion(registry: CollectorRegistry, log: Log, monkeypatch: pytest.MonkeyPatch) -> SecondOpinion:
    monkeypatch.setattr(second_opinion, "EVERY_S_MIN", 0.0)
    monkeypatch.setattr("os.getloadavg", lambda: (0.1, 9.0, 9.0))
    forge = BlockFactory()
    chain = forge.chain()
    (block,) = forge.blocks(1)
    chain.import_block(block)
    chain.set_head(block.header.hash)
    return SecondOpinion(chain, registry, log)


def count(registry: CollectorRegistry, result: str) -> float | None:
    return registry.get_sample_value("execution_second_opinions_total", {"result": result})


def test_a_head_on_which_both_agree_is_counted_once(
    opinion: SecondOpinion, registry: CollectorRegistry, log: Log
) -> None:
    finish(opinion)
    assert (count(registry, "same"), log.errors) == (1, [])
    opinion._next_s = time.monotonic()
    opinion.step()
    assert opinion._running is None  # there is no new block


def test_a_busy_machine_is_left_to_others(
    opinion: SecondOpinion, registry: CollectorRegistry, log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.getloadavg", lambda: (1.0 * (os.cpu_count() or 1), 0.0, 0.0))
    opinion.step()
    assert opinion._running is None
    monkeypatch.setattr("os.getloadavg", lambda: (0.0, 9.0, 9.0))
    finish(opinion)
    assert (count(registry, "same"), log.errors) == (1, [])


def test_a_difference_is_an_error_that_names_the_transaction(
    opinion: SecondOpinion, registry: CollectorRegistry, log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = EngineMismatch(b"\x07" * 32, 1, "receipt.gas_used", "21000", "21001")
    monkeypatch.setattr(second_opinion, "cross_check_block", lambda *_, **__: found)
    finish(opinion)
    assert count(registry, "different") == 1
    ((event, fields),) = log.errors
    assert event == "two engines differ about a transaction"
    assert (fields["tx"], fields["block"], fields["what"]) == ("0x" + "07" * 32, 1, "receipt.gas_used")


def test_a_fault_of_the_engine_is_told(opinion: SecondOpinion, registry: CollectorRegistry, log: Log) -> None:
    backend.revm_faults.append("index out of bounds")
    opinion.step()
    assert count(registry, "fault") == 1
    assert log.errors == [("the EVM's engine failed, the interpreter took over", {"error": "index out of bounds"})]
