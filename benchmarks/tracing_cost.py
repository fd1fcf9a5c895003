"""Measure tracing overhead: per span, as a share of a core at 100 transactions a second, and on a whole cluster.

    python benchmarks/tracing_cost.py
    python benchmarks/tracing_cost.py --cluster [--rounds 3] [--seconds 30]

Times include exporting the spans to the OTLP-JSON file. The first part records the spans of all components in one
process: with the usual limit on traced transactions per flashblock, and as after a failover, when all are traced.
`--cluster` also measures the CPU time of a real cluster under load, with tracing alternately on and off. Other work on
the machine affects CPU time slightly, so check the spread between rounds.
"""

import argparse
import json
import os
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from flashblocks.actors.component.own_programs import find_program
from flashblocks.tracing import names
from flashblocks.tracing.builder_spans import BuildTrace
from flashblocks.tracing.context import transaction_root
from flashblocks.tracing.delays import Arrival
from flashblocks.tracing.stages import StageRecorder
from flashblocks.tracing.tracer import Tracer, create_tracer
from flashblocks.tracing.transaction_spans import SendTrace

TRANSACTIONS = 2_000
TPS = 100
FLASHBLOCKS_PER_S = 5
PROXIES = 2
SPANS = 20_000
CHAIN_ID = 901

NAME = "tracing-cost"
COMMAND_S_MAX = 300.0
WARM_UP_S = 10
FLASHBLOCKS = find_program("flashblocks")


class _Transaction(NamedTuple):
    hash: bytes
    sender: bytes
    nonce: int
    max_fee_per_gas: int


def cost_per_span_us(tracer: Tracer) -> float:
    """Return the CPU microseconds to record and export one span with four attributes."""
    trace = transaction_root(b"\1" * 32)
    started_at = time.process_time()
    for number in range(SPANS):
        tracer.record_span(
            trace, names.VALIDATE, 1.0, 2.0, {"block.number": number, "flashblock.index": 1, "a": "b", "c": 3}
        )
        if number % 4_000 == 0:
            tracer.flush()
    tracer.flush()
    return (time.process_time() - started_at) / SPANS * 1e6


def cost_per_second_ms(tracer: Tracer, *, all_traced: bool) -> float:
    """Return the CPU milliseconds to record one second's spans at `TPS`."""
    stages = StageRecorder(tracer)
    builder = BuildTrace(stages, CHAIN_ID)
    node = SendTrace(stages, names.SEND)
    ingress = SendTrace(stages, names.ADMIT)
    hashes = [number.to_bytes(32, "big") for number in range(TRANSACTIONS)]
    per_flashblock = TPS // FLASHBLOCKS_PER_S
    payload_id = b"\1" * 8
    now = time.time()
    started_at = time.process_time()
    for index, first in enumerate(range(0, TRANSACTIONS, per_flashblock), 1):
        own = hashes[first : first + per_flashblock]
        for tx_hash in own:
            node.on_submitted(_Transaction(tx_hash, tx_hash[-1:] * 20, 0, 10**9), Arrival(now, now))
            node.on_accepted(tx_hash, now, now, "")
            ingress.on_accepted(tx_hash, now, now, transaction_root(tx_hash).traceparent)
            node.on_forwarded(tx_hash, now)
            builder.on_transaction_received(tx_hash, now)
        if all_traced:
            builder.on_takeover()
        text = builder.on_built(payload_id, 1, index, now, now, own)
        builder.on_published(payload_id, 1, index, own, now)
        for stage in (names.VALIDATE, names.COMMIT, names.PUBLISH, *[names.FAN_OUT] * PROXIES, names.PENDING):
            stages.record_flashblock(text, stage, now, now, number=1, index=index, payload_id=payload_id)
        for sends in (ingress, node):
            sends.on_flashblock(CHAIN_ID, 1, payload_id, now)
        ingress.on_included(text, 1, index, own, now, now)
        node.on_included(text, 1, index, own, now, now)
        if index % 10 == 0:
            tracer.flush()
    tracer.flush()
    return (time.process_time() - started_at) / (TRANSACTIONS / TPS) * 1000


class Cluster:
    """Context manager that runs a temporary cluster with tracing on or off."""

    def __init__(self, directory: Path, groups: int, *, traced: bool) -> None:
        self._environment = {**os.environ, "FLASHBLOCKS_RUN_ROOT": str(directory)}
        if not traced:
            self._environment["OTEL_SDK_DISABLED"] = "true"
        self._groups = groups

    def __enter__(self) -> Cluster:
        self.run("up", "--groups", str(self._groups), "--detach", "--json")
        return self

    def __exit__(self, *_: object) -> None:
        self.run("down")

    def run(self, *arguments: str) -> str:
        """Run a `flashblocks` command and return its output."""
        done = subprocess.run(
            [FLASHBLOCKS, *arguments, "--name", NAME],
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=COMMAND_S_MAX,
            check=False,
        )
        if done.returncode:
            raise RuntimeError(f"flashblocks {' '.join(arguments)}: {done.stdout}{done.stderr}")
        return done.stdout

    def load(self, seconds: int) -> int:
        """Send transactions at `TPS`, and return how many were sealed."""
        report = json.loads(self.run("load", "--tps", str(TPS), "--duration", str(seconds), "--json"))
        return int(report["sealed"])

    def processor_s(self) -> float:
        """Return the CPU seconds, user plus system, that all components have used so far."""
        status = json.loads(self.run("status", "--json"))
        return sum(_processor_s(pid) for pid in set(_pids(status)))


def _pids(obj: Any) -> Iterator[int]:
    if isinstance(obj, dict):
        if "component" in obj and "pid" in obj:
            yield obj["pid"]
        for value in obj.values():
            yield from _pids(value)
    elif isinstance(obj, list):
        for value in obj:
            yield from _pids(value)


def _processor_s(pid: int) -> float:
    times = psutil.Process(pid).cpu_times()
    return float(times.user + times.system)


def share_of_a_core(directory: Path, groups: int, seconds: int, *, traced: bool) -> float:
    """Return the number of cores that a cluster uses at `TPS` transactions a second."""
    with Cluster(directory, groups, traced=traced) as cluster:
        cluster.load(WARM_UP_S)
        before = cluster.processor_s()
        started_at = time.monotonic()
        sealed = cluster.load(seconds)
        used = cluster.processor_s() - before
        took = time.monotonic() - started_at
        if sealed < TPS * seconds:
            print(f"  only {sealed} of {TPS * seconds} transactions were sealed")
        return used / took


def compare_clusters(groups: int, seconds: int, rounds: int) -> None:
    """Alternate between tracing on and off, and print each round's difference and the median."""
    differences = []
    # short, because Ray's socket paths have a length limit
    with tempfile.TemporaryDirectory(prefix="fb-", dir="/tmp") as directory:
        for number in range(rounds):
            used = {}
            for traced in (True, False) if number % 2 else (False, True):  # alternate the order to cancel out drift
                used[traced] = share_of_a_core(Path(directory), groups, seconds, traced=traced)
            differences.append(100 * (used[True] - used[False]))
            text = f"round {number + 1}: on {used[True]:.3f}, off {used[False]:.3f} cores"
            print(f"{text}, difference {differences[-1]:+.1f} % of a core")
    spread = f"{min(differences):+.1f} to {max(differences):+.1f}"
    print(f"whole cluster, {groups} groups, {TPS} tx/s    {statistics.median(differences):+.1f} % of a core ({spread})")


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--cluster", action="store_true", help="also compare whole clusters with tracing on and off")
    parser.add_argument("--groups", type=int, default=5, help="number of sequencer groups (default: %(default)s)")
    parser.add_argument(
        "--rounds", type=int, default=3, help="measurements with tracing on and with it off (default: %(default)s)"
    )
    parser.add_argument(
        "--seconds", type=int, default=30, help="duration of load per measurement, in seconds (default: %(default)s)"
    )
    options = parser.parse_args()
    compare_in_one_process()
    if options.cluster:
        compare_clusters(options.groups, options.seconds, options.rounds)


def compare_in_one_process() -> None:
    """Print the cost of one span and of one second's spans."""
    with tempfile.TemporaryDirectory() as directory:
        tracer = create_tracer("benchmark", "0", Path(directory), {})
        cost_per_span_us(tracer)
        print(f"one span, exported            {cost_per_span_us(tracer):8.1f} µs")
        for all_traced, text in ((False, "usual limit"), (True, "all traced ")):
            per_second_ms = cost_per_second_ms(tracer, all_traced=all_traced)
            print(f"{TPS} tx/s, {text}         {per_second_ms / 10:8.2f} % of a core, all components together")
        tracer.close()
    off = Tracer("benchmark", "0")
    print(f"one span, tracing off         {cost_per_span_us(off):8.2f} µs")


if __name__ == "__main__":
    main()
