"""Shared helpers for WebSocket link tests: a small flashblock frame, and an awaitable callback."""

import asyncio

from flashblocks.wire.flashblock import (
    Flashblock,
    FlashblockBase,
    FlashblockDiff,
    FlashblockMetadata,
    encode_body,
)
from flashblocks.wire.frames import FRAME_SUBPROTOCOLS, FlashblockFrame, build_frame

SUBPROTOCOL = FRAME_SUBPROTOCOLS.names[0]  # the newest
hash_a = b"\xaa" * 32
hash_b = b"\xbb" * 32


def flashblock_frame(number: int = 7, index: int = 0, transaction: bytes = b"\x02") -> FlashblockFrame:
    base = FlashblockBase(hash_a, hash_a, b"\x01" * 20, hash_a, number, 30_000_000, 1, b"", 7) if index == 0 else None
    diff = FlashblockDiff(hash_a, hash_a, bytes(256), 21_000, hash_b, (transaction,), hash_a)
    flashblock = Flashblock(b"\x04" * 8, index, base, diff, FlashblockMetadata(number))
    return build_frame(flashblock, encode_body(flashblock), hash_a, epoch=3)


class Inbox:
    """A callback that records its arguments and lets a test wait for a number of calls."""

    def __init__(self):
        self.items = []
        self._more = asyncio.Event()

    def __call__(self, *item):
        self.items.append(item[0] if len(item) == 1 else item)
        self._more.set()

    async def wait_for(self, count):
        while len(self.items) < count:
            self._more.clear()
            await self._more.wait()
        return self.items


async def start_server(server):
    await server.start()
    return f"ws://127.0.0.1:{server.port}/ws"
