"""Synthetic frames for tests of the commands that read the stream."""

from flashblocks.wire.flashblock import Flashblock, FlashblockBase, FlashblockDiff, FlashblockMetadata, encode_body
from flashblocks.wire.frames import FlashblockFrame, build_frame

HASH = b"\xaa" * 32


def frame(number: int, index: int) -> FlashblockFrame:
    base = FlashblockBase(HASH, HASH, b"\x01" * 20, HASH, number, 30_000_000, 1, b"", 7) if index == 0 else None
    diff = FlashblockDiff(HASH, HASH, bytes(256), 42_000, b"\xbb" * 32, (b"\x02", b"\x02\x03"), HASH)
    flashblock = Flashblock(b"\x04" * 8, index, base, diff, FlashblockMetadata(number))
    return build_frame(flashblock, encode_body(flashblock), HASH, epoch=5)
