"""Resolution of block tags and numbers per client, so that no read is older than a receipt the client has.

If `latest` were the newest sealed block for every client, it would contradict the node's own receipts, which come from
flashblocks: a deployed contract would have no code at `latest`. Serving the open block under its future number would
map that number to two different blocks. So the open block is only called `pending`, except for a client that has a
receipt from it. For that client, state reads at `latest` use the open block immediately, and reads of the block, its
number, logs and proofs at `latest` wait until it is sealed.
"""

from typing import Final

import msgspec

from flashblocks.execution.rpc.arguments import LATEST, PENDING, BlockId
from flashblocks.wire.bounded_dict import BoundedDict

TRACKED_CLIENTS_MAX: Final = 10_000


class BlockPrefix(msgspec.Struct, frozen=True, order=True):
    """The first `transactions` transactions of block `number`."""

    number: int
    transactions: int


class UseSealedBlock(msgspec.Struct, frozen=True):
    """Serve the request from the sealed block with this number."""

    number: int


class UseOpenBlock(msgspec.Struct, frozen=True):
    """Serve the request from the open block as it is now."""


class WaitForSeal(msgspec.Struct, frozen=True):
    """Wait until the block with this number is sealed, then resolve the request again."""

    number: int


Resolution = UseSealedBlock | UseOpenBlock | WaitForSeal | None
"""The result of resolving a block tag or number. None means that the block does not exist yet."""


def resolve_block(
    name: BlockId, head: int, preconfirmed: BlockPrefix | None, watermark: BlockPrefix | None
) -> Resolution:
    """Resolve a request for a block or its contents.

    Args:
        name: A block number, `latest` or `pending`.
        head: The number of the newest sealed block.
        preconfirmed: The part of the open block that is preconfirmed, or None if there is no open block.
        watermark: The longest prefix for which this client has a receipt, or None.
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
    """Resolve a request for state, like `resolve_block`.

    State at `latest` is not tied to a block number, so it is served from the open block without waiting for the seal.
    """
    has_receipt = watermark is not None and watermark.number > head
    return resolve_block(PENDING if has_receipt and name == LATEST else name, head, preconfirmed, watermark)


class ReceiptWatermarks:
    """Per client, the newest unsealed position for which it has a receipt. The least recent clients are evicted."""

    def __init__(self, clients_max: int = TRACKED_CLIENTS_MAX) -> None:
        self._by_client = BoundedDict[str, BlockPrefix](clients_max)

    def advance(self, client: str, prefix: BlockPrefix) -> None:
        """Record that the client received the receipt of the last transaction in `prefix`."""
        before = self._by_client.pop(client, prefix)
        self._by_client[client] = max(before, prefix)

    def get(self, client: str) -> BlockPrefix | None:
        """Return the client's watermark, or None if it has no receipt from an unsealed block."""
        return self._by_client.get(client)

    def on_sealed(self, number: int) -> None:
        """Remove the watermarks up to block `number`, which is now sealed and visible to every client."""
        for client in [client for client, prefix in self._by_client.items() if prefix.number <= number]:
            del self._by_client[client]

    def clear(self) -> None:
        """Remove all watermarks, because a rewind invalidated their receipts."""
        self._by_client.clear()
