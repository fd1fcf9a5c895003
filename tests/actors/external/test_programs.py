"""Command lines for external binaries: templates for known binaries, and custom commands with placeholders."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from flashblocks.actors.cluster.plan import ClusterOptions, ComponentPlan, OptionsError, build_plan
from flashblocks.actors.cluster.ports import cluster_ports
from flashblocks.actors.cluster.storage.data_directory import prepare_data_directory
from flashblocks.actors.external.gossip import node_key, peer_id
from flashblocks.actors.external.programs import KNOWN_PROGRAMS, executable_in_spec, program_for, spec_for_group
from flashblocks.actors.local.start import start


def plan_with(**binaries: str) -> dict[str, ComponentPlan]:
    options = ClusterOptions(
        groups=3, seats={component.replace("_", "-"): [spec] for component, spec in binaries.items()}
    )
    options.check()
    ports = cluster_ports(groups=3, proxies=2, rpc_nodes=1, ingresses=1)
    return {each.actor_name: each for each in build_plan(options, ports, Path("/data"))}


def test_known_program_needs_only_its_path() -> None:
    plan = plan_with(op_node="/opt/op-node", fallback_el="0,2=/opt/geth")
    command = plan["sequencer-1/op-node"].settings["program"]["command"]
    assert command[0] == "/opt/op-node"
    assert {"--rpc.port=9645", "--l2=http://127.0.0.1:8181", "--l1=http://127.0.0.1:8500"} <= set(command)
    assert "l1/l1" in plan
    programs = ["program" in plan[f"sequencer-{group}/fallback-el"].settings for group in range(3)]
    assert programs == [True, False, True]


def test_custom_command_placeholders_are_expanded() -> None:
    plan = plan_with(rollup_boost="/opt/boost --l2 '{l2_url}' --port {engine_port}")
    assert plan["sequencer-0/rollup-boost"].settings["program"]["command"] == [
        *("/opt/boost", "--l2", "http://127.0.0.1:8551", "--port", "8081"),
    ]
    assert "l1/l1" not in plan


@pytest.mark.parametrize("spec", ["/opt/op-node", "/opt/op-node --interop.dependency-set={dependency_set}"])
def test_op_node_gets_a_dependency_set_also_in_a_directory_that_lacks_one(spec: str, tmp_path: Path) -> None:
    options = ClusterOptions(chain_id=77, seats={"op-node": [spec]}, upgrades={"lagoon": 2_000})
    plan = build_plan(options, cluster_ports(**options.counts), tmp_path)
    command = next(each for each in plan if each.component == "op-node").settings["program"]["command"]
    path = Path(dict(word.split("=", 1) for word in command if "=" in word)["--interop.dependency-set"])
    for _ in ("new", "existing"):
        prepare_data_directory(tmp_path, options, 1_000)
        assert json.loads(path.read_bytes()) == {"dependencies": {"77": {}}}
        path.unlink()


def test_remote_program_gets_a_relay_and_a_suggested_command() -> None:
    plan = plan_with(op_node="1=http://127.0.0.1:7545", fallback_el="http://127.0.0.1:18545,http://127.0.0.1:18551")
    op_node = plan["sequencer-1/op-node"].settings["program"]
    assert op_node["command"][2:] == ["-m", "flashblocks.actors.external.relay", "127.0.0.1:9645=127.0.0.1:7545"]
    assert op_node["awaited"].startswith("op-node --l1=http://127.0.0.1:8500 ")
    assert {"--rpc.port=7545", "--l2=http://127.0.0.1:8181"} <= set(op_node["awaited"].split())
    geth = plan["sequencer-0/fallback-el"].settings["program"]["awaited"]
    assert " && geth --datadir=" in geth and "--authrpc.port=18551" in geth and "--http.port=18545" in geth
    assert "program" not in plan["sequencer-0/op-node"].settings


@pytest.mark.parametrize(
    ("component", "spec"),
    [("builder", "http://a:1"), ("op_node", "http://a:1,http://a:2"), ("fallback_el", "http://a:1")],
)
def test_rejects_wrong_number_of_remote_addresses(component: str, spec: str) -> None:
    with pytest.raises(OptionsError, match="--op-node http://HOST:PORT, or --fallback-el"):
        plan_with(**{component: spec})


def test_rejects_credentials_that_the_relay_would_drop() -> None:
    with pytest.raises(OptionsError, match="cannot send a URL's user and password"):
        plan_with(op_node="http://team:secret@a:1")


def test_unknown_placeholder_error_lists_known_ones() -> None:
    with pytest.raises(OptionsError, match=r"unknown placeholder 'no_such'; known: .*rpc_port"):
        plan_with(op_node="x --port {no_such}")


@pytest.mark.parametrize("component", sorted(KNOWN_PROGRAMS))
def test_every_component_has_a_default_command(component: str) -> None:
    specs = {"op_node": "/opt/op-node", component.replace("-", "_"): "/opt/program"}
    programs = [each.settings["program"] for each in plan_with(**specs).values() if each.component == component]
    assert programs and all(one["command"][0] == "/opt/program" and "{" not in one["url"] for one in programs)


def test_file_name_selects_the_known_program() -> None:
    assert program_for("fallback-el", "/opt/op-reth")[0] is KNOWN_PROGRAMS["fallback-el"]["reth"]
    assert program_for("fallback-el", "/opt/client")[0] is KNOWN_PROGRAMS["fallback-el"]["geth"]


def test_batcher_gets_all_groups_and_requires_external_op_nodes() -> None:
    command = plan_with(op_node="/opt/op-node", batcher="/opt/op-batcher")["batcher/batcher"].settings["program"][
        "command"
    ]
    assert "--rollup-rpc=http://127.0.0.1:9545,http://127.0.0.1:9645,http://127.0.0.1:9745" in command
    with pytest.raises(OptionsError, match="for every group"):
        plan_with(op_node="0,1=/opt/op-node", batcher="/opt/op-batcher")


def test_programs_can_differ_per_group() -> None:
    assert [spec_for_group(["/all", "1,2=/some", "2=/one {host}"], group) for group in range(3)] == [
        "/all",
        "/some",
        "/one {host}",
    ]
    assert spec_for_group(["1=/a"], 0) == ""


def test_first_op_conductor_bootstraps_and_op_nodes_gossip() -> None:
    plan = plan_with(conductor="/opt/op-conductor", op_node="/opt/op-node")
    programs = [plan[f"sequencer-{group}/conductor"].settings["program"] for group in range(3)]
    bootstrap = [next(word for word in one["command"] if "bootstrap" in word) for one in programs]
    assert bootstrap == ["--raft.bootstrap=true", "--raft.bootstrap=false", "--raft.bootstrap=false"]
    members = {"sequencer-1": "127.0.0.1:5150", "sequencer-2": "127.0.0.1:5250"}
    founding = {"rpc_url": "http://127.0.0.1:8547", "op_node_url": "http://127.0.0.1:9545", "members": members}
    assert [one["founding"] for one in programs] == [founding, None, None]
    command = plan["sequencer-0/op-node"].settings["program"]["command"]
    peers = ",".join(f"/ip4/127.0.0.1/tcp/{9222 + 100 * n}/p2p/{peer_id(node_key(n))}" for n in (1, 2))
    assert {"--p2p.disable=false", f"--p2p.static={peers}"} <= set(command)
    assert not plan["sequencer-0/rollup-boost"].settings["commit_required"]


def require_program(name: str) -> str:
    path = shutil.which(name)
    if path is None:
        pytest.skip(f"no {name} on the PATH")
    return path


@pytest.mark.extended
def test_peer_id_matches_op_node() -> None:
    result = subprocess.run(
        [require_program("op-node"), "p2p", "priv2id"],
        input=node_key(0).hex(),
        capture_output=True,
        text=True,
        check=True,
    )
    assert result.stdout.strip() == peer_id(node_key(0))


@pytest.mark.extended
@pytest.mark.parametrize("name", ["op-node", "op-geth", "op-conductor", "op-batcher"])
def test_known_commands_use_only_supported_flags(name: str) -> None:
    path = require_program(name)
    component = {"op-geth": "fallback-el", "op-conductor": "conductor", "op-batcher": "batcher"}.get(name, name)
    help_text = subprocess.run([path, "--help"], capture_output=True, text=True, check=False).stdout
    help_text += "--p2p.priv.raw"  # a hidden op-node flag
    plans = plan_with(**{"op_node": "op-node", component.replace("-", "_"): path}).values()
    command = next(each for each in plans if each.component == component).settings["program"]["command"]
    assert [word for word in command[1:] if word.partition("=")[0] not in help_text] == []


def test_rejects_unknown_group() -> None:
    with pytest.raises(OptionsError, match="there is only group 0"):
        ClusterOptions(groups=1, seats={"fallback-el": ["3=/opt/geth"]}).check()
    with pytest.raises(OptionsError, match="groups 0 to 2"):
        ClusterOptions(groups=3, seats={"op-node": ["/opt/op-node", "0,3=/opt/op-node"]}).check()


@pytest.mark.parametrize(
    ("spec", "program"),
    [
        ("/opt/geth", "/opt/geth"),
        ("0,2=./op-node", "./op-node"),
        ("1=geth {rpc_port}", "geth"),
        ("http://a:1", ""),
    ],
)
def test_extracts_executable_from_spec(spec: str, program: str) -> None:
    assert executable_in_spec(spec) == program


def test_missing_executable_is_reported_before_startup(tmp_path: Path) -> None:
    options = ClusterOptions(name="missing-binary", groups=1, seats={"op-node": ["/nowhere/op-node"]})
    with pytest.raises(OptionsError, match="/nowhere/op-node: program not found or not executable"):
        start(options, tmp_path, 0.0)
    assert not list(tmp_path.iterdir())


def test_external_geth_does_not_listen_for_peers() -> None:
    programs = plan_with(fallback_el="/opt/geth")["sequencer-0/fallback-el"].settings["program"]
    assert programs["files"] == {"geth.toml": '[Node.P2P]\nListenAddr = ""\n'}
    assert "--nat=none" in programs["command"]
    assert any(word.startswith("--config=") and word.endswith("/fallback-el/geth.toml") for word in programs["command"])
