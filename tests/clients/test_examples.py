"""Tests that run the Foundry, Hardhat and Node.js examples as users do, while the chain's leaders are killed.

Needs Node.js and the npm registry, which provides forge, Hardhat, viem and the Solidity compiler.
"""

import json
import os
import platform
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
INSTALL_S_MAX = 240
RUN_S_MAX = 150
BETWEEN_KILLS_S = 3.0
SOLC = ("0.8.39", "0.8.39+commit.ce47f2c8")
SOLC_PROGRAM = f"""#!/usr/bin/env node
if (process.argv.includes("--version")) console.log("Version: {SOLC[1]}.Linux.g++")
else process.stdout.write(require("MODULES/solc").compile(require("node:fs").readFileSync(0, "utf8")))
"""
"""A wrapper that gives npm's JavaScript solc the command line that forge and Hardhat expect of the native binary."""
HARDHAT_COMPILER_CACHES = (
    "compilers-v2/linux-amd64",
    "compilers-v3/linux-amd64",
    "compilers-v3/linux-arm64",
    "compilers-v3/wasm",
)
"""Where Hardhat 2 and 3 look for solc before they download it. Hardhat 3 also requires the WebAssembly build."""

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.release,
    pytest.mark.timeout(INSTALL_S_MAX + 2 * RUN_S_MAX),
    pytest.mark.skipif(shutil.which("node") is None or shutil.which("npm") is None, reason="Node.js is not installed"),
]


@pytest.fixture(autouse=True)
def no_process_is_left_behind() -> None:
    """Disable the process leak check, because killed processes of the session's chain restart with new pids."""


class ExampleProject:
    """A copy of an example project with its npm dependencies installed."""

    def __init__(self, example: str, directory: Path, *packages: str) -> None:
        self.path = Path(shutil.copytree(ROOT / example, directory / "project"))
        modules = self.path / "node_modules"
        install = ["npm", "install", "--ignore-scripts", "--prefer-offline", "--no-audit", "--no-fund", *packages]
        done = subprocess.run(
            install, cwd=self.path, capture_output=True, timeout=INSTALL_S_MAX, check=False, text=True
        )
        if done.returncode:
            pytest.skip(f"npm could not install {' '.join(packages)}: {done.stderr[-300:]}")
        solc = directory / "solc" / "solc"
        solc.parent.mkdir()
        solc.write_text(SOLC_PROGRAM.replace("MODULES", str(modules)))
        solc.chmod(0o755)
        build = {"path": solc.name, "version": SOLC[0], "longVersion": SOLC[1], "build": SOLC[1].partition("+")[2]}
        (solc.parent / "list.json").write_text(json.dumps({"builds": [build], "releases": {SOLC[0]: solc.name}}))
        for cache in HARDHAT_COMPILER_CACHES:
            shutil.copytree(solc.parent, directory / "compilers" / "hardhat-nodejs" / cache)
        self._environment = {
            **os.environ,
            "PATH": f"{modules / '.bin'}:{os.environ['PATH']}",
            "FOUNDRY_SOLC": str(solc),
            "XDG_CACHE_HOME": str(directory / "compilers"),
            "FLASHBLOCKS": str(Path(sys.executable).with_name("flashblocks")),
        }

    def start(self, *command: str, **environment: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            command,
            cwd=self.path,
            env=self._environment | environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )


def wait_for_output(running: subprocess.Popen[str], chain: Any = None) -> str:
    """Wait for the process to succeed and return its output, repeatedly killing the leader of `chain` if given."""
    deadline = time.monotonic() + RUN_S_MAX
    while chain is not None and running.poll() is None and time.monotonic() < deadline:
        chain.kill_leader()
        time.sleep(BETWEEN_KILLS_S)
    try:
        output, _ = running.communicate(timeout=RUN_S_MAX)
    finally:
        running.kill()
    assert running.returncode == 0, output
    return output


def test_foundry(tmp_path: Path, flashblocks: Any) -> None:
    architecture = "arm64" if platform.machine() == "aarch64" else "amd64"
    programs = (f"@foundry-rs/{name}-linux-{architecture}" for name in ("forge", "cast"))
    project = ExampleProject("examples/foundry", tmp_path, *programs, f"solc@{SOLC[0]}")
    rpc = ("--rpc-url", flashblocks.url, "--private-key", flashblocks.accounts[0].private_key)
    transfer = ("cast", "send", flashblocks.accounts[1].address, "--value", "1ether")
    assert "1 (success)" in wait_for_output(project.start(*transfer, *rpc, FOUNDRY_NETWORK="optimism"))
    wait_for_output(project.start("forge", "build"))
    output = wait_for_output(project.start("forge", "script", "script/Deploy.s.sol", *rpc, "--broadcast"), flashblocks)
    assert "ONCHAIN EXECUTION COMPLETE & SUCCESSFUL" in output
    assert "1 passed" in wait_for_output(project.start("forge", "test", "--fork-url", flashblocks.url), flashblocks)


@pytest.mark.parametrize("example", ["examples/hardhat", "tests/clients/hardhat2"], ids=["3", "2"])
def test_hardhat(tmp_path: Path, flashblocks: Any, example: str) -> None:
    project = ExampleProject(example, tmp_path, f"solc@{SOLC[0]}")
    wait_for_output(project.start("npx", "hardhat", "compile"))
    command = ("npx", "hardhat", "test", "--network", "flashblocks")
    assert "2 passing" in wait_for_output(project.start(*command, FLASHBLOCKS_RPC=flashblocks.url), flashblocks)


def test_node(tmp_path: Path) -> None:
    """The Node.js example starts its own chain and kills the leader itself."""
    assert "pass 1" in wait_for_output(ExampleProject("examples/node", tmp_path).start("node", "--test"))
