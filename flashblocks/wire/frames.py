"""Frames exchanged between our processes: MessagePack arrays with a leading tag, sent over WebSocket.

A flashblock's body is forwarded without being decoded; the frame repeats the fields that a hop needs. Decoding
ignores additional trailing fields, so a later release may append some.
"""

from collections.abc import Sequence

import msgpack
import msgspec

from flashblocks.wire.flashblock import Flashblock, body_digest
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.protocol import Subprotocols
from flashblocks.wire.sizes import FRAME_SIZE_BYTES_MAX

FRAME_SUBPROTOCOLS = Subprotocols("flashblocks.frame")
REWINDS_KEPT_MAX = 32
OUTVOTED_REASON = "a quorum has replaced the blocks of a leader override"
"""The reason of the one rewind that a reader of the stream derives, and that no Raft log has."""

OverrideBase = tuple[int, bytes]
"""The number and hash of the newest block that a quorum had sealed, as far as an override's conductor knows."""

# Extra HTTP paths on the Engine port of our execution clients: execute a flashblock frame or a candidate frame, fetch a
# payload as flashblock frames, and build a flashblock in place of the builder.
APPLY_PATH = "/flashblocks/v1/apply"
CANDIDATE_PATH = "/flashblocks/v1/candidate"
PAYLOAD_PATH = "/flashblocks/v1/payload"
FALLBACK_BUILD_PATH = "/flashblocks/v1/stand-in"


class FlashblockFrame(msgspec.Struct, frozen=True, array_like=True):
    """An encoded flashblock with the fields needed to route it.

    Attributes:
        epoch: The leader epoch in which it was committed; 0 before the commit.
        block_hash: Hash of the block that ends with this flashblock.
        digest: SHA-256 of `body`.
        traceparent: W3C trace context, or empty.
        previous: Position of the preceding flashblock. Set at index 0 if the previous block had no flashblocks, like
            the first block of a fork.
        single_flashblock: Whether the producer declares this flashblock to be an entire block.
        override_base: Set if a leader override has published it, so that no quorum has committed it.
    """

    epoch: int
    number: int
    index: int
    payload_id: bytes
    parent_hash: bytes
    block_hash: bytes
    digest: bytes
    traceparent: str
    body: bytes
    previous: tuple[int, int] | None = None
    single_flashblock: bool = False
    override_base: OverrideBase | None = None

    @property
    def key(self) -> tuple[int, int]:
        """The flashblock's position in the stream: (block number, index)."""
        return self.number, self.index


class CommittedFrame(msgspec.Struct, frozen=True, array_like=True):
    """Conductor to rollup-boost: a quorum has stored this flashblock, so it is permanently part of the block.

    rollup-boost sends the same frame to its builder, with the fallback EL's `execution_result` attached. Both
    execution clients first apply `deferred_bodies`: the preceding empty flashblocks that they have not been sent yet.
    """

    frame: FlashblockFrame
    execution_result: bytes = b""
    deferred_bodies: tuple[bytes, ...] = ()


class CandidateFrame(msgspec.Struct, frozen=True, array_like=True):
    """Builder to fallback EL, through rollup-boost: the transactions that the next flashblock has so far."""

    payload_id: bytes
    index: int
    transactions: tuple[bytes, ...]


class RejectedFrame(msgspec.Struct, frozen=True, array_like=True):
    """Conductor to rollup-boost: a submitted flashblock was not committed. `reason` comes from the state machine."""

    number: int
    index: int
    payload_id: bytes
    reason: str


class SealedFrame(msgspec.Struct, frozen=True, array_like=True):
    """The committed head: as of leader epoch `epoch`, block `number` is sealed with this hash.

    Every conductor sends it to its rollup-boost and its subscribers, and proxies relay the newest.
    `override_base` is as in `FlashblockFrame`.
    """

    number: int
    block_hash: bytes
    epoch: int = 0
    override_base: OverrideBase | None = None


class LeadershipFrame(msgspec.Struct, frozen=True, array_like=True):
    """Conductor to rollup-boost: whether this group is the leader, and the leader epoch."""

    epoch: int
    leading: bool


class RewindFrame(msgspec.Struct, frozen=True, array_like=True):
    """A quorum rewound the chain to this block. The chain continues from it in this leader epoch, with a new era.

    Every conductor sends the frame when it applies the rewind, and again to peers that connect later. Receivers apply
    at most one rewind per epoch.

    `highest_head` is the highest block that the conductor has seen sealed on any branch, or 0 if that is unknown.
    """

    epoch: int
    number: int
    block_hash: bytes
    era: int
    reason: str
    highest_head: int = 0


CONNECTION_LOST = "connection lost"
"""How the detail of a `HealthFrame` ends if a client's process has died."""


class HealthFrame(msgspec.Struct, frozen=True, array_like=True):
    """rollup-boost to conductor: the /healthz status (200 healthy, 206 no builder, 503 no execution client).

    `stream_idle` means that no flashblocks are expected at the moment, because the current block excludes the pool, is
    the first 200 ms block, or has a slow flashblock next.
    """

    status: int
    detail: str
    stream_idle: bool = False


class AnnounceGapFrame(msgspec.Struct, frozen=True, array_like=True):
    """Proxy to subscribers: no upstream could supply this range of flashblock indices (both ends inclusive)."""

    number: int
    index_from: int
    index_to: int


Frame = (
    FlashblockFrame
    | CommittedFrame
    | CandidateFrame
    | RejectedFrame
    | SealedFrame
    | LeadershipFrame
    | RewindFrame
    | HealthFrame
    | AnnounceGapFrame
)

FRAME_TYPES: dict[str, type[Frame]] = {
    "flashblock": FlashblockFrame,
    "committed": CommittedFrame,
    "candidate": CandidateFrame,
    "refused": RejectedFrame,
    "sealed": SealedFrame,
    "leadership": LeadershipFrame,
    "rewind": RewindFrame,
    "health": HealthFrame,
    "gap": AnnounceGapFrame,
}
FRAME_TAGS = {kind: name for name, kind in FRAME_TYPES.items()}


def merge_rewind(rewinds: Sequence[RewindFrame], new: RewindFrame) -> tuple[RewindFrame, ...]:
    """Add a rewind to the history that is replayed to reconnecting peers. Epochs and block numbers ascend.

    Earlier rewinds to the same or a higher block are redundant and are dropped. Beyond `REWINDS_KEPT_MAX`, the two
    oldest are merged into one that goes back to the lower block.
    """
    kept = [*(each for each in rewinds if each.number < new.number), new]
    while len(kept) > REWINDS_KEPT_MAX:
        kept[:2] = [msgspec.structs.replace(kept[0], epoch=kept[1].epoch)]
    return tuple(kept)


def build_frame(
    flashblock: Flashblock,
    body: bytes,
    parent_hash: bytes,
    epoch: int = 0,
    traceparent: str = "",
    *,
    is_dev_chain: bool = False,
) -> FlashblockFrame:
    """Wrap a flashblock and its encoded body in a frame."""
    return FlashblockFrame(
        epoch,
        flashblock.number,
        flashblock.index,
        flashblock.payload_id,
        parent_hash,
        flashblock.diff.block_hash,
        body_digest(body),
        traceparent,
        body,
        single_flashblock=flashblock.whole if is_dev_chain else flashblock.is_subsecond,
    )


def encode_frame(frame: Frame) -> bytes:
    """Encode a frame as the MessagePack array (tag, field, field, …)."""
    return msgspec.msgpack.encode((FRAME_TAGS[type(frame)], *msgspec.structs.astuple(frame)))


def decode_frame(raw: bytes) -> Frame:
    """Decode a frame and verify its field types and body digest. Raises WireError if it is invalid."""
    if len(raw) > FRAME_SIZE_BYTES_MAX:
        raise WireError(f"frame: {len(raw)} bytes, at most {FRAME_SIZE_BYTES_MAX}")
    try:
        kind, *fields = msgpack.unpackb(raw, use_list=True)
        frame: Frame = msgspec.convert(fields, FRAME_TYPES[kind])
    except Exception as error:  # any msgpack or msgspec error means that the peer sent invalid bytes
        raise WireError(f"frame: {error!r}") from error
    flashblock = frame.frame if isinstance(frame, CommittedFrame) else frame
    if isinstance(flashblock, FlashblockFrame) and flashblock.digest != body_digest(flashblock.body):
        raise WireError("frame: the digest does not match the body")
    return frame
