import asyncio
from contextlib import aclosing, closing, suppress

import pytest
from websockets.asyncio.server import serve

from flashblocks.actors.links.websocket.connections import json_reply, to_response
from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.client import StreamRefused, preconfirmed, stream
from flashblocks.wire.dialects import as_subblock
from flashblocks.wire.flashblock import (
    Flashblock,
    FlashblockBase,
    FlashblockDiff,
    FlashblockMetadata,
    FlashblockReceipt,
    decode_body,
    encode_body,
)
from flashblocks.wire.flashblock_json import encode_json
from flashblocks.wire.frames import AnnounceGapFrame, build_frame
from flashblocks.wire.keccak import keccak256
from tests.support.names import PUBLIC_NAME

root = b"\x05" * 32


def block_hash(number, index):
    return keccak256(b"%d.%d" % (number, index))


def frame(number, index, *, epoch=1, transactions=(), receipts=True):
    parent = block_hash(number - 1, 2)
    base = FlashblockBase(root, parent, b"\x01" * 20, root, number, 1, 2, b"", 7) if index == 0 else None
    diff = FlashblockDiff(root, root, bytes(256), 1, block_hash(number, index), tuple(transactions), root)
    made = {keccak256(raw): FlashblockReceipt(2, 1, 1) for raw in transactions} if receipts else {}
    flashblock = Flashblock(number.to_bytes(8, "big"), index, base, diff, FlashblockMetadata(number, {}, made))
    return build_frame(flashblock, encode_body(flashblock), parent, epoch)


class FakeProxy:
    """A frame server that retains all flashblocks and can restart on the same port."""

    def __init__(self, kept=()):
        self.history = list(kept)
        self.starts = []
        self.port = 0
        self.server = None

    async def __aenter__(self):
        await self.start()
        return self

    async def __aexit__(self, *_):
        await self.server.close()

    async def start(self):
        self.server = FrameServer("127.0.0.1", self.port, greet=self._greet)
        await self.server.start()
        self.port = self.server.port
        self.url = f"ws://127.0.0.1:{self.port}/ws"

    def _greet(self, query):
        self.starts.append(query.start)
        start = query.start or (self.history[-1].number if self.history else 0, 0)
        missing = [AnnounceGapFrame(*start, start[1])] if self.history and start < self.history[0].key else []
        return missing + [each for each in self.history if each.key >= start]

    def publish(self, each):
        self.history.append(each)
        self.server.publish(each)


async def read_positions(flashblocks, count):
    taken = []
    while len(taken) < count:
        flashblock = await anext(flashblocks)
        taken.append((flashblock.number, flashblock.index))
    return taken


async def test_starts_at_the_open_block_and_resumes_after_server_restart():
    keys = [(7, 0), (7, 1), (7, 2)]
    async with FakeProxy([frame(6, 0), *(frame(*key) for key in keys[:2])]) as proxy, aclosing(stream(proxy.url)) as it:
        assert await read_positions(it, 2) == keys[:2]
        await proxy.server.close()
        proxy.history += [frame(7, 2), frame(8, 0)]
        await proxy.start()
        assert await read_positions(it, 2) == [(7, 2), (8, 0)]
        proxy.publish(frame(8, 1))
        assert await read_positions(it, 1) == [(8, 1)]
        assert proxy.starts == [None, (7, 2)]


async def test_drops_flashblocks_republished_by_a_new_leader():
    async with FakeProxy([frame(7, 0)]) as proxy, aclosing(stream(proxy.url)) as it:
        assert await read_positions(it, 1) == [(7, 0)]
        for key in ((7, 0), (7, 1)):
            proxy.server.publish(frame(*key, epoch=2))
        assert await read_positions(it, 1) == [(7, 1)]


async def test_starts_at_requested_position_and_reports_gaps():
    gaps = []
    kept = [frame(n, i) for n in (7, 8) for i in range(3)]
    async with FakeProxy(kept) as proxy:
        async with aclosing(stream(proxy.url, (7, 1), on_gap=lambda *gap: gaps.append(gap))) as it:
            assert await read_positions(it, 3) == [(7, 1), (7, 2), (8, 0)]
        assert gaps == []
        async with aclosing(stream(proxy.url, (3, 4), on_gap=lambda *gap: gaps.append(gap))) as it:
            assert await read_positions(it, 1) == [(7, 0)]
        assert gaps == [(3, 4, 4)]
        async with aclosing(stream(proxy.url, (8, 0), on_gap=lambda *gap: gaps.append(gap))) as it:
            await read_positions(it, 3)
            proxy.server.publish(frame(10, 0))
            assert await read_positions(it, 1) == [(10, 0)]
        assert gaps[1:] == [(9, 0, 0)]


async def test_reads_a_foreign_json_stream():
    async def send_messages(connection):
        for index in range(3):
            await connection.send(encode_json(decode_body(frame(7, index).body)).decode())
        await connection.send("noise")
        await connection.wait_closed()

    async with serve(send_messages, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        async with aclosing(stream(f"ws://127.0.0.1:{port}/any?key=1")) as it:
            assert await read_positions(it, 3) == [(7, 0), (7, 1), (7, 2)]


async def test_reads_subblocks_and_reports_missing_end_of_block():
    gaps = []

    async def send_messages(connection):
        for place, previous in (((7, 0), None), ((7, 1), (7, 0)), ((8, 0), (7, 3)), ((8, 1), (8, 0))):
            text = encode_json(decode_body(frame(*place).body), previous=previous)
            await connection.send(as_subblock(text).decode())
        await connection.wait_closed()

    async with serve(send_messages, "127.0.0.1", 0) as server:
        url = f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with aclosing(stream(url, on_gap=lambda *gap: gaps.append(gap))) as it:
            assert await read_positions(it, 4) == [(7, 0), (7, 1), (8, 0), (8, 1)]
        assert gaps == [(7, 2, 3)]


async def test_raises_on_permanent_rejection_and_retries_when_busy():
    answers = [408, 429, 503]

    def reject(connection, request):
        if request.path.startswith("/ws/guess"):
            return to_response(json_reply(401, {"message": "Invalid API key"}))
        return to_response(json_reply(answers.pop(0), {})) if answers else None

    async def send_messages(connection):
        await connection.send(encode_json(decode_body(frame(7, 0).body)).decode())
        await connection.wait_closed()

    async with serve(send_messages, "127.0.0.1", 0, process_request=reject) as server:
        url = f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}/ws"
        with pytest.raises(StreamRefused, match=r"401.*Invalid API key"):
            await anext(stream(url + "/guess"))
        async with aclosing(stream(url)) as it:
            assert await read_positions(it, 1) == [(7, 0)]
        assert answers == []


@pytest.mark.usefixtures("own_names")
async def test_refusal_of_an_http_proxy_ends_only_a_stream_that_has_never_worked(monkeypatch):
    statuses = [403, 200, 403, 200]
    frames = [frame(7, 0), frame(7, 1)]

    async def send_one(connection):
        await connection.send(encode_json(decode_body(frames.pop(0).body)).decode())

    async def copy(reader, writer):
        with closing(writer), suppress(OSError):
            while chunk := await reader.read(65536):
                writer.write(chunk)

    async def tunnel(reader, writer):
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            status = statuses.pop(0) if statuses else 503
            writer.write(b"HTTP/1.1 %d Status\r\nContent-Length: 0\r\n\r\n" % status)
            if status == 200:
                server_reader, server_writer = await asyncio.open_connection(*server.sockets[0].getsockname())
                await asyncio.gather(copy(reader, server_writer), copy(server_reader, writer))

    async with serve(send_one, "127.0.0.1", 0) as server, await asyncio.start_server(tunnel, "127.0.0.1", 0) as proxy:
        monkeypatch.setenv("HTTP_PROXY", f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
        with pytest.raises(StreamRefused, match="proxy rejected"):
            await anext(stream(f"ws://{PUBLIC_NAME}/ws"))
        async with aclosing(stream(f"ws://{PUBLIC_NAME}/ws")) as it:
            assert await read_positions(it, 2) == [(7, 0), (7, 1)]


@pytest.mark.parametrize("receipts", [True, False])
@pytest.mark.parametrize("spelling", [bytes, lambda raw: "0x" + raw.hex()])
async def test_preconfirmed_finds_past_and_future_transactions(receipts, spelling):
    early = b"\x02early"
    late = b"\x02late"
    kept = [frame(6, 1, transactions=(b"\x02", early), receipts=receipts), frame(7, 0)]
    async with FakeProxy(kept) as proxy:
        found = await preconfirmed(proxy.url, spelling(keccak256(early)), 5)
        assert (found.number, found.index, found.receipt is not None) == (6, 1, receipts)
        waiting = asyncio.create_task(preconfirmed(proxy.url, spelling(keccak256(late)), 5))
        proxy.publish(frame(7, 1, transactions=(late,), receipts=receipts))
        found = await waiting
        assert (found.number, found.index) == (7, 1)


async def test_preconfirmed_times_out():
    async with FakeProxy([frame(7, 0)]) as proxy:
        with pytest.raises(TimeoutError):
            await preconfirmed(proxy.url, b"\x01" * 32, timeout_s=0.05)
