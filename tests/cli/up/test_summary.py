"""The summary of `up` has what a new user needs, and fits half of an 80 × 24 screen."""

from pathlib import Path

import pytest

from flashblocks.actors.cluster.endpoints import describe_endpoints
from flashblocks.actors.cluster.plan import ClusterOptions, build_plan
from flashblocks.actors.cluster.ports import cluster_ports
from flashblocks.cli.up.summary import format_summary


def summary(**fields):
    options = ClusterOptions(**fields)
    plan = build_plan(options, cluster_ports(**options.counts, offset=2000), Path("/d"))
    endpoints = describe_endpoints(options, plan, pids={}, restarts={}, data_dir=Path("/d"), chain={})
    return format_summary(endpoints, options.rewindable)


@pytest.mark.parametrize("size", [{}, {"groups": 9, "proxies": 9, "rpc_nodes": 9}])
def test_summary_is_complete_and_short(size):
    lines = summary(name="two", **size)
    assert len(lines) <= 12
    assert max(map(len, lines)) <= 80
    for wanted in (
        "http://127.0.0.1:10545",
        "web3.py and ethers wait 2 s per send here: use /public or --dev",
        "chain id   901",
        "ws://127.0.0.1:10550/ws",
        "http://127.0.0.1:10090",
        "0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266",
        "0xac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80",
        "flashblocks leader kill --name two",
    ):
        assert wanted in "\n".join(lines)


@pytest.mark.parametrize("fields", [{"rewindable": True}, {"block_time_s": 0.2}, {"rpc_nodes": 0}])
def test_summary_names_no_library_if_no_send_waits(fields):
    assert "web3.py" not in "".join(summary(**fields))


def test_summary_of_a_single_group_without_rpc_node():
    lines = summary(groups=1, rpc_nodes=0, page=False)
    assert "  RPC        none (--rpc-nodes 0)" in lines
    assert lines[-1] == "  try next   flashblocks watch"
    assert "live page" not in "".join(lines)
