"""A pytest plugin for suites of users: a chain with leaders that can die, started once, the same for every test.

Fixtures: `flashblocks`, the running chain, and `flashblocks_clean`, the same one taken back after the test. How it is
started says `flashblocks_up` in the ini file: options of ``flashblocks up``.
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
    """A funded account of the chain; everybody knows its key."""

    address: str
    private_key: str


class Chain:
    """A running chain, as tests need it."""

    def __init__(self, name: str, endpoints: dict[str, Any]) -> None:
        self.name, self.endpoints = name, endpoints
        self.url: str = endpoints["rpc"]["http"]
        self.ws_url: str = endpoints["rpc"]["ws"]
        self.stream_urls: list[str] = endpoints["stream"]
        self.chain_id: int = endpoints["chain_id"]
        self.accounts = [Account(each["address"], each["private_key"]) for each in endpoints["accounts"]]

    def call(self, method: str, *params: Any) -> Any:
        """One JSON-RPC call; raises RuntimeError with the node's words."""
        body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params}).encode()
        request = urllib.request.Request(self.url, body, {"content-type": "application/json"})
        with urllib.request.urlopen(request, timeout=CALL_S_MAX) as response:
            reply = json.load(response)
        if "error" in reply:
            raise RuntimeError(f"{method}: {reply['error']['message']}")
        return reply["result"]

    def kill_leader(self) -> dict[str, Any]:
        """SIGKILL the leader now; returns who leads after it: `{group, epoch, took_ms, …}`."""
        command = [*_COMMAND, "leader", "kill", "--name", self.name, "--json"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=LEADER_S_MAX, check=False)
        if done.returncode:
            raise RuntimeError(done.stderr.strip())
        leader: dict[str, Any] = json.loads(done.stdout)
        return leader


_COMMAND = (str(Path(sys.executable).with_name("flashblocks")),)


def pytest_addoption(parser: pytest.Parser) -> None:
    """The one setting."""
    parser.addini("flashblocks_up", "options of `flashblocks up` for the chain of the tests", default=UP_DEFAULT)


@pytest.fixture(scope="session")
def flashblocks(request: pytest.FixtureRequest) -> Iterator[Chain]:
    """A chain of this session's own, on free ports; it ends with the session, also when that is killed."""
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
    """The same chain; what the test does to it is taken back afterwards."""
    snapshot = flashblocks.call("evm_snapshot")
    yield flashblocks
    flashblocks.call("evm_revert", snapshot)


def _read_endpoints(up: subprocess.Popen[str], stderr: TextIO) -> dict[str, Any]:
    """`endpoints.json`, printed when the chain runs."""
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
