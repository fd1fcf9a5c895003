"""`flashblocks audit` as a process, against a proxy of each dialect and a sequencer that violates guarantees."""

import asyncio
import signal
import sys
from asyncio.subprocess import PIPE
from contextlib import AsyncExitStack
from pathlib import Path

import orjson
import pytest
from websockets.asyncio.client import connect
from websockets.asyncio.server import ServerConnection, serve

from flashblocks.actors.websocket_proxy.actor import WebsocketProxy
from flashblocks.actors.websocket_proxy.settings import Settings
from flashblocks.chaos.audit.auditor import UNREADABLE
from flashblocks.chaos.checking.checker import DUPLICATE, GAP, LOST_FLASHBLOCK, LOST_TRANSACTION
from flashblocks.wire.dialects import Dialect
from tests.actors.op_node.single_sequencer import LOG, SingleSequencer
from tests.ports import CLOSED_ADDRESS
from tests.promises.survey import missing_keys
from tests.waiting import WAIT_S_MAX, until

MISSING = (3, 1)
TWICE = (3, 2)


async def stop(process: asyncio.subprocess.Process) -> None:
    if process.returncode is None:
        process.kill()
        await process.communicate()


@pytest.mark.extended
@pytest.mark.parametrize("dialect", ["flashblocks", "subblocks"])
async def test_violations_are_printed_and_written_to_report(tmp_path: Path, dialect: Dialect) -> None:
    sequencer = SingleSequencer(tmp_path)
    await sequencer.start()
    proxy = WebsocketProxy(Settings(port=0, upstream_ws=[sequencer.stream_url], stream_dialect=dialect), LOG)
    await proxy.start()
    await until(lambda: proxy.status()["upstreams"][0]["connected"], "the proxy is connected upstream")

    async def relay(connection: ServerConnection) -> None:
        """Relay the stream with faults: drop one flashblock, duplicate another, then send garbage."""
        async with connect(f"ws://127.0.0.1:{proxy.port}/ws") as upstream:
            async for message in upstream:
                flashblock = orjson.loads(message)
                place = flashblock["metadata"]["block_number"], flashblock["index"]
                for _ in range({MISSING: 0, TWICE: 2}.get(place, 1)):
                    await connection.send(message)
                if place == TWICE:
                    await connection.send("noise")

    report = tmp_path / "audit.html"
    async with serve(relay, "127.0.0.1", 0) as line, AsyncExitStack() as cleanup:
        cleanup.push_async_callback(sequencer.close)
        cleanup.push_async_callback(proxy.close)  # stops the relay, for which the server waits when it closes
        url = f"ws://127.0.0.1:{line.sockets[0].getsockname()[1]}/ws"
        arguments = ["audit", "--stream", url, "--rpc", sequencer.rpc_url, "--json", "--report", str(report)]
        auditing = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "flashblocks.cli.main", *arguments, stdout=PIPE, stderr=PIPE
        )
        cleanup.push_async_callback(stop, auditing)
        assert auditing.stdout is not None
        await until(lambda: proxy.status()["subscribers"], "the audit has subscribed")
        sequencer.start_block()
        sequencer.publish_flashblock(sequencer.forge.transfer(0, 0))
        await sequencer.seal()
        header, state = sequencer.parent()
        other = sequencer.forge.seal(header, state, [sequencer.forge.transfer(1, 0)])
        sequencer.start_block()
        sequencer.publish_flashblock(sequencer.forge.transfer(0, 1))
        await sequencer.import_sealed(other)
        sequencer.start_block()
        for _ in range(3):
            sequencer.publish_flashblock()
        await sequencer.seal()
        sequencer.start_block()
        records = []
        async with asyncio.timeout(WAIT_S_MAX):
            while not records or records[-1]["kind"] != "block" or records[-1]["number"] != 3:
                records.append(orjson.loads(await auditing.stdout.readline()))
        auditing.send_signal(signal.SIGINT)
        rest, stderr = await auditing.communicate()
    assert auditing.returncode == 1
    _, halted, unchecked = stderr.decode().splitlines()  # the sequencer leaves its last block open
    assert "the chain has halted" in halted and "were not checked" in unchecked
    rules = {each["rule"] for each in records if each["kind"] == "finding"}
    assert rules == {LOST_TRANSACTION, LOST_FLASHBLOCK, GAP, DUPLICATE, UNREADABLE}
    figures = orjson.loads(rest.splitlines()[-1])
    assert (figures["transactions"], figures["not_in_block"]) == (2, 1)
    assert figures["tells_hashes"] == (dialect == "flashblocks")
    assert not missing_keys("audit block", records[-1])
    assert not missing_keys("audit figures", figures)
    assert "lost transaction" in report.read_text()


@pytest.mark.extended
async def test_exits_with_2_when_no_flashblock_is_received() -> None:
    arguments = [
        "audit",
        "--stream",
        f"ws://{CLOSED_ADDRESS}/ws",
        "--rpc",
        f"http://{CLOSED_ADDRESS}",
        "--duration",
        "0.3",
    ]
    auditing = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "flashblocks.cli.main", *arguments, stdout=PIPE, stderr=PIPE
    )
    stdout, stderr = await auditing.communicate()
    assert (auditing.returncode, b"nothing was checked" in stderr) == (2, True), (stdout, stderr)
