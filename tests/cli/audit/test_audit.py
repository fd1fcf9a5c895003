"""`flashblocks audit` as a process, against a proxy of each dialect and a sequencer that violates guarantees."""

import asyncio
import signal
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import orjson
import pytest
from websockets.asyncio.client import connect
from websockets.asyncio.server import ServerConnection, serve

from flashblocks.actors.websocket_proxy.actor import WebsocketProxy
from flashblocks.actors.websocket_proxy.settings import Settings
from flashblocks.chaos.audit.auditor import UNREADABLE
from flashblocks.chaos.checking.checker import CHANGED_RESULT, DUPLICATE, GAP, LOST_FLASHBLOCK, LOST_TRANSACTION
from flashblocks.wire.dialects import Dialect
from tests.actors.op_node.single_sequencer import LOG, SingleSequencer
from tests.promises.survey import missing_keys
from tests.support.ports import CLOSED_ADDRESS
from tests.support.waiting import WAIT_S_MAX, until

pytestmark = pytest.mark.extended
for_each_dialect = pytest.mark.parametrize("dialect", ["flashblocks", "subblocks"])

FAULTY_BLOCK = 2
FAULTY_INDEX = 1
StreamFault = Callable[[Any], list[Any]]
"""Returns the messages that the audit receives in place of the faulty flashblock."""


class Result(NamedTuple):
    """What an audit has printed and written."""

    status: int | None
    rules: set[str]
    last_block: dict[str, Any]
    figures: dict[str, Any]
    notices: list[str]
    report: str


class AuditedChain:
    """A sequencer whose stream an audit process reads."""

    def __init__(self, sequencer: SingleSequencer, process: asyncio.subprocess.Process, report: Path) -> None:
        self.sequencer = sequencer
        self._process = process
        self._report = report

    async def build_block(self, *transactions: bytes) -> None:
        """Stream and seal a block that has flashblocks before and after `FAULTY_INDEX`."""
        self.sequencer.start_block()
        self.sequencer.publish_flashblock(*transactions)
        self.sequencer.publish_flashblock()
        await self.sequencer.seal()

    async def interrupt_audit(self, *, at_once: bool = False) -> Result:
        """Begin a block that stays open, wait until the audit has checked the faulty block, and press Ctrl-C.

        The audit then waits for the open block's seal until it times out. With `at_once`, a second Ctrl-C ends that.
        """
        assert self._process.stdout is not None and self._process.stderr is not None
        self.sequencer.start_block()
        records: list[dict[str, Any]] = []
        async with asyncio.timeout(WAIT_S_MAX):
            while not records or records[-1]["kind"] != "block" or records[-1]["number"] != FAULTY_BLOCK:
                records.append(orjson.loads(await self._process.stdout.readline()))
            self._process.send_signal(signal.SIGINT)
            assert b"Ctrl-C again" in await self._process.stderr.readline()
        if at_once:
            self._process.send_signal(signal.SIGINT)
        rest, stderr = await self._process.communicate()
        return Result(
            status=self._process.returncode,
            rules={each["rule"] for each in records if each["kind"] == "finding"},
            last_block=records[-1],
            figures=orjson.loads(rest.splitlines()[-1]),
            notices=stderr.decode().splitlines(),
            report=self._report.read_text(),
        )


async def start_audit(*arguments: str) -> asyncio.subprocess.Process:
    command = [sys.executable, "-m", "flashblocks.cli.main", "audit", *arguments]
    return await asyncio.create_subprocess_exec(*command, stdout=PIPE, stderr=PIPE)


async def stop(process: asyncio.subprocess.Process) -> None:
    if process.returncode is None:
        process.kill()
        await process.communicate()


@asynccontextmanager
async def audited_chain(
    directory: Path, dialect: Dialect, fault: StreamFault = lambda message: [message]
) -> AsyncIterator[AuditedChain]:
    """Run a sequencer, a proxy, a relay that applies `fault`, and an audit. The first block is correct, and sealed."""
    sequencer = SingleSequencer(directory)
    await sequencer.start()
    proxy = WebsocketProxy(Settings(port=0, upstream_ws=[sequencer.stream_url], stream_dialect=dialect), LOG)
    await proxy.start()
    await until(lambda: proxy.status()["upstreams"][0]["connected"], "the proxy is connected upstream")

    async def relay(connection: ServerConnection) -> None:
        async with connect(f"ws://127.0.0.1:{proxy.port}/ws") as upstream:
            async for message in upstream:
                flashblock = orjson.loads(message)
                number = flashblock["metadata"]["block_number"]
                is_faulty = number == FAULTY_BLOCK and flashblock["index"] == FAULTY_INDEX
                for each in fault(message) if is_faulty else [message]:
                    await connection.send(each)

    async with serve(relay, "127.0.0.1", 0) as server, AsyncExitStack() as cleanup:
        cleanup.push_async_callback(sequencer.close)
        cleanup.push_async_callback(proxy.close)  # stops the relay, for which the server waits when it closes
        url = f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}/ws"
        report = directory / "audit.html"
        process = await start_audit("--stream", url, "--rpc", sequencer.rpc_url, "--json", "--report", str(report))
        cleanup.push_async_callback(stop, process)
        await until(lambda: proxy.status()["subscribers"], "the audit has subscribed")
        chain = AuditedChain(sequencer, process, report)
        await chain.build_block(sequencer.forge.transfer(0, 0))
        yield chain


@for_each_dialect
async def test_block_without_its_preconfirmed_transaction_is_reported(tmp_path: Path, dialect: Dialect) -> None:
    async with audited_chain(tmp_path, dialect) as chain:
        sequencer = chain.sequencer
        replacement = sequencer.forge.seal(*sequencer.parent(), [sequencer.forge.transfer(1, 0)])
        sequencer.start_block()
        sequencer.publish_flashblock(sequencer.forge.transfer(0, 1))
        await sequencer.import_sealed(replacement)
        result = await chain.interrupt_audit()
    assert result.status == 1
    # The next block's parent hash may also show a gap, because a replaced block looks like one whose end was missed.
    assert result.rules - {GAP} == {LOST_TRANSACTION, LOST_FLASHBLOCK}
    assert "lost transaction" in result.report
    assert result.figures["transactions"] == 2
    assert result.figures["not_in_block"] == 1
    assert result.figures["tells_hashes"] == (dialect == "flashblocks")
    assert not missing_keys("audit block", result.last_block)
    assert not missing_keys("audit figures", result.figures)
    halted, unchecked = result.notices  # about the block that stayed open
    assert "the chain has halted" in halted and "were not checked" in unchecked


@for_each_dialect
@pytest.mark.parametrize(
    ("fault", "rule"),
    [
        pytest.param(lambda message: [], GAP, id="dropped"),
        pytest.param(lambda message: [message, message], DUPLICATE, id="repeated"),
        pytest.param(lambda message: [message, "noise"], UNREADABLE, id="followed by noise"),
    ],
)
async def test_fault_of_the_stream_is_reported(tmp_path: Path, dialect: Dialect, fault: StreamFault, rule: str) -> None:
    async with audited_chain(tmp_path, dialect, fault) as chain:
        await chain.build_block()
        result = await chain.interrupt_audit(at_once=True)
    assert result.status == 1
    assert result.rules == {rule}


def with_results(status: str | None, receipts_root: str | None = None) -> StreamFault:
    """Return the fault that gives the receipts this status, or removes them, and may replace the root."""

    def alter(message: Any) -> list[Any]:
        flashblock = orjson.loads(message)
        receipts = flashblock["metadata"]["receipts"].items()
        flashblock["metadata"]["receipts"] = {key: value | {"status": status} for key, value in receipts if status}
        flashblock["diff"]["receipts_root"] = receipts_root or flashblock["diff"]["receipts_root"]
        return [orjson.dumps(flashblock).decode()]

    return alter


@pytest.mark.parametrize(
    ("fault", "changed"),
    [
        pytest.param(with_results("0x0"), 1, id="other status"),
        pytest.param(with_results(None, "0x" + "11" * 32), 1, id="other root without receipts"),
        pytest.param(with_results(None, "0x" + "00" * 32), 0, id="zero root without receipts"),
        pytest.param(with_results("unknown"), 0, id="unknown format"),
    ],
)
async def test_published_results_are_compared(tmp_path: Path, fault: StreamFault, changed: int) -> None:
    async with audited_chain(tmp_path, "subblocks", fault) as chain:
        await chain.build_block(chain.sequencer.forge.transfer(0, 1))
        result = await chain.interrupt_audit(at_once=True)
    assert result.rules == ({CHANGED_RESULT} if changed else set())
    assert (result.status == 1, result.figures["changed"], result.figures["unanswered"]) == (changed, changed, 0)


async def test_exits_with_2_when_no_flashblock_is_received() -> None:
    stream, rpc = f"ws://{CLOSED_ADDRESS}/ws", f"http://{CLOSED_ADDRESS}"
    process = await start_audit("--stream", stream, "--rpc", rpc, "--duration", "0.3")
    stdout, stderr = await process.communicate()
    assert process.returncode == 2, stdout + stderr
    assert b"nothing was checked" in stderr
