"""Stream subscription over real sockets: decoding frames and falling back from a dead proxy."""

import asyncio
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator

import brotli
import pytest
from websockets.asyncio.server import ServerConnection, serve

from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.cli.stream import SeenFlashblock, SeenGap, follow_stream
from flashblocks.cli.watch import format_event
from flashblocks.wire.dialects import as_subblock
from flashblocks.wire.flashblock import (
    decode_body,
)
from flashblocks.wire.flashblock_json import encode_json
from flashblocks.wire.frames import AnnounceGapFrame
from tests.cli.stream_frames import frame


@pytest.fixture
async def server() -> AsyncIterator[FrameServer]:
    greeting = [frame(9, 0), AnnounceGapFrame(9, 1, 2), frame(9, 3)]
    server = FrameServer("127.0.0.1", 0, greet=lambda query: greeting)
    await server.start()
    yield server
    await server.close()


async def test_flashblocks_and_gaps_are_read(server: FrameServer) -> None:
    events = follow_stream([f"ws://127.0.0.1:{server.port}/ws"])
    first, gap, second = [await anext(events) for _ in range(3)]
    await events.aclose()
    assert isinstance(first, SeenFlashblock)
    assert (first.number, first.index, first.epoch, first.transactions, first.gas_used) == (9, 0, 5, 2, 42_000)
    assert first.block_hash == "0x" + "bb" * 32
    assert first.payload_id == "0x" + "04" * 8
    assert isinstance(gap, SeenGap)
    assert (gap.number, gap.index_from, gap.index_to) == (9, 1, 2)
    assert isinstance(second, SeenFlashblock)
    assert second.index == 3


async def test_reads_third_party_json_stream() -> None:
    text = as_subblock(encode_json(decode_body(frame(9, 0).body)))
    broken = text.replace(b'["0x02"', b'["0xzz"')

    async def send_messages(connection: ServerConnection) -> None:
        for message in (b"", b"noise", text.decode(), brotli.compress(text), broken):
            await connection.send(message)
        await connection.wait_closed()

    async with serve(send_messages, "127.0.0.1", 0) as server:
        events = follow_stream([f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}"])
        first, second, unreadable = [await anext(events) for _ in range(3)]
        await events.aclose()
    assert isinstance(first, SeenFlashblock) and isinstance(second, SeenFlashblock)
    assert (first.number, first.epoch, first.transactions, first.gas_used, first.block_hash) == (9, 0, 2, 42_000, "")
    assert "no hash" in format_event(first, None)
    assert len(format_event(first, first.at - 1.2, is_narrow=True)) <= 80
    assert isinstance(unreadable, SeenGap)


async def test_falls_back_to_next_proxy(server: FrameServer) -> None:
    dead = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0)
    port = dead.sockets[0].getsockname()[1]
    dead.close()
    await dead.wait_closed()
    events = follow_stream([f"ws://127.0.0.1:{port}/ws", f"ws://127.0.0.1:{server.port}/ws"])
    event = await anext(events)
    await events.aclose()
    assert isinstance(event, SeenFlashblock)


@pytest.mark.extended
async def test_watch_exits_cleanly_after_count(server: FrameServer) -> None:
    arguments = ["watch", "--url", f"ws://127.0.0.1:{server.port}/ws", "--count", "2"]
    watching = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "flashblocks.cli.main", *arguments, stdout=PIPE, stderr=PIPE
    )
    stdout, stderr = await watching.communicate()
    assert (watching.returncode, stderr) == (0, b"")
    assert [b"GAP" in line for line in stdout.splitlines()] == [False, True, False]
