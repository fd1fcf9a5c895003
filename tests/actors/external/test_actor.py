"""The external binary actor runs a program, fails when it exits, and reports why it did not start."""

import asyncio
import sys
from pathlib import Path
from typing import Any

import pytest
import structlog

from flashblocks.actors.component.process import CannotStart, create_component
from flashblocks.actors.component.start_directory import START_VARIABLE
from flashblocks.actors.external import relay
from flashblocks.actors.external.readiness import wait_until_ready
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.http_proxy import add_cluster_hosts
from flashblocks.tracing.log_sinks import flush_logs
from tests.support.ports import free_ports
from tests.tracing.broken_sinks import CONDITIONS, broken_file

HTTP_SERVER_CODE = (
    "import http.server as h; h.HTTPServer(('127.0.0.1', {port}), h.BaseHTTPRequestHandler).serve_forever()"
)


def create_external(directory: Path, port: int, code: str, prepare: str = "") -> Any:
    hosted = {
        "seat": "op-node",
        "prepare": [sys.executable, "-c", prepare] if prepare else [],
        "command": [sys.executable, "-c", code],
        "url": f"http://127.0.0.1:{port}",
        "log_path": str(directory / "program.log"),
    }
    values = {"name": "sequencer-0", "data_dir": str(directory / "op-node"), "program": hosted}
    return create_component("op-node", values, structlog.get_logger())


async def test_program_exit_fails_the_actor_and_prepare_runs_once(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    external = create_external(tmp_path, port, HTTP_SERVER_CODE.format(port=port), prepare="print('prepared')")
    await external.start()
    running = asyncio.create_task(external.run())
    await asyncio.sleep(0)
    assert not running.done()
    await external.close()
    with pytest.raises(CannotStart, match="exited with status -15"):
        await running
    again = create_external(tmp_path, port, HTTP_SERVER_CODE.format(port=port), prepare="print('prepared')")
    await again.start()
    await again.close()
    flush_logs(60)
    assert (tmp_path / "program.log").read_text().count("prepared") == 1


@pytest.mark.parametrize(
    ("code", "prepare", "text"),
    [
        ("raise SystemExit('no such flag')", "", "status 1; last lines of .*\n  no such flag"),
        ("", "raise SystemExit('no genesis')", "status 1; last lines of .*\n  no genesis"),
    ],
)
async def test_start_failure_includes_the_log_tail(tmp_path: Path, code: str, prepare: str, text: str) -> None:
    external = create_external(tmp_path, 1, code, prepare)
    with pytest.raises(CannotStart, match=text):
        await external.start()
    await external.close()


async def test_program_does_not_get_a_service_link_as_its_port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OP_NODE_RPC_PORT", "tcp://10.0.0.9:9545")
    external = create_external(tmp_path, 1, "import os; raise SystemExit(os.environ.get('OP_NODE_RPC_PORT', 'unset'))")
    with pytest.raises(CannotStart, match="\n  unset"):
        await external.start()
    await external.close()


@pytest.mark.parametrize("condition", CONDITIONS)
async def test_a_program_does_not_depend_on_its_log(tmp_path: Path, condition: str) -> None:
    external = create_external(tmp_path, 1, "print('line\\n' * 10**6, flush=True); raise SystemExit('the end')")
    with broken_file(tmp_path / "program.log", condition), pytest.raises(CannotStart, match="line\n  \n  the end"):
        await external.start()
    await external.close()


async def test_the_log_of_a_running_program_is_rotated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flashblocks.tracing.log_sinks.LOG_FILE_BYTES_MAX", 200_000)
    external = create_external(tmp_path, 1, "print('line\\n' * 150_000)")
    with pytest.raises(CannotStart):
        await external.start()
    await external.close()
    flush_logs(60)
    assert [0 < path.stat().st_size <= 200_000 for path in tmp_path.glob("program.log*")] == [True, True]  # noqa: ASYNC240


async def test_missing_executable_is_reported(tmp_path: Path) -> None:
    external = create_external(tmp_path, 1, "")
    external._program.command[0] = "/no/such/op-node"
    with pytest.raises(CannotStart, match="/no/such/op-node: program not found"):
        await external.start()


@pytest.mark.usefixtures("own_names")
async def test_program_reaches_the_clusters_hosts_without_the_proxy(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("NO_PROXY", "own.example")
    add_cluster_hosts(["http://edge.example:8545"])
    hosts = ["127.0.0.1", "own.example", "edge.example", "public.example"]
    code = (
        f"from requests.utils import should_bypass_proxies as it; print([it('http://' + at, None) for at in {hosts}])"
    )
    external = create_external(tmp_path, free_ports(1)[0], code)
    with pytest.raises(CannotStart, match=r"\[True, True, True, False\]"):
        await external.start()
    await external.close()


async def test_relay_copies_both_directions_and_resets_when_target_is_down() -> None:
    here, there = (f"127.0.0.1:{port}" for port in free_ports(2))

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write((await reader.read()).upper())
        writer.close()

    async def ask() -> bytes:
        reader, writer = await asyncio.open_connection(*here.split(":"))
        writer.write(b"a" * 200_000)
        writer.write_eof()
        try:
            return await reader.read()
        finally:
            writer.close()

    async with await relay.serve(here, there):
        with pytest.raises(ConnectionError):
            await ask()
        async with await asyncio.start_server(echo, *there.split(":")):
            assert await ask() == b"A" * 200_000


async def test_readiness_probe_waits_for_a_truthy_result() -> None:
    answers = iter([False, "v1"])
    returned = []

    async def version() -> Any:
        returned.append(next(answers))
        return returned[-1]

    server = RpcServer("127.0.0.1", 0, {"optimism_version": version}, name="op-node", log=structlog.get_logger())
    await server.start()
    (unused_port,) = free_ports(1)
    await wait_until_ready(f"optimism_version http://127.0.0.1:{unused_port},{server.url}")
    assert returned == [False, "v1"]
    await server.close()


async def test_unsupported_optional_flag_is_dropped(tmp_path: Path) -> None:
    external = create_external(tmp_path, 1, "")
    external._program.if_known.extend(["--rollup.config", "--help-env"])  # python --help lists only the second
    command = [sys.executable, "--rollup.config=a", "--help-env=b", "--other=c"]
    assert external._drop_unsupported_flags(command) == [sys.executable, "--help-env=b", "--other=c"]


async def test_program_keeps_its_relative_paths_and_outlasts_the_start_directory(tmp_path: Path, monkeypatch) -> None:
    (checkout := tmp_path / "checkout").mkdir()
    (checkout / "inside").write_text("inside\n")
    (tmp_path / "outside").write_text("outside\n")
    (tmp_path / "program").write_text('#!/bin/sh\ncat "${1#*=}" "$2" 2>&1; exit 1\n')
    (tmp_path / "program").chmod(0o700)
    monkeypatch.setenv(START_VARIABLE, str(checkout))

    async def output(log: str) -> str:
        hosted = {"seat": "op-node", "prepare": [], "url": "http://127.0.0.1:1", "log_path": str(tmp_path / log)}
        hosted["command"] = ["../program", "--config=../outside", "inside"]
        values = {"name": "sequencer-0", "data_dir": str(tmp_path / "op-node"), "program": hosted}
        external = create_component("op-node", values, structlog.get_logger())
        with pytest.raises(CannotStart, match="exited with status 1"):
            await external.start()
        await external.close()
        flush_logs(60)
        return (tmp_path / log).read_text()

    assert await output("first.log") == "outside\ninside\n"
    checkout.rename(tmp_path / "renamed")
    assert (await output("second.log")).startswith("outside\ncat: ")


async def test_argument_that_only_starts_like_a_path_is_passed_unchanged(tmp_path: Path, monkeypatch) -> None:
    (checkout := tmp_path / "checkout").mkdir()
    (tmp_path / "program").write_text('#!/bin/sh\necho "$@"; exit 1\n')
    (tmp_path / "program").chmod(0o700)
    monkeypatch.setenv(START_VARIABLE, str(checkout))
    hosted = {"seat": "op-node", "prepare": [], "url": "http://127.0.0.1:1", "log_path": str(tmp_path / "log")}
    hosted["command"] = ["sh", "-c", "../program --l1=http://127.0.0.1:2/"]
    values = {"name": "sequencer-0", "data_dir": str(tmp_path / "op-node"), "program": hosted}
    external = create_component("op-node", values, structlog.get_logger())
    with pytest.raises(CannotStart, match="exited with status 1"):
        await external.start()
    await external.close()
    flush_logs(60)
    assert (tmp_path / "log").read_text() == "--l1=http://127.0.0.1:2/\n"
