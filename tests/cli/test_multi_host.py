"""Output and requests of the CLI commands for a multi-host cluster."""

import asyncio
import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import msgspec
import orjson
import pytest
from aiohttp import test_utils, web

from flashblocks.actors.cluster.placement import Host, place_components
from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.run_directory import (
    ROOT_VARIABLE,
    AlreadyRunning,
    RunDirectory,
    claim_name,
    clean_after_crash,
)
from flashblocks.actors.cluster.spec_file import SPEC_FILE
from flashblocks.actors.hosts.controller_client import fetch_first
from flashblocks.actors.hosts.endpoints import describe_hosts
from flashblocks.actors.hosts.known_clusters import remember_cluster
from flashblocks.actors.hosts.spec import ClusterSpec
from flashblocks.actors.hosts.start import (
    MissingRayToken,
    MultiHostClusterHandle,
    TeardownResult,
    checked_driver_environment,
)
from flashblocks.cli.discovery import find_cluster
from flashblocks.cli.down import format_teardown
from flashblocks.cli.main import main
from flashblocks.cli.output import CommandError
from flashblocks.cli.status.cluster_warnings import describe_public_keys, describe_ray_head
from flashblocks.cli.status.view import StreamView
from flashblocks.cli.up import first_flashblock
from flashblocks.cli.up.command import format_hosts
from tests.actors.hosts.example_spec import cluster_spec
from tests.support.endpoints import make_endpoints
from tests.support.ports import CLOSED_ADDRESS

SPEC = cluster_spec()
ENDPOINTS = describe_hosts(SPEC, SPEC.plan(), pids={}, restarts={}, chain={}, alive=set())


@pytest.fixture
def directory(monkeypatch: pytest.MonkeyPatch) -> Iterator[RunDirectory]:
    root = Path(f"/tmp/fbm{os.getpid()}")  # short, because Ray's socket paths are limited to 107 bytes
    monkeypatch.setenv(ROOT_VARIABLE, str(root))
    run = RunDirectory("x")
    run.create()
    run.state.write_bytes(msgspec.json.encode(SPEC.run_state()))
    yield run
    run.remove()
    assert not root.exists()


def test_status_uses_rollup_boost_metrics_port() -> None:
    urls = {(instance, component): each.status_url for instance, component, each in ENDPOINTS.components()}
    assert urls["sequencer-2", "rollup-boost"] == "http://10.0.0.12:7300"
    assert urls["sequencer-2", "builder"] == "http://10.0.0.12:8543"


def test_up_lists_instances_and_exposed_ports_per_host() -> None:
    lines = format_hosts(ENDPOINTS)
    assert lines[0].split("; ") == [
        "10.0.0.10        sequencer-0",
        "exposed ports: 5050 7300 8543 8544 8546 8547 9545",
    ]
    assert lines[5].startswith("10.0.0.21        proxy-0, proxy-1, ingress-0, rpc-0;")
    assert format_hosts(make_endpoints()) == []


def test_down_names_the_hosts_it_could_not_clean(directory: RunDirectory) -> None:
    done, silent = format_teardown(directory, TeardownResult(actors=36, cleaned=["a", "b"], silent=["10.0.0.13"]))
    assert "36 actors stopped, files removed on 2 hosts; Ray is still running" in done
    assert f"no response from 10.0.0.13: remove {directory.path} there manually" in silent
    (only,) = format_teardown(directory, TeardownResult(error="no route"))
    assert "only this host's files were removed" in only


@pytest.mark.extended
async def test_serving_cluster_keeps_running_when_stream_is_unreachable(
    directory: RunDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    here = [Host(address="127.0.0.9", sequencer=True, edge=True)]  # nothing listens at this address
    placement = place_components(here, groups=5, proxies=1, rpc_nodes=1, ingresses=1)
    spec = cluster_spec(placement=placement, options=ClusterOptions(name="x", proxies=1))
    (directory.path / SPEC_FILE).write_bytes(msgspec.json.encode(spec))
    endpoints = describe_hosts(spec, spec.plan(), pids={}, restarts={}, chain={}, alive=set())
    directory.endpoints.write_bytes(endpoints.encode())
    events = [{"event": event, "after_s": 0.1} for event in ("actors-created", "going-on-without", "ready")]
    events[1]["hosts"] = ["127.0.0.10"]
    directory.progress.write_bytes(b"".join(orjson.dumps(event) + b"\n" for event in events))
    monkeypatch.setattr(first_flashblock, "FIRST_FLASHBLOCK_S_MAX", 0.1)
    monkeypatch.setattr(first_flashblock, "DIAGNOSIS_AFTER_S", 0.1)
    process = subprocess.Popen(["true"])  # noqa: ASYNC220
    process.wait()
    started = MultiHostClusterHandle(directory, process)
    shown = list[str]()
    with pytest.raises(CommandError, match=r"ws://127\.0\.0\.9:8550/ws: check the firewall"):
        await first_flashblock.wait_for_first_flashblock(started, StreamView(), shown.append, 0, False)
    assert started.detached
    assert shown == ["   0.1 s  continuing without unresponsive hosts: 127.0.0.10"]


def test_multi_host_cluster_counts_as_running_until_down(directory: RunDirectory) -> None:
    assert directory.is_multi_host()
    assert find_cluster("x").name == "x"
    assert clean_after_crash(directory) == 0
    assert directory.state.exists()
    with pytest.raises(AlreadyRunning):
        claim_name("x")


def test_missing_token_fails_immediately(tmp_path: Path) -> None:
    with pytest.raises(MissingRayToken, match="flashblocks ray token"):
        checked_driver_environment({"RAY_AUTH_TOKEN_PATH": str(tmp_path / "none")})
    (tmp_path / "token").write_text("ab")
    found = checked_driver_environment({"RAY_AUTH_TOKEN_PATH": str(tmp_path / "token")})
    assert found["RAY_AUTH_MODE"] == "token"
    assert checked_driver_environment({"RAY_AUTH_MODE": "disabled"})["RAY_AUTH_MODE"] == "disabled"


async def test_fetch_first_returns_response_of_any_edge_host() -> None:
    async def handle(request: web.Request) -> web.Response:
        return web.Response(body=orjson.dumps({"name": "x"}))

    app = web.Application()
    app.router.add_get("/endpoints.json", handle)
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    port = runner.addresses[0][1]
    try:
        urls = [f"http://{CLOSED_ADDRESS}/endpoints.json", f"http://127.0.0.1:{port}/endpoints.json"]
        assert await fetch_first(urls, 10.0) == b'{"name":"x"}'
        assert await fetch_first([f"http://127.0.0.1:{port}/other"], 10.0) is None
        assert await fetch_first(urls[:1], 10.0) is None
    finally:
        await runner.cleanup()


@pytest.mark.parametrize(
    ("result", "status"),
    [(TeardownResult(actors=3), 0), (TeardownResult(silent=["10.0.0.13"]), 1), (TeardownResult(error="timeout"), 1)],
)
def test_down_fails_unless_every_host_was_cleaned(result, status, directory, monkeypatch) -> None:
    monkeypatch.setattr("flashblocks.cli.down.tear_down", lambda *_: result)
    assert main(["down", "--name", directory.name, "--address", "auto"]) == status


@pytest.mark.parametrize(
    ("marker", "has_created_actors", "is_torn_down", "is_kept"),
    [(SPEC.marker, False, False, False), (SPEC.marker, True, True, True), ("another run", True, False, True)],
)
def test_failed_start_removes_only_what_it_created(
    directory, monkeypatch, marker, has_created_actors, is_torn_down, is_kept
) -> None:
    calls = []
    monkeypatch.setattr("flashblocks.actors.hosts.start.tear_down", lambda _, marker, undo: calls.append(marker))
    if has_created_actors:
        (directory.path / SPEC_FILE).touch()
    MultiHostClusterHandle(directory, subprocess.Popen(["true"]), marker).stop()
    assert calls == [SPEC.marker] * is_torn_down
    assert directory.state.exists() == is_kept


@pytest.mark.parametrize("is_running", [False, True])
def test_down_without_ray_keeps_the_files_of_a_running_cluster(directory, monkeypatch, capsys, is_running) -> None:
    failed = subprocess.CompletedProcess([], 1, b"", b"no route")
    monkeypatch.setattr("flashblocks.actors.hosts.start.subprocess.run", lambda *_, **__: failed)
    monkeypatch.setenv("RAY_AUTH_MODE", "disabled")
    directory.state.write_bytes(msgspec.json.encode(msgspec.structs.replace(SPEC.run_state(), keeper_urls=())))
    directory.pid_dir.mkdir()
    if is_running:
        (directory.pid_dir / "sequencer-0.conductor").write_text(f"{os.getpid()} serving")
    assert main(["down", "--name", "x"]) == 1
    assert directory.state.exists() == is_running
    assert ("still running, and nothing was changed" in capsys.readouterr().out) == is_running


def test_down_with_an_address_leaves_a_single_machine_cluster_of_that_name(directory, monkeypatch, capsys) -> None:
    done = subprocess.CompletedProcess([], 0, b"{}", b"")
    monkeypatch.setattr("flashblocks.actors.hosts.start.subprocess.run", lambda *_, **__: done)
    monkeypatch.setenv("RAY_AUTH_MODE", "disabled")
    directory.state.unlink()
    claim = claim_name("x")
    assert main(["down", "--name", "x", "--address", "auto"]) == 1
    assert "x is still running; stop it with: flashblocks down --name x\n" in capsys.readouterr().err
    assert directory.is_running()
    claim.release()


@pytest.mark.parametrize(
    ("options", "actors", "status"),
    [([], 0, 1), ([], 3, 0), (["--all"], 3, 1), (["--name", "gone"], 0, 0)],
)
def test_down_with_an_address_names_the_cluster_that_it_missed(options, actors, status, directory, monkeypatch, capsys):
    directory.state.unlink()
    monkeypatch.setattr("flashblocks.cli.down.tear_down", lambda *_: TeardownResult(actors=actors, others=["named"]))
    assert main(["down", "--address", "auto", *options]) == status
    assert ("flashblocks down --name named --address auto" in capsys.readouterr().err) == bool(status)


def test_down_that_only_cleans_up_after_a_crash_names_the_running_cluster(directory, capsys) -> None:
    RunDirectory("default").create()
    assert main(["down"]) == 1
    assert "x is still running" in capsys.readouterr().err
    assert directory.is_running()


@pytest.mark.parametrize(
    ("options", "served", "status"),
    [([], "x", 1), (["--all"], "x", 1), (["--name", "x"], "x", 1), (["--name", "y"], "x", 0), ([], "another", 0)],
)
async def test_down_on_a_rebooted_host_without_ray_fails_while_the_cluster_responds(
    options, served, status, directory, monkeypatch, tmp_path, capsys
) -> None:
    async def respond(_) -> web.Response:
        return web.json_response({"name": served})

    application = web.Application()
    application.router.add_get("/endpoints.json", respond)
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / ".flashblocks").mkdir()
    (tmp_path / ".flashblocks/ray-10.0.0.1.log").touch()
    directory.remove()
    async with test_utils.TestServer(application) as server:
        urls = (f"http://127.0.0.1:{server.port}",)
        remember_cluster(msgspec.structs.replace(SPEC.run_state(), name="x", keeper_urls=urls))
        assert await asyncio.to_thread(main, ["down", *options]) == status
    assert ("x is still running; start Ray on this host" in capsys.readouterr().err) == bool(status)


def two_edge_hosts(**counts) -> tuple[list[Host], ClusterSpec]:
    edges = [Host(address=f"10.0.0.2{number}", edge=True, edge_hosts=2) for number in (1, 2)]
    hosts = [*(Host(address=f"10.0.0.1{number}", sequencer=True) for number in range(5)), *edges]
    options = ClusterOptions(**counts)
    return hosts, cluster_spec(options=options, placement=place_components(hosts, **options.counts))


def test_up_warns_if_the_second_edge_host_is_not_used() -> None:
    _, spec = two_edge_hosts()
    assert [remark.rpartition("start with ")[2] for remark in spec.placement.remarks] == [
        "--rpc-nodes 2",
        "--ingresses 2",
    ]


def test_each_rpc_node_prefers_the_ingress_of_its_own_host() -> None:
    _, spec = two_edge_hosts(rpc_nodes=2, ingresses=2)
    first, second = (f"http://10.0.0.2{number}:8080" for number in (1, 2))
    found = [each.settings["ingress_urls"] for each in spec.plan() if each.component == "rpc-node"]
    assert found == [[first, second], [second, first]]
    assert spec.placement.remarks == ()


def test_status_warns_of_public_keys_only_if_they_have_funds_on_several_hosts() -> None:
    (warning,) = describe_public_keys(ENDPOINTS)
    assert "keys are public" in warning
    other_keys = describe_hosts(SPEC, SPEC.plan(), pids={}, restarts={}, chain={"funded": []}, alive=set())
    assert describe_public_keys(other_keys) == describe_public_keys(make_endpoints(has_public_keys=True)) == []


def test_status_warns_of_a_hung_head(monkeypatch) -> None:
    monkeypatch.setattr("flashblocks.actors.hosts.ray_probe.RESPONSE_S_MAX", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as hung:
        (warning,) = describe_ray_head("{}:{}".format(*hung.getsockname()))
    assert "Ray cannot restart an actor" in warning
