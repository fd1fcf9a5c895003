"""Runs a drill against a multi-host deployment from outside the hosts, and checks the recorded history."""

import asyncio
import contextlib
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

from flashblocks.chaos.chain import Chain
from flashblocks.chaos.checking.evaluation import DrillResult, evaluate
from flashblocks.chaos.drills.definition import Drill, FaultContext
from flashblocks.chaos.expectation import StreamExpectation
from flashblocks.chaos.faults.process import Fault
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.reports.result_store import ResultStore
from flashblocks.chaos.runner import DrillOptions, DrillRunner
from tests.hosts.deployment import MEASUREMENTS, Deployment
from tests.hosts.machines import KEEP_LOGS_VARIABLE


async def run_drill(
    deployment: Deployment,
    name: str,
    fault: Callable[[FaultContext], Fault],
    *,
    expect: StreamExpectation = StreamExpectation.CONTINUES,
    count: int = 1,
    tps: float = 10.0,
    seed: int = 1,
) -> DrillResult:
    """Inject a fault `count` times under load and return the checker's result.

    If FLASHBLOCKS_HOSTS_KEEP is set, the history is saved in that directory.
    """
    drill = Drill(name=name, title=name, row="many machines", fault=fault, expect=expect)
    target = deployment.target()
    with contextlib.closing(Chain(deployment.endpoints["name"], deployment.endpoints, target)) as chain:
        runner = DrillRunner(chain, drill, DrillOptions(count=count, seed=seed, tps=tps), partial(print, flush=True))
        try:
            await asyncio.to_thread(runner.run)
        finally:
            _save_history(name, runner.report.history)
    result = runner.report.result
    for run in result.runs:
        MEASUREMENTS.append(
            f"{name}: {result.verdict}, next flashblock {run.gap_ms:.0f} ms, longest silence {run.silence_ms:.0f} ms, "
            f"back in sync after {run.restored_ms / 1000:.0f} s"
        )
    return result


def _save_history(name: str, history: list[HistoryEvent]) -> None:
    folder = os.environ.get(KEEP_LOGS_VARIABLE)
    if folder:
        ResultStore(Path(folder)).save(name.replace(" ", "-"), history, evaluate(history))
