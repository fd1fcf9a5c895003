"""A pytest plugin that gives users' test suites a shared chain whose leader can be killed.

The fixture `flashblocks` is the running chain, started once per session. `flashblocks_clean` is the same chain, rewound
after each test. The ini option `flashblocks_up` holds the options for ``flashblocks up``.
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple, TextIO

import pytest

UP_DEFAULT = "--groups 3 --rewindable --no-page"
STOP_S_MAX = 40.0
CALL_S_MAX = 60.0
LEADER_S_MAX = 60.0


class Account(NamedTuple):
    """A funded development account. Its private key is publicly known."""

    address: str
    private_key: str


class Chain:
    """A running chain: its URLs, chain id and funded accounts, with helpers for tests."""

    def __init__(self, name: str, endpoints: dict[str, Any]) -> None:
        self.name = name
        self.endpoints = endpoints
        self.url: str = endpoints["rpc"]["http"]
        self.ws_url: str = endpoints["rpc"]["ws"]
        self.stream_urls: list[str] = endpoints["stream"]
        self.chain_id: int = endpoints["chain_id"]
        self.accounts = [Account(each["address"], each["private_key"]) for each in endpoints["accounts"]]

    def call(self, method: str, *params: Any) -> Any:
        """Make a JSON-RPC call and return its result. Raise RuntimeError with the node's message on error."""
        body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params}).encode()
        request = urllib.request.Request(self.url, body, {"content-type": "application/json"})
        with urllib.request.urlopen(request, timeout=CALL_S_MAX) as response:
            reply = json.load(response)
        if "error" in reply:
            raise RuntimeError(f"{method}: {reply['error']['message']}")
        return reply["result"]

    def kill_leader(self) -> dict[str, Any]:
        """SIGKILL the leader and return the new one as `{group, epoch, took_ms, …}`.

        Raises:
            RuntimeError: If there is no leader, or no new one is elected in time.
        """
        command = [*_COMMAND, "leader", "kill", "--name", self.name, "--json"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=LEADER_S_MAX, check=False)
        if done.returncode:
            raise RuntimeError(done.stderr.strip())
        leader: dict[str, Any] = json.loads(done.stdout)
        return leader


_COMMAND = (str(Path(sys.executable).with_name("flashblocks")),)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Register the ini option `flashblocks_up`."""
    parser.addini("flashblocks_up", "options passed to `flashblocks up` to start the test chain", default=UP_DEFAULT)


@pytest.fixture(scope="session")
def flashblocks(request: pytest.FixtureRequest) -> Iterator[Chain]:
    """A chain for this test session, on free ports. It stops with the session, even if pytest is killed."""
    name = f"test-{os.getpid()}"
    command = [*_COMMAND, "up", "--name", name, "--json", *shlex.split(request.config.getini("flashblocks_up"))]
    with (
        tempfile.TemporaryFile("w+") as stderr,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=stderr, text=True) as up,
    ):
        try:
            yield Chain(name, _read_endpoints(up, stderr))
        finally:
            up.terminate()
            up.wait(STOP_S_MAX)


@pytest.fixture
def flashblocks_clean(flashblocks: Chain) -> Iterator[Chain]:
    """The session's chain, rewound after the test to its state before the test."""
    snapshot = flashblocks.call("evm_snapshot")
    yield flashblocks
    flashblocks.call("evm_revert", snapshot)


def _read_endpoints(up: subprocess.Popen[str], stderr: TextIO) -> dict[str, Any]:
    """Read the `endpoints.json` that ``flashblocks up --json`` prints once the chain is running."""
    assert up.stdout is not None
    text = ""
    for line in up.stdout:
        text += line
        if line.startswith("}"):
            endpoints: dict[str, Any] = json.loads(text)
            return endpoints
    up.wait(STOP_S_MAX)
    stderr.seek(0)
    raise RuntimeError(f"the chain did not start: {stderr.read()}")
