"""A synthetic flashblock with five transactions and their receipts."""

from flashblocks.wire.flashblock import (
    Flashblock,
    FlashblockBase,
    FlashblockDiff,
    FlashblockMetadata,
    FlashblockReceipt,
)
from flashblocks.wire.keccak import keccak256

root = b"\x05" * 32
parent = b"\x06" * 32
address = b"\x01" * 20
transactions = tuple(b"\x02%d" % n for n in range(5))


def flashblock(index, *, payload_id=b"\x04" * 8, state_root=root):
    base = FlashblockBase(root, parent, address, root, 7, 30_000_000, 14, b"", 7) if index == 0 else None
    diff = FlashblockDiff(state_root, root, bytes(256), 21_000, root, transactions, root)
    receipts = {keccak256(raw): FlashblockReceipt(2, 1, n) for n, raw in enumerate(transactions)}
    return Flashblock(payload_id, index, base, diff, FlashblockMetadata(7, {address: 1}, receipts))
