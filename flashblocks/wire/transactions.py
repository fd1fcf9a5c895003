"""Messages of the persistent link on which our components forward transactions, in MessagePack batches.

The sender numbers its transactions. The receiver responds to each number once, in any order and in batches of any size.

The hints `sender`, `is_executable` and `is_accepted` count only on a connection that presented the Engine API's JWT.
They save the receiver the signature recovery, the fetch of a new sender's account, and its limits. The fallback EL
still recovers each sender, and a pool still checks nonce and balance. `client_address`, which the rate limits use,
counts only from a trusted address.
"""

from collections.abc import Iterator, Sequence
from typing import Annotated

import msgspec

from flashblocks.wire.hexadecimal import DECODE_ERRORS, WireError
from flashblocks.wire.protocol import Subprotocols

PATH = "/flashblocks/v1/transactions"
TRANSACTION_SUBPROTOCOLS = Subprotocols("flashblocks.transactions")
MESSAGE_TRANSACTIONS_MAX = 512
MESSAGE_BYTES_MAX = 16 * 1024 * 1024
MESSAGE_BYTES_TARGET = 1024 * 1024  # a batch is closed once it reaches this size
ADDRESS_BYTES = 20
CODE_ACCEPTED = 0
NOTIFICATION_NUMBER = 0
CODE_ACTIVE_BUILDER = 1
CODE_RELAY = 3  # 0.7.0 sends 2 with an address, which reads as the drop of an unknown transaction
CODE_RELAY_AGAIN = 4
UNKNOWN_ERA = -1
EARLIER_ERA_MESSAGE = "busy: the chain is being rewound; try again"
"""The rejection of a transaction from before a rewind that has dropped all transactions."""
MAYBE_SENT = "the transaction may have been sent"
NOT_STORED_MESSAGE = f"the ingress cannot write to its disk; {MAYBE_SENT}"
"""The reply of an ingress that forwards the transaction, but would lose it in a power loss."""


class ForwardedTransaction(msgspec.Struct, frozen=True, array_like=True):
    """A forwarded transaction: its sequence number on the link, its raw bytes and optional hints (empty if unknown)."""

    number: int  # 0 until the link assigns one
    raw: bytes
    sender: bytes = b""  # as recovered by the forwarding component
    client_address: str = ""  # IP address of the client that submitted it
    traced: bool = False  # whether the forwarding component records the root span of its trace
    is_executable: bool = False  # in the forwarding component's state, the sender has this nonce and the funds
    era: int = UNKNOWN_ERA  # on a development chain, the newest that the forwarding component knows
    is_accepted: bool = False  # its sender has had the reply already, so only a block may refuse it
    is_trace_requested: bool = False  # its sender passed a sampled traceparent


class ForwardResult(msgspec.Struct, frozen=True, array_like=True):
    """The result for one sequence number: `code` is CODE_ACCEPTED or a JSON-RPC error code with `message`.

    A result with the number NOTIFICATION_NUMBER is unsolicited. With CODE_ACTIVE_BUILDER it announces that the receiver
    builds the next block. With CODE_RELAY, it passes on a user's transaction from its own port: `hash` is the raw
    transaction, and `message` the era in hex, if known. A repeat or a later link has CODE_RELAY_AGAIN. With any
    other code it reports that the receiver dropped the previously accepted transaction `hash`; such reports are
    replayed to later connections.
    """

    number: int
    code: int = CODE_ACCEPTED
    message: str = ""
    hash: bytes = b""


_encoder = msgspec.msgpack.Encoder()
_forwarded_decoder = msgspec.msgpack.Decoder(
    Annotated[tuple[ForwardedTransaction, ...], msgspec.Meta(max_length=MESSAGE_TRANSACTIONS_MAX)]
)
"""The length limit is checked before any element is decoded: megabytes of empty elements would take seconds."""
_results_decoder = msgspec.msgpack.Decoder(tuple[ForwardResult, ...])


def encode(message: Sequence[ForwardedTransaction] | Sequence[ForwardResult]) -> bytes:
    """Encode one batch of transactions or results."""
    return _encoder.encode(message)


def next_batch_size(queued: Sequence[ForwardedTransaction]) -> int:
    """Return how many transactions from the front of the queue fit into one message."""
    size_bytes = 0
    for count, each in enumerate(queued[:MESSAGE_TRANSACTIONS_MAX]):
        if size_bytes >= MESSAGE_BYTES_TARGET:
            return count
        size_bytes += len(each.raw)
    return min(len(queued), MESSAGE_TRANSACTIONS_MAX)


def split_results(results: Sequence[ForwardResult]) -> Iterator[Sequence[ForwardResult]]:
    """Yield the results in batches that each fit into one message, although some carry a transaction."""
    start = size_bytes = 0
    for end, each in enumerate(results, 1):
        size_bytes += len(each.hash)
        if size_bytes >= MESSAGE_BYTES_TARGET or end == len(results):
            yield results[start:end]
            start = end
            size_bytes = 0


def decode_forwarded(message: bytes) -> tuple[ForwardedTransaction, ...]:
    """Decode a batch of forwarded transactions. Raises WireError if it is malformed."""
    try:
        forwarded: tuple[ForwardedTransaction, ...] = _forwarded_decoder.decode(message)
    except DECODE_ERRORS as error:
        raise WireError(f"transactions: {error}") from None
    if any(len(each.sender) not in (0, ADDRESS_BYTES) for each in forwarded):
        raise WireError("transactions: a sender address must be 20 bytes")
    return forwarded


def decode_results(message: bytes) -> tuple[ForwardResult, ...]:
    """Decode a batch of results. Raises WireError if it is malformed."""
    try:
        return _results_decoder.decode(message)
    except DECODE_ERRORS as error:
        raise WireError(f"outcomes: {error}") from None
