"""Tests of typical viem and ethers code against a real-time sequencer and rpc-node, also during leader failures.

Needs Node.js and, the first time, the npm registry: `npm ci` fills tests/clients/node/node_modules from the lock file.
"""

import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.clients.rpc_stack import RpcStack, running_rpc_stack

SUITE = Path(__file__).parent / "node"
INSTALL_S_MAX = 120
SUITE_S_MAX = 150
VIEM_KEY = "0x7c852118294e51e653712a81e05800f419141751be58f605c371e15141b007a6"
ETHERS_KEY = "0x47e179ec197488593b187f80a00eb0da91f1b9d0b13f8733639f19c30a34926a"

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(shutil.which("node") is None or shutil.which("npm") is None, reason="Node.js is not installed"),
]


@pytest.fixture(scope="module")
def suite() -> Path:
    if not (SUITE / "node_modules" / "viem").is_dir():
        install = ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"]
        try:
            done = subprocess.run(install, cwd=SUITE, capture_output=True, timeout=INSTALL_S_MAX, check=False)
        except subprocess.TimeoutExpired:
            pytest.skip(f"npm ci did not finish in {INSTALL_S_MAX} s")
        if done.returncode:
            pytest.skip(f"viem and ethers cannot be installed: {done.stderr.decode(errors='replace')[-300:]}")
    return SUITE / "suite.mjs"


@pytest.fixture(scope="module")
def stack(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RpcStack]:
    with running_rpc_stack(tmp_path_factory.mktemp("edge")) as started:
        yield started


def run_suite(suite: Path, stack: RpcStack, rounds: int) -> dict[str, Any]:
    command = ["node", str(suite), stack.url, stack.ws_url, VIEM_KEY, ETHERS_KEY, str(rounds)]
    done = subprocess.run(command, capture_output=True, timeout=SUITE_S_MAX, check=False, text=True)
    assert done.stdout, done.stderr
    results: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    print(json.dumps(results, indent=1))
    return results


@pytest.mark.slow  # the default test run covers the same suite on a full cluster
def test_viem_and_ethers(suite: Path, stack: RpcStack) -> None:
    results = run_suite(suite, stack, rounds=3)
    assert {name: result["error"] for name, result in results.items() if not result["ok"]} == {}
    assert len(results) == 9


@pytest.mark.slow  # the default test run kills real leaders instead, in the client tests under tests/system
def test_viem_and_ethers_are_unaffected_by_leader_failure(suite: Path, stack: RpcStack) -> None:
    stack.pause(1.5, every_s=4.0)
    results = run_suite(suite, stack, rounds=8)
    stack.pause(0.0)
    assert {name: result["error"] for name, result in results.items() if not result["ok"]} == {}
