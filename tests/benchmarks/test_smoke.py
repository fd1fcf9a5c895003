"""Every benchmark starts, and those of `make bench` complete a short run."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

FOLDER = Path(__file__).parents[2] / "benchmarks"
RUN_S_MAX = 170.0
SHORT_RUN_ARGUMENTS = {
    "anvil_race": "--samples 1 --blocks 10 --accounts 100",
    "busy_machine": "--loops 0 --seconds 2 --settle-seconds 0",
    "cluster_cost": "--groups 1 --tps 5 --seconds 3 --rates 5 --memory-minutes 0.1",
    "commit_cost": "--kilobytes 140 --seconds 2 --kills 1",
    "fork": "--delay-ms 1 --groups 1",
    "full_blocks": "--mgas 2 --rates 1 --seconds 2 --steady-mgas 1 --steady-seconds 2 --settle-seconds 0",
    "idle": "--block-times 0.2 --groups 1 --seconds 3",
    "long_run": "--blocks 100 --tps 5",
    "overload": "--only calls,sends,throttle,cpu --hashes 2000 --burst-s 1 --burst-sends 100 --tps 5 --seconds 1",
    "receipts": "--groups 1 --tps 1 --count 2 --only web3.py --block-times 0.2 --settle-seconds 0",
    "wallet_waits": "--groups 1 --tps 2 --fault-seconds 1 --only ingress-0 --settle-seconds 0",
    "execution": "--only flashblocks",
    "execution_client": "--accounts 100 --transactions 2 --blocks 2",
    "failover_race": "--op-node ./none-here",  # exits with a notice if the upstream binaries are missing
    "proxy_fanout": "--subscribers 5 --rounds 3 --turns 1",
    "proxy_race": "--cases 5x19 --rounds 2 --turns 1",
    "rpc_port": "--calls 100 --turns 1",
    "stages": "--blocks 2 --swaps 2",
    "sizing": "--seconds 1 --loads transfer:1",
    "tracing_cost": "",
}
DURATIONS = {
    "commit_cost": ("plain relay", "added delay", "failover pause"),
    "full_blocks": [
        f"{groups} at 1 Mgas/s: {what}"
        for groups in ("one group", "five groups")
        for what in ("flashblock build", "preconfirmation")
    ],
    "receipts": ("web3.py",),
}
"""Rows that a benchmark's table must have. A short run has too few samples for their p99."""
HELPER_MODULES = ("helpers", "execution_workloads", "request_cases", "resource_growth", "swap_blocks", "timed_client")
NEED_ROOT = ("regions",)


@pytest.mark.cluster  # limits parallelism: each benchmark needs the whole machine
@pytest.mark.release
@pytest.mark.parametrize(("name", "words"), SHORT_RUN_ARGUMENTS.items())
def test_benchmark_runs_to_completion(name: str, words: str) -> None:
    command = [sys.executable, str(FOLDER / f"{name}.py"), *words.split()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=RUN_S_MAX, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    assert done.stdout.strip()
    for label in DURATIONS.get(name, ()):
        rows = dict(re.findall(rf"^{re.escape(label)}, (p\d+|max|samples)\D+([\d.]+)", done.stdout, re.MULTILINE))
        assert list(rows) == ["p50", "max", "samples"], done.stdout
        assert float(rows["p50"]) <= float(rows["max"])
        assert int(rows["samples"]) > 0


@pytest.mark.release
@pytest.mark.parametrize("name", NEED_ROOT)
def test_benchmark_prints_help(name: str) -> None:
    command = [sys.executable, str(FOLDER / f"{name}.py"), "--help"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=RUN_S_MAX, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    assert done.stdout.startswith("usage:")


def test_every_benchmark_is_listed() -> None:
    assert {path.stem for path in FOLDER.glob("*.py")} == {*SHORT_RUN_ARGUMENTS, *HELPER_MODULES, *NEED_ROOT}
