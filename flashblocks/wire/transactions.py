"""What two of ours say on a kept link when one hands transactions over to the other: MessagePack, many at a time.

The giver numbers its transactions; the taker answers each number once, in any order, in messages of any size. A claimed
sender spares the taker the recovery; it is worth what the giver's credentials are worth, and the taker decides that.
"""

from collections.abc import Sequence
from typing import Annotated

import msgspec

from flashblocks.wire.hexadecimal import DECODE_ERRORS, WireError

PATH = "/flashblocks/v1/transactions"
MESSAGE_TRANSACTIONS_MAX = 512
MESSAGE_BYTES_MAX = 16 * 1024 * 1024
MESSAGE_BYTES_TARGET = 1024 * 1024  # a message takes no more when it has this much
ADDRESS_BYTES = 20
CODE_ACCEPTED = 0
NOTIFICATION_NUMBER = 0
CODE_ACTIVE_BUILDER = 1


class ForwardedTransaction(msgspec.Struct, frozen=True, array_like=True):
    """One transaction: its number on the link, its bytes, and what the giver knows of it (empty where nothing)."""

    number: int
    raw: bytes
    sender: bytes = b""  # as recovered by the giver
    client_address: str = ""  # the address of the wallet that sent it
    traced: bool = False  # whether the giver records the root of its trace


class ForwardResult(msgspec.Struct, frozen=True, array_like=True):
    """What became of a number: `code` is TAKEN, or that of a JSON-RPC error whose text is `message`.

    Under the number NEWS the taker tells unasked: with the code BUILDS that it makes the chain's next block, else that
    it has given up `hash`, which it had taken before.
    """

    number: int
    code: int = CODE_ACCEPTED
    message: str = ""
    hash: bytes = b""


_encoder = msgspec.msgpack.Encoder()
_forwarded_decoder = msgspec.msgpack.Decoder(
    Annotated[tuple[ForwardedTransaction, ...], msgspec.Meta(max_length=MESSAGE_TRANSACTIONS_MAX)]
)
"""The count is looked at before the first of them is read: megabytes of empty ones would take seconds."""
_results_decoder = msgspec.msgpack.Decoder(tuple[ForwardResult, ...])


def encode(message: Sequence[ForwardedTransaction] | Sequence[ForwardResult]) -> bytes:
    """The bytes of one message."""
    return _encoder.encode(message)


def next_batch_size(queued: Sequence[ForwardedTransaction]) -> int:
    """How many of these go as one message, from the first on."""
    size_bytes = 0
    for count, each in enumerate(queued[:MESSAGE_TRANSACTIONS_MAX]):
        if size_bytes >= MESSAGE_BYTES_TARGET:
            return count
        size_bytes += len(each.raw)
    return min(len(queued), MESSAGE_TRANSACTIONS_MAX)


def decode_forwarded(message: bytes) -> tuple[ForwardedTransaction, ...]:
    """Read what was handed over; raises WireError."""
    try:
        forwarded: tuple[ForwardedTransaction, ...] = _forwarded_decoder.decode(message)
    except DECODE_ERRORS as error:
        raise WireError(f"transactions: {error}") from None
    if any(len(each.sender) not in (0, ADDRESS_BYTES) for each in forwarded):
        raise WireError("transactions: a sender has 20 bytes")
    return forwarded


def decode_results(message: bytes) -> tuple[ForwardResult, ...]:
    """Read the answers; raises WireError."""
    try:
        return _results_decoder.decode(message)
    except DECODE_ERRORS as error:
        raise WireError(f"outcomes: {error}") from None
