"""Test helpers: fake conductors, and a harness that connects a websocket-proxy to them."""

import asyncio
import urllib.error
import urllib.request

import orjson
import structlog

from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.actors.websocket_proxy.actor import WebsocketProxy
from flashblocks.actors.websocket_proxy.settings import Settings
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
from flashblocks.wire.frames import FlashblockFrame, build_frame
from flashblocks.wire.keccak import keccak256

alice = b"\xa1" * 20
token = b"\x70" * 20
topic = b"\x01" * 32
last_index = 2
ZERO = "0x" + 64 * "0"
ZEROED_FIELDS = ("state_root", "block_hash", "withdrawals_root")


def block_hash(number, index):
    return keccak256(b"%d.%d" % (number, index))


def flashblock_frame(number, index, *, epoch=1, transaction=None, logs=(), size=0) -> FlashblockFrame:
    transaction = transaction or b"\x02" + bytes([number % 256, index]) + bytes(size)
    receipt = FlashblockReceipt(2, 1, 21_000, logs)
    parent = block_hash(number - 1, last_index)
    root = b"\x05" * 32
    base = FlashblockBase(root, parent, alice, root, number, 30_000_000, number * 2, b"", 7) if index == 0 else None
    diff = FlashblockDiff(root, root, bytes(256), 21_000, block_hash(number, index), (transaction,), root)
    metadata = FlashblockMetadata(number, {}, {keccak256(transaction): receipt})
    flashblock = Flashblock(b"\x04" + number.to_bytes(7, "big"), index, base, diff, metadata)
    return build_frame(flashblock, encode_body(flashblock), parent, epoch)


def text_of(frame, previous=None):
    return encode_json(decode_body(frame.body), previous=previous).decode()


def position_of(message):
    obj = orjson.loads(message)
    return obj["metadata"]["block_number"], obj["index"]


class FakeConductor:
    """A real frame server over an in-memory log. It publishes frames and replays them with `?from=`."""

    def __init__(self, resumable=True):
        self.committed = []
        self.starts = []
        self.resumable = resumable
        self.server = FrameServer("127.0.0.1", 0, greet=self._replay_frames, on_peer=lambda *_: self._changed.set())
        self._changed = asyncio.Event()

    def _replay_frames(self, query):
        self.starts.append(query.start)
        if query.start is None or not self.resumable:
            return []
        return [frame for frame in self.committed if frame.key >= query.start]

    async def start(self):
        await self.server.start()
        return f"ws://127.0.0.1:{self.server.port}/ws"

    async def wait_for_peers(self, count):
        while len(self.server.peers) < count:
            self._changed.clear()
            await self._changed.wait()

    def publish(self, *frames):
        self.committed += frames
        for frame in frames:
            self.server.publish(frame)


class ProxyHarness:
    """Fake conductors and one websocket-proxy that reads from them."""

    def __init__(self, conductors=1, **settings):
        self.conductors = [FakeConductor() for _ in range(conductors)]
        self._settings = settings

    async def __aenter__(self):
        urls = [await conductor.start() for conductor in self.conductors]
        self.proxy = WebsocketProxy(Settings(port=0, upstream_ws=urls, **self._settings), structlog.get_logger())
        await self.proxy.start()
        for conductor in self.conductors:
            await conductor.wait_for_peers(1)
        self.url = f"ws://127.0.0.1:{self.proxy.port}/ws"
        return self

    async def __aexit__(self, *_):
        await self.proxy.close()
        for conductor in self.conductors:
            await conductor.server.close()

    async def replace_proxy(self, url, dialect):
        """Replace the proxy with one that serves `dialect` and reads from the third-party stream at `url`."""
        await self.proxy.close()
        settings = Settings(port=0, upstream_ws=[url], stream_dialect=dialect)
        self.proxy = WebsocketProxy(settings, structlog.get_logger())
        await self.proxy.start()
        self.url = f"ws://127.0.0.1:{self.proxy.port}/ws"

    async def get(self, path, headers=None):
        request = urllib.request.Request(f"http://127.0.0.1:{self.proxy.port}{path}", headers=headers or {})

        def fetch():
            try:
                with urllib.request.urlopen(request) as reply:
                    return reply.status, reply.read()
            except urllib.error.HTTPError as error:
                with error:
                    return error.code, error.read()

        return await asyncio.to_thread(fetch)
