"""Runs a seed's steps under load, and reports how to reproduce a failure."""

import asyncio
import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from random import Random

import msgspec

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.checking.evidence import INCONCLUSIVE, PASS, Verdict, verdict_of
from flashblocks.chaos.checking.preconfirmations import format_outcomes
from flashblocks.chaos.clients.load import LoadError, LoadGenerator, LoadOptions, LoadTarget
from flashblocks.chaos.drills.commands import PROGRAM
from flashblocks.chaos.drills.definition import DrillEntry
from flashblocks.chaos.operations.checks import ChainChecker
from flashblocks.chaos.operations.cluster import ORIGIN_SUFFIX, ChainKind, OperatedCluster
from flashblocks.chaos.operations.shell import Shell, Violation
from flashblocks.chaos.operations.steps import Operator, Result
from flashblocks.chaos.reports.result_store import RESULT_SUFFIX, ResultStore, pretty_json
from flashblocks.chaos.runner import DrillOptions
from flashblocks.chaos.target import DrillError
from flashblocks.chaos.temporary_directory import temporary_directory

OPERATIONS_DRILL = DrillEntry(
    name="operations",
    title="a random sequence of operator commands, kills and interruptions, on a temporary cluster",
    row="operation: combinations",
    guarantees=(1, 2, 3, 5),
    groups_min=1,
    slow=True,
)
STEPS_DEFAULT = 10
FIRST_GROUP_COUNTS = (1, 3, 3)


class Step(msgspec.Struct, frozen=True):
    """A step that passed its checks."""

    name: str
    result: Result
    took_s: float


class OperationsResult(msgspec.Struct, kw_only=True):
    """The drill's result as printed by ``--json``. `commands` is the transcript of everything that it did."""

    drill: str = OPERATIONS_DRILL.name
    verdict: Verdict = INCONCLUSIVE
    seed: int
    chain: ChainKind
    steps: list[Step] = []
    violations: list[str] = []
    reproduce: str = ""
    commands: list[str]
    preconfirmations: int = 0
    honoured: int = 0
    broken: int = 0
    unchecked: int = 0
    doubts: list[str] = []


def chain_kind(seed: int) -> ChainKind:
    """Return the kind of chain that a seed runs on. Consecutive seeds take the kinds in turn."""
    return list(ChainKind)[(seed - 1) % len(ChainKind)]


async def run_operations(
    options: DrillOptions,
    store: ResultStore,
    print_progress: Callable[[str], None],
    *,
    always_save: bool = False,
    program: Sequence[str] = PROGRAM,
) -> OperationsResult:
    """Run `options.count` steps on a temporary cluster. The result and the logs of a failure are saved in *store*.

    Raises:
        DrillError: If the cluster does not start.
    """
    shell = Shell(program)
    result = OperationsResult(seed=options.seed, chain=chain_kind(options.seed), commands=shell.transcript)
    name = f"ops-{os.getpid()}"
    with temporary_directory([name, name + ORIGIN_SUFFIX]) as root:
        cluster = OperatedCluster(name, root, result.chain, shell)
        checker = ChainChecker(cluster)
        try:
            await _run_steps(cluster, checker, options, result, print_progress)
        except Violation as error:
            result.violations.append(str(error))
            words = f"--seed {options.seed} --count {len(result.steps) + 1} --tps {options.tps:g}"
            result.reproduce = f"flashblocks drill run {OPERATIONS_DRILL.name} {words}"
        finally:
            await asyncio.shield(cluster.remove())
        tally = checker.preconfirmations.tally()
        result.preconfirmations, result.honoured = tally.seen, tally.honoured
        result.broken, result.unchecked = tally.broken, tally.unchecked
        result.doubts = [] if result.violations else checker.preconfirmations.doubts()
        result.verdict = verdict_of(result.violations, result.doubts)
        if always_save or result.verdict != PASS:
            store.directory.mkdir(parents=True, exist_ok=True)
            (store.directory / f"{OPERATIONS_DRILL.name}{RESULT_SUFFIX}").write_bytes(pretty_json(result))
            store.save_cluster_files(cluster.data_dir, since=0)
            print_progress(f"the result and the cluster's logs and traces are saved in {store.directory}")
    return result


async def _run_steps(
    cluster: OperatedCluster,
    checker: ChainChecker,
    options: DrillOptions,
    result: OperationsResult,
    print_progress: Callable[[str], None],
) -> None:
    random = Random(options.seed)
    groups = random.choice(FIRST_GROUP_COUNTS)
    print_progress(f"seed {options.seed}: starting {cluster.name}, a {cluster.kind} chain with --groups {groups} …")
    await cluster.create(groups)
    operator = Operator(cluster, checker)
    weights = {name: weight for name, (weight, _) in operator.steps().items()}
    watching = asyncio.create_task(checker.watch())
    try:
        await checker.check()
        for number in range(1, options.count + 1):
            (name,) = random.choices(list(weights), list(weights.values()))
            cluster.shell.comment(f"step {number}: {name}")
            started_at = time.monotonic()
            load = asyncio.create_task(_send_load(cluster, options.tps))
            try:
                outcome = await operator.run(name, Random(random.random()))
            except (DrillError, RpcRejected, RpcNoResponse, TimeoutError) as error:
                raise Violation(f"the cluster does not respond: {error}") from None
            finally:
                load.cancel()
                await asyncio.gather(load, return_exceptions=True)
            step = Step(name, outcome, round(time.monotonic() - started_at, 1))
            result.steps.append(step)
            print_progress(f"{number:3}/{options.count}  {name}: {outcome} in {step.took_s:.0f} s")
    finally:
        watching.cancel()


async def _send_load(cluster: OperatedCluster, tps: float) -> None:
    """Send transfers during one step. The next one reads the nonces again, which a rewind or restore changes."""
    endpoints = cluster.target.endpoints()
    endpoints = msgspec.structs.replace(endpoints, accounts=endpoints.accounts[:-1])
    with suppress(LoadError):  # no load was asked for, or the step stopped the cluster before the load began
        await LoadGenerator(LoadTarget.of(endpoints), LoadOptions(tps=tps)).run()


def format_operations_result(result: OperationsResult) -> str:
    """Format the verdict, and for a failure the commands that reproduce it."""
    counts = ", ".join(f"{sum(step.result is each for step in result.steps)} {each}" for each in Result)
    lines = [f"{result.verdict.upper()}: seed {result.seed}, {result.chain} chain; steps: {counts}"]
    lines += [
        format_outcomes(result.preconfirmations, result.honoured, result.broken, result.unchecked),
        *(f"  not checked: {text}" for text in result.doubts),
    ]
    if result.violations:
        lines += [f"  violation: {text}" for text in result.violations]
        lines += ["", "The drill ran:", *(f"  {line}" for line in result.commands)]
        lines += ["", "To reproduce it:", f"  {result.reproduce}"]
    return "\n".join(lines)
