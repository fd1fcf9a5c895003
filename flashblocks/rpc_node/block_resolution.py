"""What the names of blocks mean to one client: one block each, and never less than that client was told.

The naive way – `latest` is the newest sealed block for everybody – contradicts the node's own receipts, which come with
flashblocks: a contract has an address, and no code at `latest`. And to answer for the open block under the number it
will have gives that number two blocks. So the open block has one name, `pending`, and whoever holds a receipt of it has
two: state at `latest` is the open block's, at once; block, number, logs and proofs of `latest` wait until it is sealed.
"""

from __future__ import annotations

from typing import Final

import msgspec

from flashblocks.execution.rpc.arguments import LATEST, PENDING, BlockId

TRACKED_CLIENTS_MAX: Final = 10_000


class BlockPrefix(msgspec.Struct, frozen=True, order=True):
    """So much of a block: the first `transactions` of block `number`."""

    number: int
    transactions: int


class UseSealedBlock(msgspec.Struct, frozen=True):
    """The answer is the sealed block of this height."""

    number: int


class UseOpenBlock(msgspec.Struct, frozen=True):
    """The answer is the open block, as it is at this moment."""


class WaitForSeal(msgspec.Struct, frozen=True):
    """The answer is there as soon as the block of this height is sealed: ask again then."""

    number: int


Resolution = UseSealedBlock | UseOpenBlock | WaitForSeal | None
"""None: there is no such block yet."""


def resolve_block(
    name: BlockId, head: int, preconfirmed: BlockPrefix | None, watermark: BlockPrefix | None
) -> Resolution:
    """What to answer who asks for a block or what is in it, by number, `latest` or `pending`.

    `head` is the height of the newest sealed block, `shown` how much there is of the one above it, `told` of how much
    this client has receipts.
    """
    required = head if watermark is None else watermark.number
    if name.number is not None:
        if name.number <= head:
            return UseSealedBlock(name.number)
        return WaitForSeal(name.number) if name.number <= required else None
    if name == PENDING and preconfirmed is not None and (watermark is None or preconfirmed >= watermark):
        return UseOpenBlock()
    return WaitForSeal(required) if required > head else UseSealedBlock(head)


def resolve_state(
    name: BlockId, head: int, preconfirmed: BlockPrefix | None, watermark: BlockPrefix | None
) -> Resolution:
    """The same for who asks for state: the one at `latest` belongs to no number yet, and needs not wait for one."""
    has_receipt = watermark is not None and watermark.number > head
    return resolve_block(PENDING if has_receipt and name == LATEST else name, head, preconfirmed, watermark)


class ReceiptWatermarks:
    """Of how much each client has receipts, beyond the newest sealed block; the oldest give way."""

    def __init__(self, clients_max: int = TRACKED_CLIENTS_MAX) -> None:
        self._clients_max = clients_max
        self._by_client: dict[str, BlockPrefix] = {}

    def advance(self, client: str, prefix: BlockPrefix) -> None:
        """This client is given a receipt, the last of so much."""
        before = self._by_client.pop(client, prefix)
        self._by_client[client] = max(before, prefix)
        if len(self._by_client) > self._clients_max:
            del self._by_client[next(iter(self._by_client))]

    def get(self, client: str) -> BlockPrefix | None:
        """What it has receipts of, or None."""
        return self._by_client.get(client)

    def on_sealed(self, number: int) -> None:
        """Everybody sees the block of this height."""
        for client in [client for client, prefix in self._by_client.items() if prefix.number <= number]:
            del self._by_client[client]

    def clear(self) -> None:
        """The chain went back: what was told is so no more."""
        self._by_client.clear()
