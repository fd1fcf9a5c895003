"""What a drill writes down: every flashblock any subscriber saw, every transaction sent, every fault, the sealed chain.

One event a line, JSON, in the order it was noticed; `at` is Unix seconds on the drill's own clock. The checker reads
nothing else, so a history kept from a failed run can be judged again (`flashblocks drill report`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.chaos.expectation import RecoveryBound, StreamExpectation
from flashblocks.wire.files import read_text
from flashblocks.wire.hexadecimal import WireError, to_int


class DrillStarted(msgspec.Struct, frozen=True, tag="began", kw_only=True):
    """A drill began: how many faults, with which seed, under how much load, and what it expects of the stream.

    With this a history can be judged by itself.
    """

    at: float
    drill: str
    count: int
    seed: int
    tps: float
    expect: StreamExpectation = StreamExpectation.CONTINUES
    bound: RecoveryBound | None = None


class FlashblockSeen(msgspec.Struct, frozen=True, tag="seen"):
    """A subscriber of `source` got a flashblock; `epoch` is 0 on streams that carry none.

    `edge` is true at a proxy, where every index comes once and in order; a conductor republishes when it is elected.
    `block_hash` is empty where the stream tells none. `post_exec` is the hash of the transaction that gives gas back.
    """

    at: float
    source: str
    number: int
    index: int
    payload_id: str
    parent_hash: str | None
    block_hash: str
    transactions: tuple[str, ...]
    epoch: int = 0
    edge: bool = True
    post_exec: str = ""


class GapAnnounced(msgspec.Struct, frozen=True, tag="gap"):
    """A proxy said that these indices of a block cannot be had, both ends inclusive."""

    at: float
    source: str
    number: int
    index_from: int
    index_to: int


class RewindAnnounced(msgspec.Struct, frozen=True, tag="rewound"):
    """A subscriber was told that a majority withdrew whatever came after this block."""

    at: float
    source: str
    epoch: int
    number: int


class DrillAborted(msgspec.Struct, frozen=True, tag="gave up"):
    """The drill could not be carried out to its end."""

    at: float
    reason: str


class ConnectionChanged(msgspec.Struct, frozen=True, tag="link"):
    """A subscriber's connection came up or went down."""

    at: float
    source: str
    up: bool


class TransactionSent(msgspec.Struct, frozen=True, tag="sent"):
    """A client handed a transaction to the RPC, for the first time."""

    at: float
    transaction: str


class TransactionAcknowledged(msgspec.Struct, frozen=True, tag="acknowledged"):
    """The RPC answered with the transaction's hash."""

    at: float
    transaction: str


class TransactionPreconfirmed(msgspec.Struct, frozen=True, tag="preconfirmed"):
    """The RPC answered a receipt for a transaction before its block was sealed."""

    at: float
    transaction: str
    number: int


class TransactionIncluded(msgspec.Struct, frozen=True, tag="included"):
    """The client found its transaction in a sealed block of the rpc-node."""

    at: float
    transaction: str
    number: int


class PendingRead(msgspec.Struct, frozen=True, tag="pending"):
    """One request to an rpc-node for `latest` and `pending`, in this order; `pending` null is number None."""

    at: float
    source: str
    latest: int
    number: int | None
    transactions: tuple[str, ...]


class PreconfirmationInvalidated(msgspec.Struct, frozen=True, tag="invalidated"):
    """An rpc-node told its subscribers that something it had shown of a block is not so any more."""

    at: float
    source: str
    number: int
    transactions: tuple[str, ...]


class LeaderObserved(msgspec.Struct, frozen=True, tag="leads"):
    """Who led, as the drill asked it: before a fault (`after` False) and when the stream went on."""

    at: float
    run: int
    group: str
    epoch: int
    after: bool


class FaultInjected(msgspec.Struct, frozen=True, tag="fault"):
    """The drill did something to an actor; `pid` 0 where no one process was hurt."""

    at: float
    run: int
    kind: str
    actor: str
    group: str
    pid: int


class FaultLifted(msgspec.Struct, frozen=True, tag="lifted"):
    """The drill undid what it had done: processes woken, rules removed, room on the disk."""

    at: float
    run: int


class ObservationEnded(msgspec.Struct, frozen=True, tag="observed"):
    """The drill has seen of this fault what it waited for; what comes later is not its effect."""

    at: float
    run: int


class ActorRestored(msgspec.Struct, frozen=True, tag="restored"):
    """The actor is back and level with the chain."""

    at: float
    run: int
    pid: int


class UpgradeActivated(msgspec.Struct, frozen=True, tag="upgraded"):
    """The chain began the first block of these rules."""

    at: float
    rules: str
    number: int


class SealedBlock(msgspec.Struct, frozen=True, tag="block"):
    """A block as one node answers it after the drill.

    `deposits_only`: nothing in it is a user's, as in the first of a fork. Nobody streams such a block, unless it is one
    of several to a second.
    """

    source: str
    number: int
    block_hash: str
    parent_hash: str
    transactions: tuple[str, ...]
    deposits_only: bool = False


def parse_sealed_block(source: str, response: Any) -> SealedBlock:
    """The block of an `eth_getBlockByNumber` without its transactions' contents; raises WireError.

    Since Jovian (version 1 of the extra data) the header's blob gas counts every byte that users have in it.
    """
    try:
        hashes = tuple(str(transaction) for transaction in response["transactions"])
        number, block_hash, parent_hash = to_int(response["number"]), str(response["hash"]), str(response["parentHash"])
    except (TypeError, KeyError) as error:
        raise WireError(f"not a block: {error!r}") from None
    jovian = str(response.get("extraData")).startswith("0x01")
    deposits_only = jovian and response.get("blobGasUsed") == "0x0" and "timestampMs" not in response
    return SealedBlock(source, number, block_hash, parent_hash, hashes, deposits_only)


HistoryEvent = (
    DrillStarted
    | DrillAborted
    | FlashblockSeen
    | GapAnnounced
    | RewindAnnounced
    | ConnectionChanged
    | TransactionSent
    | TransactionAcknowledged
    | TransactionPreconfirmed
    | TransactionIncluded
    | PendingRead
    | PreconfirmationInvalidated
    | LeaderObserved
    | FaultInjected
    | FaultLifted
    | ObservationEnded
    | ActorRestored
    | UpgradeActivated
    | SealedBlock
)


def write(path: Path, events: Iterable[HistoryEvent]) -> None:
    """Write a history to a file, whole."""
    encoder = msgspec.json.Encoder()
    path.write_bytes(b"".join(encoder.encode(event) + b"\n" for event in events))


def read(path: Path) -> Iterator[HistoryEvent]:
    """Read a history; raises ValueError that names the line which is not an event."""
    return decode(read_text(path))


def decode(text: str) -> Iterator[HistoryEvent]:
    """The events of a history's text; raises ValueError as `read` does. A last line that was cut is left out."""
    decoder = msgspec.json.Decoder(HistoryEvent)
    lines = text.split("\n")
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            yield decoder.decode(line)
        except msgspec.DecodeError as error:
            if number < len(lines):
                raise ValueError(f"line {number}: {error}") from None
