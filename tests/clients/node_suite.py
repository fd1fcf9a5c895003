"""Installs and runs the viem and ethers programs in `node/`."""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.clients.rpc_stack import RpcStack

SUITE = Path(__file__).parent / "node"
INSTALL_S_MAX = 120
SUITE_S_MAX = 150
VIEM_KEY = "0x7c852118294e51e653712a81e05800f419141751be58f605c371e15141b007a6"
ETHERS_KEY = "0x47e179ec197488593b187f80a00eb0da91f1b9d0b13f8733639f19c30a34926a"

needs_node = pytest.mark.skipif(
    shutil.which("node") is None or shutil.which("npm") is None, reason="Node.js is not installed"
)


@pytest.fixture(scope="module")
def suite() -> Path:
    # `npm ls` fails if a package is missing, or has another version than package.json names.
    if subprocess.run(["npm", "ls"], cwd=SUITE, capture_output=True, timeout=INSTALL_S_MAX, check=False).returncode:
        install = ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"]
        try:
            done = subprocess.run(install, cwd=SUITE, capture_output=True, timeout=INSTALL_S_MAX, check=False)
        except subprocess.TimeoutExpired:
            pytest.skip(f"npm ci did not finish in {INSTALL_S_MAX} s")
        if done.returncode:
            pytest.skip(f"viem and ethers cannot be installed: {done.stderr.decode(errors='replace')[-300:]}")
    return SUITE / "suite.mjs"


def run_suite(suite: Path, stack: RpcStack, rounds: int) -> dict[str, Any]:
    command = ["node", str(suite), stack.url, stack.ws_url, VIEM_KEY, ETHERS_KEY, str(rounds)]
    done = subprocess.run(command, capture_output=True, timeout=SUITE_S_MAX, check=False, text=True)
    assert done.stdout, done.stderr
    results: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    print(json.dumps(results, indent=1))
    return results
