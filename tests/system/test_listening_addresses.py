"""The ports that a cluster, Ray included, opens on a machine with a default route, and next to another cluster."""

import json
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from flashblocks.actors.cluster.endpoints import WELL_KNOWN_ADDRESSES
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE
from tests.system.command_line import FLASHBLOCKS, flashblocks
from tests.system.namespaces import loopback_only, machine_and_neighbour

pytestmark = [pytest.mark.cluster, pytest.mark.release]

RPC_STREAM_AND_INGRESS = {8545, 8550, 8080}


@pytest.mark.parametrize(("options", "exposed"), [((), set()), (("--host", "0.0.0.0"), RPC_STREAM_AND_INGRESS)])
def test_only_documented_ports_listen_beyond_loopback(options: tuple[str, ...], exposed: set[int]) -> None:
    with machine_and_neighbour() as (machine, _):
        try:
            found = machine.run(
                FLASHBLOCKS, "up", "--name", "listens", "--groups", "1", "--proxies", "1", "--detach", *options
            )
            offset = int(re.search(r":(\d+545)\b", found)[1]) - 8545  # depends on the other clusters on this machine
            assert machine.exposed_ports() == {port + offset for port in exposed}
        finally:
            machine.run(FLASHBLOCKS, "down", "--name", "listens", check=False)


def test_chain_beyond_loopback_keeps_its_generated_keys_private_and_in_its_backup(tmp_path) -> None:
    def run(*words):
        return json.loads(machine.run(FLASHBLOCKS, *words, "--name", "keys", "--json"))

    up = ("up", "--host", "0.0.0.0", "--groups", "1", "--proxies", "1", "--detach", "--data-dir")
    with loopback_only() as machine:
        try:
            accounts = run(*up, tmp_path / "data")["accounts"]
            assert not {each["address"].lower() for each in accounts} & WELL_KNOWN_ADDRESSES
            run("backup", tmp_path / "backup")
            key = accounts[0]["private_key"][2:].encode()
            copies = [path for path in tmp_path.rglob("*") if path.is_file() and key in path.read_bytes()]
            assert {path.name for path in copies} == {"accounts.json", "endpoints.json"}
            assert {path.stat().st_mode & 0o777 for path in copies} == {0o600}
            machine.run(FLASHBLOCKS, "down", "--name", "keys")
            machine.run(FLASHBLOCKS, "restore", tmp_path / "backup", "--data-dir", tmp_path / "restored")
            assert run(*up, tmp_path / "restored")["accounts"] == accounts
            run("load", "--tps", "5", "--duration", "1")
        finally:
            machine.run(FLASHBLOCKS, "down", "--name", "keys", check=False)


@pytest.mark.parametrize("name", ["default", "named"])
def test_clusters_of_two_run_roots_that_start_together_get_different_ports(name, private_run_root):
    roots = [private_run_root / each for each in "ab"]  # as two users have
    options = ("--detach", "--json", "--no-page", "--groups", "1", "--proxies", "1")

    def run(root, *words):
        return machine.run("env", f"{ROOT_VARIABLE}={root}", FLASHBLOCKS, *words, "--name", name)

    with loopback_only() as machine:
        try:
            with ThreadPoolExecutor() as threads:
                started = list(threads.map(lambda root: json.loads(run(root, "up", *options)), roots))
        finally:
            for root in roots:
                flashblocks("down", "--name", name, root=root, check=False)
    assert started[0]["rpc"]["http"] != started[1]["rpc"]["http"]
