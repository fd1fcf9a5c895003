"""A seat runs a program, dies with it, and says why it does not start."""

import asyncio
import sys
from pathlib import Path
from typing import Any

import pytest
import structlog

from flashblocks.actors.component.process import CannotStart, create_component
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.actors.seats import relay
from flashblocks.actors.seats.waiting import until_answered
from tests.ports import free_ports

SERVES = "import http.server as h; h.HTTPServer(('127.0.0.1', {port}), h.BaseHTTPRequestHandler).serve_forever()"


def seat(directory: Path, port: int, code: str, prepare: str = "") -> Any:
    hosted = {
        "seat": "op-node",
        "prepare": [sys.executable, "-c", prepare] if prepare else [],
        "command": [sys.executable, "-c", code],
        "url": f"http://127.0.0.1:{port}",
        "log_path": str(directory / "program.log"),
    }
    values = {"name": "sequencer-0", "data_dir": str(directory / "op-node"), "program": hosted}
    return create_component("op-node", values, structlog.get_logger())


async def test_the_program_serves_and_its_end_is_the_seat_s(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    made = seat(tmp_path, port, SERVES.format(port=port), prepare="print('prepared')")
    await made.start()
    running = asyncio.create_task(made.run())
    await asyncio.sleep(0)
    assert not running.done()
    await made.close()
    with pytest.raises(CannotStart, match="ended with status -15"):
        await running
    again = seat(tmp_path, port, SERVES.format(port=port), prepare="print('prepared')")
    await again.start()
    await again.close()
    assert (tmp_path / "program.log").read_text().count("prepared") == 1


@pytest.mark.parametrize(
    ("code", "prepare", "text"),
    [
        ("raise SystemExit('no such flag')", "", "status 1; the end of .*\n  no such flag"),
        ("", "raise SystemExit('no genesis')", "status 1; the end of .*\n  no genesis"),
    ],
)
async def test_one_that_does_not_start_says_why(tmp_path: Path, code: str, prepare: str, text: str) -> None:
    made = seat(tmp_path, 1, code, prepare)
    with pytest.raises(CannotStart, match=text):
        await made.start()
    await made.close()


async def test_a_program_that_is_not_there_is_named(tmp_path: Path) -> None:
    made = seat(tmp_path, 1, "")
    made._hosted.command[0] = "/no/such/op-node"
    with pytest.raises(CannotStart, match="/no/such/op-node: there is no such program"):
        await made.start()


async def test_a_relay_passes_both_directions_on_and_closes_while_nobody_is_there() -> None:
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


async def test_a_program_waits_for_a_yes_of_those_it_needs() -> None:
    answers = iter([False, "v1"])
    asked = []

    async def version() -> Any:
        asked.append(next(answers))
        return asked[-1]

    server = RpcServer("127.0.0.1", 0, {"optimism_version": version}, name="op-node", log=structlog.get_logger())
    await server.start()
    (nobody,) = free_ports(1)
    await until_answered(f"optimism_version http://127.0.0.1:{nobody},{server.url}")
    assert asked == [False, "v1"]
    await server.close()


async def test_a_flag_that_this_release_does_not_have_is_left_out(tmp_path: Path) -> None:
    made = seat(tmp_path, 1, "")
    made._hosted.if_known.extend(["--rollup.config", "--help-env"])  # python --help names the second
    command = [sys.executable, "--rollup.config=a", "--help-env=b", "--other=c"]
    assert made._known(command) == [sys.executable, "--help-env=b", "--other=c"]
