"""A drill's history: every flashblock that a subscriber saw, every transaction and fault, and the sealed chain.

The file holds one JSON event per line, in the order observed; `at` is Unix seconds on the drill's clock. The checker
reads nothing else, so a saved history can be evaluated again with `flashblocks drill report`.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.chaos.expectation import RecoveryBound, ServiceLimits, StreamExpectation
from flashblocks.wire.files import read_text
from flashblocks.wire.hexadecimal import WireError, to_int


class DrillStarted(msgspec.Struct, frozen=True, tag="began", kw_only=True):
    """Header of a history: the drill's name, fault count, seed, load, and expected stream behaviour.

    The header makes a history sufficient for evaluation on its own.
    """

    at: float
    drill: str
    count: int
    seed: int
    tps: float
    expect: StreamExpectation = StreamExpectation.CONTINUES
    bound: RecoveryBound | None = None
    title: str = ""
    gap_ms_max: float | None = None
    """The longest time without a flashblock that passes."""
    limits: ServiceLimits = ServiceLimits()
    needs_transactions: bool = False
    """Whether a pass needs a preconfirmed transaction even if `tps` is 0."""
    interval_ms: float | None = None
    """The time between two flashblocks that the chain is configured for, if it is known."""
    jaeger: str | None = None
    """The URL of the cluster's own Jaeger."""
    cluster: str = ""
    """The cluster's name. Empty for another operator's chain, and in the history of an earlier release."""
    hosts: tuple[str, ...] = ()
    """The addresses of a cluster on several hosts."""
    chain_id: int = 0
    run_id: str = ""
    """In hex, what the cluster's trace ids are derived from. Empty if that is unknown."""


class WindowOpened(msgspec.Struct, frozen=True, tag="opened"):
    """A user's code started, which may inject faults that the history does not record."""

    at: float


class WindowClosed(msgspec.Struct, frozen=True, tag="closed"):
    """The user's code has ended and the cluster has recovered."""

    at: float


class FlashblockSeen(msgspec.Struct, frozen=True, tag="seen"):
    """The subscriber named `source` received a flashblock.

    `epoch` is 0 and `block_hash` is empty if the stream does not carry them. `edge` is true for a proxy stream, which
    delivers every index once and in order, and false for a conductor, which republishes when it is elected. `post_exec`
    is the hash of the post-execution (gas refund) transaction. `deposits` counts the transactions that are deposits,
    which come first; if it is unknown, the block's first transaction is taken for the only one. `receipts_root` is
    that of the block so far, and `receipts` has a `summarize_receipt` for each transaction. They are empty where the
    stream does not carry them. Only index 0 has the block's `timestamp`.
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
    deposits: int | None = None
    receipts_root: str = ""
    receipts: tuple[str, ...] = ()
    timestamp: int = 0

    @property
    def preconfirmed(self) -> tuple[str, ...]:
        """The transactions that users sent."""
        return self.transactions[self.index == 0 if self.deposits is None else self.deposits :]


class MessageUnreadable(msgspec.Struct, frozen=True, tag="unreadable"):
    """A subscriber received a message that is not a flashblock."""

    at: float
    source: str
    error: str


class GapAnnounced(msgspec.Struct, frozen=True, tag="gap"):
    """A proxy announced that an inclusive range of a block's flashblock indices is unavailable."""

    at: float
    source: str
    number: int
    index_from: int
    index_to: int


class RewindAnnounced(msgspec.Struct, frozen=True, tag="rewound"):
    """A subscriber was notified that the chain was rewound to block `number`."""

    at: float
    source: str
    epoch: int
    number: int


class SealAnnounced(msgspec.Struct, frozen=True, tag="sealed"):
    """A subscriber was notified that block `number` is sealed, as of leader epoch `epoch`."""

    at: float
    source: str
    epoch: int
    number: int


class DrillAborted(msgspec.Struct, frozen=True, tag="gave up"):
    """The drill was aborted before completion."""

    at: float
    reason: str


class RecordingEnded(msgspec.Struct, frozen=True, tag="ended"):
    """The run is over. Recording goes on until what was streamed is sealed, and every subscriber has received more."""

    at: float


class EvidenceMissing(msgspec.Struct, frozen=True, tag="inconclusive"):
    """The run cannot pass, for a reason that is no fault of the chain."""

    at: float
    reason: str


class ConnectionChanged(msgspec.Struct, frozen=True, tag="link"):
    """A subscriber connected or disconnected. Unless it `resumes`, a new connection may skip or repeat flashblocks."""

    at: float
    source: str
    up: bool
    resumes: bool = True


class TransactionSent(msgspec.Struct, frozen=True, tag="sent"):
    """A client began to send a transaction to the RPC endpoint, for a request that was due at `due_at`."""

    at: float
    transaction: str
    due_at: float | None = None
    """None in the history of an earlier release."""


class SendDelayed(msgspec.Struct, frozen=True, tag="delayed"):
    """A request was due, but the client was blocked. If it is ever sent, a `TransactionSent` has this `due_at`."""

    at: float


class TransactionAcknowledged(msgspec.Struct, frozen=True, tag="acknowledged"):
    """The RPC endpoint accepted a transaction and returned its hash."""

    at: float
    transaction: str


class SendFailed(msgspec.Struct, frozen=True, tag="send failed"):
    """The RPC endpoint rejected a valid transaction, or did not respond. The client sends it again."""

    at: float
    transaction: str
    error: str


class TransactionPreconfirmed(msgspec.Struct, frozen=True, tag="preconfirmed"):
    """The RPC endpoint returned a receipt for a transaction before its block was sealed.

    `rewind_epoch` is as in `PendingRead`.
    """

    at: float
    transaction: str
    number: int
    rewind_epoch: int | None = None


class TransactionIncluded(msgspec.Struct, frozen=True, tag="included"):
    """The client found its transaction in a sealed block on the rpc-node."""

    at: float
    transaction: str
    number: int


class TransactionSuperseded(msgspec.Struct, frozen=True, tag="superseded"):
    """The client found that the chain need not seal its transaction.

    Something else has used its nonce, or it was discarded on purpose, as by a revert or an operator's drop.
    """

    at: float
    transaction: str


class PendingRead(msgspec.Struct, frozen=True, tag="pending"):
    """An rpc-node's response to one batch request for `latest`, then `pending`. `number` is None for a null block.

    `latest_hash` is empty if it is unknown. `rewind_epoch` is the epoch of the newest rewind that the node had received
    before the request, which only the simulator knows.
    """

    at: float
    source: str
    latest: int
    number: int | None
    transactions: tuple[str, ...]
    latest_hash: str = ""
    rewind_epoch: int | None = None


class PreconfirmationInvalidated(msgspec.Struct, frozen=True, tag="invalidated"):
    """An rpc-node notified its subscribers that preconfirmed transactions of a block are no longer valid."""

    at: float
    source: str
    number: int
    transactions: tuple[str, ...]


class LeaderObserved(msgspec.Struct, frozen=True, tag="leads"):
    """The leader as queried by the drill, before a fault (`after` is False) or after the stream resumed."""

    at: float
    run: int
    group: str
    epoch: int
    after: bool


class FailoverTraced(msgspec.Struct, frozen=True, tag="failover"):
    """A new leader's trace of a failover during fault `run`. `cause` is empty if the leader changed without a trace.

    `run` is 0 during a user's code, whose faults may overlap or be unknown.
    """

    at: float
    run: int
    cause: str
    component: str
    reason: str
    took_ms: float
    covered_ms: float
    skipped_transfer: bool = False
    """Whether the fault was an operation that did not have to transfer leadership."""
    epoch: int = 0
    """The new leader's epoch, or 0 in the history of an earlier release."""
    trace_id: str = ""
    """Empty in the history of an earlier release."""


class FaultInjected(msgspec.Struct, frozen=True, tag="fault"):
    """The drill injected a fault into an actor. If it targets no process, `pid` is 0; a partition has no `actor`."""

    at: float
    run: int
    kind: str
    actor: str
    group: str
    pid: int
    peers: tuple[str, ...] = ()
    """The other end of a link fault, unless that is all other groups."""


class FaultLifted(msgspec.Struct, frozen=True, tag="lifted"):
    """The drill undid a fault, for example by resuming processes, removing firewall rules or freeing disk space."""

    at: float
    run: int
    held_ms: float | None = None
    """How long the fault was in effect. None if it does not last, like a kill, or if that is unknown."""
    is_early: bool = False
    """Whether the caller, or the end of its block or test, lifted the fault before it was due."""


class ObservationEnded(msgspec.Struct, frozen=True, tag="observed"):
    """The drill finished observing a fault. Later events are not attributed to that fault."""

    at: float
    run: int


class ActorRestored(msgspec.Struct, frozen=True, tag="restored"):
    """An actor is running again and in sync with the chain."""

    at: float
    run: int
    pid: int


class ProcessReplaced(msgspec.Struct, frozen=True, tag="replaced"):
    """A new process has replaced process `pid` of the actor `name`. Only recorded while a user's code runs."""

    at: float
    name: str
    pid: int


class InstancesDown(msgspec.Struct, frozen=True, tag="down"):
    """The groups and edge components that the run goes on without, each with its host. It replaces the last such event.

    They are on a lost host, or the test allows them to be down. A host is empty on one machine.
    """

    at: float
    hosts: dict[str, str]


class UpgradeActivated(msgspec.Struct, frozen=True, tag="upgraded"):
    """The network upgrade named by `rules` activated at block `number`."""

    at: float
    rules: str
    number: int


class ObservedBlock(msgspec.Struct, frozen=True, tag="block"):
    """A sealed block as one node returned it.

    `deposits_only` means that the block has no user transactions, like a fork's activation block. Such a block is not
    streamed, unless the chain has sub-second blocks. `receipts_root` and `receipts` are as in `FlashblockSeen`, and
    empty if they were not read.
    """

    source: str
    number: int
    block_hash: str
    parent_hash: str
    transactions: tuple[str, ...]
    deposits_only: bool = False
    receipts_root: str = ""
    receipts: tuple[str, ...] = ()


def parse_sealed_block(source: str, response: Any) -> ObservedBlock:
    """Parse an `eth_getBlockByNumber` result that lists transaction hashes. Raises WireError if it is malformed.

    Since Jovian (extra data version 1), `blobGasUsed` accounts for all user data, so zero means deposits only.
    """
    try:
        hashes = tuple(str(transaction) for transaction in response["transactions"])
        number = to_int(response["number"])
        block_hash = str(response["hash"])
        parent_hash = str(response["parentHash"])
    except (TypeError, KeyError) as error:
        raise WireError(f"not a block: {error!r}") from None
    jovian = str(response.get("extraData")).startswith("0x01")
    deposits_only = jovian and response.get("blobGasUsed") == "0x0" and "timestampMs" not in response
    receipts_root = str(response.get("receiptsRoot") or "")
    return ObservedBlock(source, number, block_hash, parent_hash, hashes, deposits_only, receipts_root)


HistoryEvent = (
    DrillStarted
    | DrillAborted
    | WindowOpened
    | WindowClosed
    | RecordingEnded
    | EvidenceMissing
    | FlashblockSeen
    | MessageUnreadable
    | GapAnnounced
    | RewindAnnounced
    | SealAnnounced
    | ConnectionChanged
    | TransactionSent
    | TransactionAcknowledged
    | SendDelayed
    | SendFailed
    | TransactionPreconfirmed
    | TransactionIncluded
    | TransactionSuperseded
    | PendingRead
    | PreconfirmationInvalidated
    | LeaderObserved
    | FailoverTraced
    | FaultInjected
    | FaultLifted
    | ObservationEnded
    | ActorRestored
    | ProcessReplaced
    | InstancesDown
    | UpgradeActivated
    | ObservedBlock
)


def instance_of(source: str) -> str:
    """Return the instance that a source such as ``proxy-0 text`` or ``sequencer-1/builder`` observes."""
    return source.partition("/")[0].partition(" ")[0]


def write(path: Path, events: Iterable[HistoryEvent]) -> None:
    """Write a complete history to a file."""
    encoder = msgspec.json.Encoder()
    path.write_bytes(b"".join(encoder.encode(event) + b"\n" for event in events))


def read(path: Path) -> Iterator[HistoryEvent]:
    """Read a history file. Raises ValueError, with the cause, if it is not one."""
    return decode(read_text(path))


def decode(text: str) -> Iterator[HistoryEvent]:
    """Decode the text of a history. Raises ValueError as `read` does.

    A truncated last line becomes a doubt: the events before it still count, but a violation may have been cut off.
    """
    decoder = msgspec.json.Decoder(HistoryEvent)
    lines = text.rstrip().split("\n")
    at: float | None = None  # None until the first event
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            event = decoder.decode(line)
        except (msgspec.DecodeError, RecursionError) as error:
            if at is None:
                raise ValueError(_describe_other_file(line, number, error)) from None
            if number < len(lines) or not _is_truncated(line, error):
                raise ValueError(f"line {number} is not an event of a history: {error}") from None
            event = EvidenceMissing(at, f"the file is truncated in line {number}, so the end of the run is missing")
        at = getattr(event, "at", at or 0.0)
        yield event
    if at is None:
        raise ValueError("the file is empty")


def _is_truncated(line: str, error: Exception) -> bool:
    """Return whether a line is the start of an object. The decoder calls a number that was cut off malformed."""
    return line.startswith("{") and ("truncated" in str(error) or not line.endswith("}"))


def _describe_other_file(line: str, number: int, error: Exception) -> str:
    """Say what a file is whose first line is not an event."""
    start = line.strip()
    if "\0" in line:
        return "the file is binary, not text"
    if start.startswith("<"):
        return "the file is HTML or XML, such as a report, not a history"
    if start == "{" or start.startswith("["):
        return "the file is a JSON document, such as a result, but a history has one event on each line"
    if isinstance(error, msgspec.ValidationError):
        return f"line {number} is JSON, but not an event of a history: {error}"
    if _is_truncated(start, error):
        return f"the file is truncated in line {number}, before the end of its first event"
    return f"line {number} is not JSON, but a history has one JSON event on each line"
