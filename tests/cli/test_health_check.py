"""The container's health check follows the options of `up`. `tests/deployment` runs it in the image."""

import asyncio
import json
import tempfile
from contextlib import ExitStack

import msgspec
import pytest
import structlog

from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, RunState, claim_name
from flashblocks.actors.links.jsonrpc.server import Probes, RpcServer
from flashblocks.cli.health_check import check


@pytest.fixture
def up(tmp_path):
    (tmp_path / "cmdline").write_bytes(b"python\0/usr/local/bin/flashblocks\0up\0--host\x000.0.0.0\0")
    return tmp_path / "cmdline"


@pytest.fixture
def claim(monkeypatch):
    """Yield a function that creates the run directory of a running cluster."""
    with tempfile.TemporaryDirectory(dir="/tmp") as root, ExitStack() as stack:  # short, for the socket paths
        monkeypatch.setenv(ROOT_VARIABLE, root)

        def create(name, started_at):
            claimed = claim_name(name)
            stack.callback(claimed.release)
            facts = {"marker": claimed.marker, "supervisor_pid": 0, "data_dir": "", "temporary_data": True, "ports": ()}
            claimed.directory.state.write_bytes(
                msgspec.json.encode(RunState(name=name, started_at=started_at, **facts))
            )
            return claimed.directory

        yield create


async def test_rpc_node_of_the_first_cluster_decides_on_any_port(up, claim):
    assert check(up) == (False, "the cluster has not started")
    first = claim("mine", 1.0)
    claim("default", 2.0).endpoints.write_text('{"rpc": null}')
    assert check(up) == (False, "the cluster has not started")

    replies = [(503, "stale"), (200, "fresh")]
    server = RpcServer(
        "127.0.0.1", 0, {}, name="test", log=structlog.get_logger(), probes=lambda: Probes(ready=replies[0])
    )
    await server.start()
    first.endpoints.write_text(json.dumps({"rpc": {"http": server.url}}))
    assert not (await asyncio.to_thread(check, up))[0]
    del replies[0]
    assert (await asyncio.to_thread(check, up))[0]
    await server.close()
    assert not check(up)[0]


def test_cluster_without_an_rpc_node_is_healthy_once_it_has_started(up, claim):
    claim("default", 1.0).endpoints.write_text('{"rpc": null}')
    assert check(up)[0]


def test_container_with_another_entry_point_is_healthy(tmp_path):
    (tmp_path / "cmdline").write_bytes(b"flashblocks\0run\0conductor\0")
    assert check(tmp_path / "cmdline")[0]
