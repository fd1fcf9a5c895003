"""Commands, results and state changes of the state machine, and the MessagePack codec for commands.

A command is proposed by the leader and stored in the Raft log. A result tells the proposer whether the state machine
accepted it. A state change is reported on every node once the command has taken effect. Tags are one character long
because a command is sent to every node, four times per flashblock.
"""

from enum import StrEnum
from typing import Final

import msgspec

from flashblocks.wire.hexadecimal import DECODE_ERRORS
from flashblocks.wire.sizes import BODY_SIZE_BYTES_MAX

ENTRY_SIZE_BYTES_MAX: Final = BODY_SIZE_BYTES_MAX
"""Maximum size of an encoded command."""

TRACE_CONTEXT_CHARACTERS_MAX: Final = 8 * 1024
"""Maximum length of an entry's trace context; the leader omits a longer one."""

PAYLOAD_ID_BYTES: Final = 8
HASH_BYTES: Final = 32
NODE_NAME_BYTES_MAX: Final = 64
NUMBER_MAX: Final = 2**63 - 1
EPOCH_STEP_MAX: Final = 2**32
"""Maximum epoch increase per claim, so that a single entry cannot exhaust the remaining epochs."""
REASON_CHARACTERS_MAX: Final = 200


class CommandError(ValueError):
    """The bytes are not a valid command (a faulty peer, or a log written by another version)."""


class RejectionReason(StrEnum):
    """Why a command was rejected. The value appears in logs and metrics."""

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
    # The Raft node returns the following before the command enters the log, so the command has no effect.
    NOT_LEADER = "not_leader"
    TRANSFERRING = "transferring"
    QUEUE_FULL = "queue_full"
    NOT_CAUGHT_UP = "not_caught_up"
    UNKNOWN_TARGET = "unknown_target"
    MEMBERSHIP = "membership"
    # The conductor returns this one in place of the Raft node.
    WRONG_CLOCK = "wrong_clock"


class Claim(msgspec.Struct, frozen=True, tag="c", array_like=True):
    """A new leader's first log entry: it starts `epoch`, which must exceed the current one, with `node` as owner."""

    epoch: int
    node: str


class Append(msgspec.Struct, frozen=True, tag="a", array_like=True):
    """Append a flashblock to the open block, or open the next block with index 0.

    Attributes:
        block_hash: Hash of the block that consists of flashblocks 0..index.
        digest: SHA-256 of `body`.
        body: The complete flashblock as MessagePack; opaque to the state machine.
        traceparent: The frame's trace context, so that followers and later leaders can join its traces. Older records
            that end at `body` are still decoded.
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
    """Append the only flashblock of a single-flashblock (sub-second) block and seal the block in one entry."""

    final: int = 0


class Seal(msgspec.Struct, frozen=True, tag="s", array_like=True):
    """Seal the open block by reference: exactly its committed flashblocks 0..last_index, with hash `block_hash`.

    `final` is the newest finalized block number known to the proposer's op-node. No rewind may go below it.
    """

    epoch: int
    node: str
    number: int
    payload_id: bytes
    last_index: int
    block_hash: bytes
    final: int = 0


class SealWithPayload(msgspec.Struct, frozen=True, tag="b", array_like=True):
    """Seal a fallback block by storing its full payload; valid only if no flashblock was committed at its height."""

    epoch: int
    node: str
    number: int
    parent_hash: bytes
    block_hash: bytes
    payload: bytes
    final: int = 0


class Rewind(msgspec.Struct, frozen=True, tag="r", array_like=True):
    """Reset the head to an earlier block, or to the current head, dropping all later blocks and the open block.

    A rewind is also a claim: `epoch` must exceed the current epoch and `node` becomes its owner, which fences all
    commands that were in flight. `reason` is announced to subscribers.
    """

    epoch: int
    node: str
    number: int
    block_hash: bytes
    reason: str


Command = Claim | Append | AppendAndSeal | Seal | SealWithPayload | Rewind


class Accepted(msgspec.Struct, frozen=True):
    """The command is committed and in effect. `duplicate` means that it already was, so nothing changed."""

    duplicate: bool = False


class Rejected(msgspec.Struct, frozen=True):
    """The command was rejected and will never take effect."""

    reason: RejectionReason
    detail: str = ""


CommandResult = Accepted | Rejected


class UnknownOutcome(msgspec.Struct, frozen=True):
    """The command may or may not have taken effect; read the state under a new epoch before acting on it.

    `reason` is one of timeout, leadership_lost, leader_changed, discarded, closed.
    """

    reason: str


ProposalOutcome = CommandResult | UnknownOutcome
"""The outcome of a proposal: accepted, rejected or unknown."""


class EpochClaimed(msgspec.Struct, frozen=True):
    """`node` owns a new leader epoch; commands from older epochs are rejected from now on."""

    epoch: int
    node: str


class FlashblockAppended(msgspec.Struct, frozen=True):
    """A flashblock was committed: the epoch's owner may publish it and all other nodes may apply it."""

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
    single_flashblock: bool = False


class BlockSealed(msgspec.Struct, frozen=True):
    """A block became the head. `fallback` means that it has no flashblocks.

    Read its contents with `ReplicatedState.sealed_block`.
    """

    epoch: int
    node: str
    number: int
    block_hash: bytes
    fallback: bool


class ChainRewound(msgspec.Struct, frozen=True):
    """The head was reset to this earlier block, and `node` owns a new leader epoch."""

    epoch: int
    node: str
    number: int
    block_hash: bytes
    reason: str


class SnapshotRestored(msgspec.Struct, frozen=True):
    """The state was replaced by a snapshot (the node restarted or was far behind) and must be read again."""

    epoch: int
    node: str
    number: int
    block_hash: bytes


StateChange = EpochClaimed | FlashblockAppended | BlockSealed | ChainRewound | SnapshotRestored

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(Command)


def encode_command(command: Command) -> bytes:
    """Encode a command as the MessagePack array `[tag, field, …]` that is stored in the Raft log."""
    return _encoder.encode(command)


def decode_command(data: bytes) -> Command:
    """Decode the output of `encode_command`.

    Raises:
        CommandError: If the bytes are not a valid command.
    """
    try:
        return _decoder.decode(data)
    except DECODE_ERRORS as error:
        raise CommandError(f"invalid state machine command: {error}") from error
