"""The printed code snippets are valid and use this cluster's addresses."""

from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.cluster.endpoints import describe_endpoints
from flashblocks.actors.cluster.plan import ClusterOptions, build_plan
from flashblocks.actors.cluster.ports import cluster_ports
from flashblocks.cli import snippets


@pytest.fixture
def endpoints() -> dict[str, Any]:
    options = ClusterOptions(name="two", groups=2)
    plan = build_plan(options, cluster_ports(groups=2, proxies=2, rpc_nodes=1, ingresses=1, offset=1000), Path("/d"))
    pids = {each.actor_name: 1 for each in plan}
    return describe_endpoints(options, plan, pids=pids, restarts={}, data_dir=Path("/d"), chain={})


def test_web3_snippet_compiles_and_uses_cluster_url(endpoints: dict[str, Any]) -> None:
    script = "\n".join(line.removeprefix("  ") for line in snippets.web3_py_snippet(endpoints).splitlines()[1:])
    compile(script, "snippet", "exec")
    assert "http://127.0.0.1:9545" in script
    assert '"chainId": 901' in script


def test_the_introduction_names_everything_a_user_needs(endpoints: dict[str, Any]) -> None:
    text = snippets.introduction(endpoints)
    for wanted in (
        "chain id     901",
        "ws://127.0.0.1:9550/ws",
        "ws://127.0.0.1:9560/ws",
        "0x2a871d0798f97d79848a013d4936a73bf4cc922c825d33c1cf7073dff6d409c6",
        "viem",
        'url: "http://127.0.0.1:9545"',
        "sequencer-1",
    ):
        assert wanted in text


def test_no_snippets_without_rpc_node(endpoints: dict[str, Any]) -> None:
    text = snippets.introduction({**endpoints, "rpc": None})
    assert "web3" not in text
    assert "none (--rpc-nodes 0)" in text
