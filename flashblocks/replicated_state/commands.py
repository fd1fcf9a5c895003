"""The ledger's commands, answers and events: frozen types and their MessagePack codec.

A command is what a leader proposes and what is stored in the Raft log; an answer is what the ledger
says to it; an event is what a node's shell is told once the command took effect. Tags are one character
because a command travels to every node, four times per flashblock.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

import msgspec

from flashblocks.wire.hexadecimal import DECODE_ERRORS

ENTRY_SIZE_BYTES_MAX: Final = 8 * 1024 * 1024
"""Largest encoded command; a 1 MB flashblock with receipts and balances stays well below it."""

TRACE_CONTEXT_CHARACTERS_MAX: Final = 8 * 1024
"""Longest trace context of an entry; a leader with more to say says nothing."""

PAYLOAD_ID_BYTES: Final = 8
HASH_BYTES: Final = 32
NODE_NAME_BYTES_MAX: Final = 64
NUMBER_MAX: Final = 2**63 - 1
EPOCH_STEP_MAX: Final = 2**32
"""How far a claim may be ahead of the last one: no single entry uses up the epochs that are left."""
REASON_CHARACTERS_MAX: Final = 200


class CommandError(ValueError):
    """Bytes that are no command of ours (a peer's fault, or a log of another version)."""


class RejectionReason(StrEnum):
    """Why a command was refused; the value is what operators see in logs and metrics."""

    MALFORMED = "malformed"
    TOO_LARGE = "too_large"
    WRONG_DIGEST = "wrong_digest"
    STALE_EPOCH = "stale_epoch"
    EPOCH_TOO_FAR = "epoch_too_far"
    UNCLAIMED_EPOCH = "unclaimed_epoch"
    WRONG_OWNER = "wrong_owner"
    WRONG_NUMBER = "wrong_number"
    WRONG_PARENT = "wrong_parent"
    NOT_SEALED = "not_sealed"
    OTHER_PAYLOAD = "other_payload"
    INDEX_GAP = "index_gap"
    CONFLICTING_DIGEST = "conflicting_digest"
    TOO_MANY_FLASHBLOCKS = "too_many_flashblocks"
    NOT_OPEN = "not_open"
    PREFIX_MISMATCH = "prefix_mismatch"
    FLASHBLOCKS_COMMITTED = "flashblocks_committed"
    ALREADY_SEALED = "already_sealed"
    UNKNOWN_HEAD = "unknown_head"
    BELOW_FINAL = "below_final"
    # Below: said by the node before the command entered the log, so it certainly had no effect.
    NOT_LEADER = "not_leader"
    TRANSFERRING = "transferring"
    QUEUE_FULL = "queue_full"
    NOT_CAUGHT_UP = "not_caught_up"
    UNKNOWN_TARGET = "unknown_target"
    MEMBERSHIP = "membership"


class Claim(msgspec.Struct, frozen=True, tag="c", array_like=True):
    """A new leader's first entry: `epoch` must be greater than the ledger's; `node` becomes its owner."""

    epoch: int
    node: str


class Append(msgspec.Struct, frozen=True, tag="a", array_like=True):
    """One flashblock of the open block, or index 0 of the next one.

    `block_hash` is the hash of the block made of the flashblocks 0..index; `digest` is sha256 of `body`;
    `body` is the complete flashblock as MessagePack, opaque to the ledger. `traceparent` is the frame's, so that
    followers and a later leader join its traces; records of before it was there end at `body` and are read as well.
    """

    epoch: int
    node: str
    payload_id: bytes
    number: int
    index: int
    parent_hash: bytes
    block_hash: bytes
    digest: bytes
    body: bytes
    traceparent: str = ""


class AppendAndSeal(Append, frozen=True, tag="w", array_like=True):
    """One flashblock that is a whole block, as those that share a second are: committed and sealed at once."""

    final: int = 0


class Seal(msgspec.Struct, frozen=True, tag="s", array_like=True):
    """Seal the open block by reference: exactly its committed flashblocks 0..last_index, whose hash is `block_hash`.

    `final` is the newest block that derivation made final, as the proposer's op-node knows it: no rewind goes below it.
    """

    epoch: int
    node: str
    number: int
    payload_id: bytes
    last_index: int
    block_hash: bytes
    final: int = 0


class SealWithPayload(msgspec.Struct, frozen=True, tag="b", array_like=True):
    """Seal a fallback block with its whole payload, where no flashblock of that height was committed."""

    epoch: int
    node: str
    number: int
    parent_hash: bytes
    block_hash: bytes
    payload: bytes
    final: int = 0


class Rewind(msgspec.Struct, frozen=True, tag="r", array_like=True):
    """Go back to an earlier head, or to the present one without the open block; whatever came after it is withdrawn.

    It is a claim as well: `epoch` must be greater than the ledger's and `node` becomes its owner, so that nothing that
    was on its way before it can still get in. `reason` is what everybody is told.
    """

    epoch: int
    node: str
    number: int
    block_hash: bytes
    reason: str


Command = Claim | Append | AppendAndSeal | Seal | SealWithPayload | Rewind


class Accepted(msgspec.Struct, frozen=True):
    """The command is committed and in force. `duplicate`: it already was, nothing changed."""

    duplicate: bool = False


class Rejected(msgspec.Struct, frozen=True):
    """The command certainly has no effect, now or later."""

    reason: RejectionReason
    detail: str = ""


CommandResult = Accepted | Rejected


class UnknownOutcome(msgspec.Struct, frozen=True):
    """Nobody here knows whether the command took effect: read the ledger under a new epoch before deciding.

    `reason` is one of timeout, leadership_lost, leader_changed, discarded, closed.
    """

    reason: str


ProposalOutcome = CommandResult | UnknownOutcome
"""What becomes of a proposal."""


class EpochClaimed(msgspec.Struct, frozen=True):
    """`node` owns the ledger from here on; appends of older epochs are refused."""

    epoch: int
    node: str


class FlashblockAppended(msgspec.Struct, frozen=True):
    """A flashblock was committed: it may be published by the owner and applied by everybody else."""

    epoch: int
    node: str
    payload_id: bytes
    number: int
    index: int
    parent_hash: bytes
    block_hash: bytes
    digest: bytes
    body: bytes
    traceparent: str = ""


class BlockSealed(msgspec.Struct, frozen=True):
    """A block became the head; read its contents with `sealed(number)`. `fallback`: it has no flashblocks."""

    epoch: int
    node: str
    number: int
    block_hash: bytes
    fallback: bool


class ChainRewound(msgspec.Struct, frozen=True):
    """The head is this earlier block again, and `node` owns the ledger: a claim that takes back what came after it."""

    epoch: int
    node: str
    number: int
    block_hash: bytes
    reason: str


class SnapshotRestored(msgspec.Struct, frozen=True):
    """The ledger was replaced by a snapshot (this node was far behind, or restarted): read it anew."""

    epoch: int
    node: str
    number: int
    block_hash: bytes


StateChange = EpochClaimed | FlashblockAppended | BlockSealed | ChainRewound | SnapshotRestored

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(Command)


def encode_command(command: Command) -> bytes:
    """MessagePack array `[tag, field, …]`, the bytes stored in the Raft log."""
    return _encoder.encode(command)


def decode_command(data: bytes) -> Command:
    """Inverse of `encode_command`; raises CommandError for anything else."""
    try:
        return _decoder.decode(data)
    except DECODE_ERRORS as error:
        raise CommandError(f"not a ledger command: {error}") from error
