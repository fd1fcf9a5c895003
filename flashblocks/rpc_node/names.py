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

CLIENTS_TOLD_MAX: Final = 10_000


class Place(msgspec.Struct, frozen=True, order=True):
    """So much of a block: the first `transactions` of block `number`."""

    number: int
    transactions: int


class Sealed(msgspec.Struct, frozen=True):
    """The answer is the sealed block of this height."""

    number: int


class Open(msgspec.Struct, frozen=True):
    """The answer is the open block, as it is at this moment."""


class Unsealed(msgspec.Struct, frozen=True):
    """The answer is there as soon as the block of this height is sealed: ask again then."""

    number: int


Answer = Sealed | Open | Unsealed | None
"""None: there is no such block yet."""


def block_of(name: BlockId, head: int, shown: Place | None, told: Place | None) -> Answer:
    """What to answer who asks for a block or what is in it, by number, `latest` or `pending`.

    `head` is the height of the newest sealed block, `shown` how much there is of the one above it, `told` of how much
    this client has receipts.
    """
    promised = head if told is None else told.number
    if name.number is not None:
        if name.number <= head:
            return Sealed(name.number)
        return Unsealed(name.number) if name.number <= promised else None
    if name == PENDING and shown is not None and (told is None or shown >= told):
        return Open()
    return Unsealed(promised) if promised > head else Sealed(head)


def state_of(name: BlockId, head: int, shown: Place | None, told: Place | None) -> Answer:
    """The same for who asks for state: the one at `latest` belongs to no number yet, and needs not wait for one."""
    has_receipt = told is not None and told.number > head
    return block_of(PENDING if has_receipt and name == LATEST else name, head, shown, told)


class Told:
    """Of how much each client has receipts, beyond the newest sealed block; the oldest give way."""

    def __init__(self, clients_max: int = CLIENTS_TOLD_MAX) -> None:
        self._clients_max = clients_max
        self._places: dict[str, Place] = {}

    def tell(self, client: str, place: Place) -> None:
        """This client is given a receipt, the last of so much."""
        before = self._places.pop(client, place)
        self._places[client] = max(before, place)
        if len(self._places) > self._clients_max:
            del self._places[next(iter(self._places))]

    def of(self, client: str) -> Place | None:
        """What it has receipts of, or None."""
        return self._places.get(client)

    def sealed(self, number: int) -> None:
        """Everybody sees the block of this height."""
        for client in [client for client, place in self._places.items() if place.number <= number]:
            del self._places[client]

    def taken_back(self) -> None:
        """The chain went back: what was told is so no more."""
        self._places.clear()
