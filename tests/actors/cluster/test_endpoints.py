"""The documented structure of endpoints.json, for the default cluster."""

import json
import time
from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.cluster.endpoints import checksum_address, describe_endpoints
from flashblocks.actors.cluster.plan import ClusterOptions, build_plan
from flashblocks.actors.cluster.ports import cluster_ports
from flashblocks.actors.cluster.process_registry import Restarts
from flashblocks.actors.component.chain_files import CHAIN_FILE, read_cluster_run_id
from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.actors.links.jsonrpc.hedging import PeerGroup


def default_endpoints() -> dict[str, Any]:
    options = ClusterOptions()
    plan = build_plan(options, cluster_ports(groups=5, proxies=2, rpc_nodes=1, ingresses=1), Path("/data"))
    pids = {each.actor_name: 1000 + number for number, each in enumerate(plan)}
    found = describe_endpoints(
        options,
        plan,
        pids=pids,
        restarts={"sequencer-1/builder": Restarts(2)},
        data_dir=Path("/data"),
        chain={"genesis_hash": "0xaa"},
    )
    return json.loads(found.encode())


def test_default_endpoints_have_documented_keys() -> None:
    found = default_endpoints()
    assert (found["name"], found["chain_id"]) == ("default", 901)
    assert found["rpc"] == {"http": "http://127.0.0.1:8545", "ws": "ws://127.0.0.1:8545"}
    assert found["stream"] == ["ws://127.0.0.1:8550/ws", "ws://127.0.0.1:8560/ws"]
    assert [group["name"] for group in found["groups"]] == [f"sequencer-{index}" for index in range(5)]
    first = found["groups"][0]["actors"]
    assert {name: set(entry) - set(Restarts.__struct_fields__) for name, entry in first.items()} == {
        "op-node": {"pid", "rpc"},
        "conductor": {"pid", "rpc", "ws", "raft"},
        "rollup-boost": {"pid", "engine", "debug", "health", "ws"},
        "builder": {"pid", "engine", "rpc", "ws"},
        "fallback-el": {"pid", "engine", "rpc"},
    }
    assert found["groups"][1]["actors"]["builder"]["restarts"] == 2
    assert found["genesis_hash"] == "0xaa"
    assert [proxy["name"] for proxy in found["proxies"]] == ["proxy-0", "proxy-1"]


def test_run_id_is_that_of_the_data_directory(tmp_path: Path) -> None:
    (tmp_path / CHAIN_FILE).write_text(json.dumps({"genesis_hash": "0xaa"}))
    assert default_endpoints()["run_id"] == read_cluster_run_id(tmp_path).hex() != ""


def test_peers_have_the_names_of_their_components(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flashblocks.actors.component.fault_times._Process.run_dir", tmp_path)
    pools = PeerGroup("pool", RpcClient, time.monotonic)
    assert pools.name_of("http://127.0.0.1:8743") == "pool 127.0.0.1:8743"
    (tmp_path / "endpoints.json").write_text(json.dumps(default_endpoints()))
    found = [pools.name_of(f"http://127.0.0.1:{port}") for port in (8743, 8544, 8080, 1)]
    assert found == ["sequencer-2/builder", "sequencer-0/fallback-el", "ingress-0", "pool 127.0.0.1:1"]


def test_accounts_are_checksummed_development_accounts() -> None:
    accounts = default_endpoints()["accounts"]
    assert len(accounts) == 10
    assert accounts[0] == {
        "address": "0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266",
        "private_key": "0xac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80",
    }


def test_checksums_match_eip_55_examples() -> None:
    for text in (
        "0x5aAeb6053F3E94C9b9A09f33669435E7Ef1BeAed",
        "0xfB6916095ca1df60bB79Ce92cE3Ea74c37c5d359",
        "0xdbF03B407c01E7cD3CBea99509d93f8DDDC8C6FB",
        "0xD1220A0cf47c7B9Be7A2E6BA89F429762e7b9aDb",
    ):
        assert checksum_address(bytes.fromhex(text[2:])) == text


def test_rpc_is_null_without_rpc_node() -> None:
    options = ClusterOptions(rpc_nodes=0)
    plan = build_plan(options, cluster_ports(groups=5, proxies=2, rpc_nodes=0, ingresses=1), Path("/data"))
    pids = {each.actor_name: 1 for each in plan}
    assert describe_endpoints(options, plan, pids=pids, restarts={}, data_dir=Path("/data"), chain={}).rpc is None
