"""Data directories and backups of earlier releases open intact, and a cluster offers the released interface."""

import asyncio
import json
import os
import re
import time
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from flashblocks.actors.cluster.run_directory import run_root
from flashblocks.wire.jwt import create_token, read_secret
from tests.promises.survey import keys, known_methods, missing, missing_keys, released, servers
from tests.support.archives import unpack
from tests.support.waiting import wait_until
from tests.system.command_line import flashblocks, running_cluster

STORED = Path(__file__).with_name("stored")
SAMPLES = sorted(path.name.removesuffix(".tar.xz") for path in STORED.glob("*.tar.xz"))
NAME = f"old-{os.getpid()}"
OPTIONS = ("--dev", "--log-level", "warn", "--trusted-proxy-addresses", "10.0.0.9")
EXTRA_OPTIONS = {
    # A chain from before Jovian schedules that upgrade and the next.
    "data-3ee4a56": ("--upgrade", "jovian@+10m", "--upgrade", "karst@+20m"),
    "data-6bcfbdb-200ms": ("--block-time", "0.2"),
    "data-format4-200ms": ("--block-time", "0.2"),  # with a checkpoint, and blocks after it
}
pytestmark = [pytest.mark.extended, pytest.mark.cluster, pytest.mark.timeout(400)]
on_one_release = pytest.mark.parametrize("cluster", ["data-224e1ef"], indirect=True)
"""The interface does not depend on the data, so it is checked on one data directory."""


class StoredCluster(NamedTuple):
    """A cluster on a copy of a release's data directory."""

    root: Path
    data_dir: Path
    endpoints: dict[str, Any]
    expected: dict[str, Any]

    def call(self, method: str, *parameters: Any) -> Any:
        body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": parameters}).encode()
        request = urllib.request.Request(self.endpoints["rpc"]["http"], body, {"Content-Type": "application/json"})
        with urllib.request.urlopen(request, timeout=30) as response:
            return json.load(response)["result"]

    def printed(self, *words: str) -> list[Any]:
        """Run a command with `--json`, and return the value or the JSON lines that it prints."""
        text = flashblocks(*words, "--json", "--name", NAME, root=self.root, check=False).stdout
        try:
            return [json.loads(text)]
        except ValueError:
            return [json.loads(line) for line in text.splitlines()]


@pytest.fixture(scope="module", params=SAMPLES)
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[StoredCluster]:
    data_dir = tmp_path_factory.mktemp("stored")
    unpack(STORED / f"{request.param}.tar.xz", data_dir)
    root = run_root()
    if request.param.startswith("backup"):
        backup, data_dir = data_dir, tmp_path_factory.mktemp("restored")
        flashblocks("restore", str(backup), "--data-dir", str(data_dir), root=root)
    options = ("--groups", 1, "--proxies", 1, "--data-dir", data_dir, *OPTIONS, *EXTRA_OPTIONS.get(request.param, ()))
    with running_cluster(*options, name=NAME) as started:
        expected = json.loads((STORED / f"{request.param}.json").read_bytes())
        yield StoredCluster(root, data_dir, started.endpoints, expected)


def test_blocks_and_balances_are_intact_and_the_chain_continues(cluster: StoredCluster) -> None:
    for number, expected in cluster.expected["blocks"].items():
        block = cluster.call("eth_getBlockByNumber", hex(int(number)), False)
        assert f"{block['hash']} {len(block['transactions'])}" == expected
    last = hex(max(map(int, cluster.expected["blocks"])))
    for address, balance in cluster.expected["balances"].items():
        assert cluster.call("eth_getBalance", address, last) == balance
    wait_until(lambda: int(cluster.call("eth_blockNumber"), 16) > int(last, 16), "a new block")


def test_state_can_be_edited(cluster: StoredCluster) -> None:
    account = "0x" + "ed" * 20
    cluster.call("hardhat_setCode", account, "0x6001")
    assert cluster.call("eth_getCode", account, "latest") == "0x6001"


def test_config_files_of_later_releases_are_added(cluster: StoredCluster) -> None:
    assert {"rollup.json", "l1-chain.json"} <= {path.name for path in cluster.data_dir.iterdir()}


@on_one_release
def test_released_rpc_methods_exist(cluster: StoredCluster) -> None:
    secret = read_secret(Path(cluster.endpoints["jwt_secret"]).read_text())

    async def ask() -> dict[str, list[str]]:
        urls, token = servers(cluster.endpoints), create_token(secret, time.time())
        return {name: await known_methods(urls[name], names.split(), token) for name, names in released("rpc").items()}

    assert missing("rpc", asyncio.run(ask())) == {}


COMMANDS = {
    "status": (),
    "leader show": (),
    "load": ("--tps", "5", "--duration", "1"),
    "watch": ("--count", "12"),
    "drop": ("0x" + "11" * 32,),
}


@on_one_release
@pytest.mark.parametrize("command", COMMANDS)
def test_released_json_keys_are_printed(cluster: StoredCluster, command: str) -> None:
    found: dict[str, set[str]] = {}
    for value in cluster.printed(*command.split(), *COMMANDS[command]):
        kind = value.get("kind", "") if isinstance(value, dict) else ""
        found.setdefault(f"{command} {kind}".strip(), set()).update(keys(value))
    gone = {name: words for name, words in missing("json", found).items() if name.startswith(command)}
    assert gone == {}


@pytest.mark.parametrize("cluster", ["data-77b6e22"], indirect=True)
def test_released_json_keys_of_operations_are_printed(cluster: StoredCluster, tmp_path: Path) -> None:
    operations = {
        "env": (),
        "backup": (str(tmp_path / "backup"),),
        "scale": ("--proxies", "2"),
        "rotate-secrets": (),
    }
    for command, words in operations.items():
        assert not missing_keys(command, cluster.printed(command, *words)[0])
    words = ("restore", str(tmp_path / "backup"), "--data-dir", str(tmp_path / "restored"), "--json")
    assert not missing_keys("restore", json.loads(flashblocks(*words, root=cluster.root).stdout))


@on_one_release
def test_endpoints_json_has_the_released_keys(cluster: StoredCluster) -> None:
    assert not missing_keys("up", cluster.endpoints)


@on_one_release
def test_released_metrics_are_exported_with_their_types(cluster):
    exported = {}
    with pytest.raises(KeyError):  # the counters of errors and of calls to peers appear with the first one
        cluster.call("eth_getBalance", "no address")
    cluster.call("txpool_status")

    def all_exported():
        text = flashblocks("metrics", "--name", NAME, root=cluster.root).stdout
        for name, kind in re.findall(r"^# TYPE (\S+) (\S+)", text, re.MULTILINE):
            exported.setdefault(kind, set()).add(name)
        return not missing("metrics", exported)

    with suppress(AssertionError):  # some metrics appear with the first block
        wait_until(all_exported, "all metrics are exported")
    assert missing("metrics", exported) == {}
