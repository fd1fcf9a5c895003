"""What a release has stored opens whole, and takes this one's options; programs written then find what they use."""

import asyncio
import json
import os
import re
import tarfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from flashblocks.actors.cluster.run_directory import run_root
from flashblocks.wire.jwt import create_token, read_secret
from tests.promises.survey import keys, known_methods, missing, released, servers
from tests.system.command_line import flashblocks
from tests.waiting import wait_until

STORED = Path(__file__).with_name("stored")
NAME = f"old-{os.getpid()}"
OPTIONS = ("--rewindable", "--log-level", "warn", "--trusted-proxy-addresses", "10.0.0.9")
EXTRA_OPTIONS = {
    # A chain from before Jovian schedules that upgrade and the next.
    "data-3ee4a56": ("--upgrade", "jovian@+10m", "--upgrade", "karst@+20m"),
    "data-6bcfbdb-200ms": ("--block-time", "0.2"),
}
pytestmark = [pytest.mark.cluster, pytest.mark.timeout(400)]
on_one = pytest.mark.parametrize("opened", ["data-224e1ef"], indirect=True)
"""What programs are promised has nothing to do with whose data it is."""


class Opened(NamedTuple):
    """A cluster on a copy of a release's data directory."""

    root: Path
    data_dir: Path
    endpoints: dict[str, Any]
    told: dict[str, Any]

    def call(self, method: str, *parameters: Any) -> Any:
        body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": parameters}).encode()
        request = urllib.request.Request(self.endpoints["rpc"]["http"], body, {"Content-Type": "application/json"})
        with urllib.request.urlopen(request, timeout=30) as response:
            return json.load(response)["result"]

    def printed(self, *words: str) -> list[Any]:
        """What a command prints with `--json`: one value, or one a line."""
        text = flashblocks(*words, "--json", "--name", NAME, root=self.root, check=False).stdout
        try:
            return [json.loads(text)]
        except ValueError:
            return [json.loads(line) for line in text.splitlines()]


@pytest.fixture(scope="module", params=sorted(path.name.removesuffix(".tar.xz") for path in STORED.glob("*.tar.xz")))
def opened(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Opened]:
    data_dir = tmp_path_factory.mktemp("stored")
    with tarfile.open(STORED / f"{request.param}.tar.xz") as archive:
        archive.extractall(data_dir, filter="data")
    root = run_root()
    try:
        words = (
            "--groups",
            "1",
            "--proxies",
            "1",
            "--data-dir",
            str(data_dir),
            *OPTIONS,
            *EXTRA_OPTIONS.get(request.param, ()),
        )
        up = flashblocks("up", "--name", NAME, *words, "--detach", "--json", root=root)
        told = json.loads((STORED / f"{request.param}.json").read_bytes())
        yield Opened(root, data_dir, json.loads(up.stdout), told)
    finally:
        flashblocks("down", "--name", NAME, root=root, check=False)


def test_every_block_and_balance_is_there_and_the_chain_goes_on(opened: Opened) -> None:
    for number, told in opened.told["blocks"].items():
        block = opened.call("eth_getBlockByNumber", hex(int(number)), False)
        assert f"{block['hash']} {len(block['transactions'])}" == told
    last = hex(max(map(int, opened.told["blocks"])))
    for address, balance in opened.told["balances"].items():
        assert opened.call("eth_getBalance", address, last) == balance
    wait_until(lambda: int(opened.call("eth_blockNumber"), 16) > int(last, 16), "a new block")


def test_what_later_releases_write_beside_a_chain_is_added(opened: Opened) -> None:
    assert {"rollup.json", "l1-chain.json"} <= {path.name for path in opened.data_dir.iterdir()}


@on_one
def test_every_rpc_method_of_an_earlier_release_is_known(opened: Opened) -> None:
    secret = read_secret(Path(opened.endpoints["jwt_secret"]).read_text())

    async def ask() -> dict[str, list[str]]:
        urls, token = servers(opened.endpoints), create_token(secret, time.time())
        return {name: await known_methods(urls[name], names.split(), token) for name, names in released("rpc").items()}

    assert missing("rpc", asyncio.run(ask())) == {}


COMMANDS = {
    "status": (),
    "leader show": (),
    "load": ("--tps", "5", "--duration", "1"),
    "watch": ("--count", "12"),
    "drop": ("0x" + "11" * 32,),
}


@on_one
@pytest.mark.parametrize("command", COMMANDS)
def test_every_key_of_an_earlier_release_is_printed(opened: Opened, command: str) -> None:
    found: dict[str, set[str]] = {}
    for value in opened.printed(*command.split(), *COMMANDS[command]):
        kind = value.get("kind", "") if isinstance(value, dict) else ""
        found.setdefault(f"{command} {kind}".strip(), set()).update(keys(value))
    gone = {name: words for name, words in missing("json", found).items() if name.startswith(command)}
    assert gone == {}


@on_one
def test_endpoints_json_names_what_it_always_did(opened: Opened) -> None:
    assert "up" not in missing("json", {"up": keys(opened.endpoints)})


@on_one
def test_released_metrics_are_exported_with_their_types(opened):
    exported = {}

    def all_exported():
        text = flashblocks("metrics", "--name", NAME, root=opened.root).stdout
        for name, kind in re.findall(r"^# TYPE (\S+) (\S+)", text, re.MULTILINE):
            exported.setdefault(kind, set()).add(name)
        return not missing("metrics", exported)

    with suppress(AssertionError):  # some metrics appear with the first block
        wait_until(all_exported, "all metrics are exported")
    assert missing("metrics", exported) == {}
