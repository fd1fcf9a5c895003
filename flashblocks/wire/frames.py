"""Frames between our own processes: MessagePack arrays, kind first, on WebSockets with the sub-protocol below.

A flashblock's body passes through unopened; what a hop must know stands beside it.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgpack
import msgspec

from flashblocks.wire.flashblock import Flashblock, body_digest
from flashblocks.wire.hexadecimal import WireError

SUBPROTOCOL = "flashblocks.frame.v1"
FRAME_SIZE_BYTES_MAX = 9 * 1024 * 1024
REWINDS_KEPT_MAX = 32

# on the Engine port of our execution clients: execute a flashblock frame; a payload as flashblock frames
APPLY_PATH = "/flashblocks/v1/apply"
PAYLOAD_PATH = "/flashblocks/v1/payload"
FALLBACK_BUILD_PATH = "/flashblocks/v1/stand-in"


class FlashblockFrame(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A flashblock on its way; `epoch` is 0 until a leader's commit has given it one.

    `digest` is SHA-256 of `body`; `block_hash` that of the block made of this prefix; `traceparent` W3C or empty.
    `previous` is the place of the flashblock before an index 0 where the block in between has none, as a fork's first.
    `whole`: it is all of its block, says who made it.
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

    @property
    def key(self) -> tuple[int, int]:
        """Its place in the stream: (block number, index)."""
        return self.number, self.index


class CommittedFrame(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Conductor to rollup-boost: a majority holds this flashblock; it is in the block for good.

    Rollup-boost to its builder: the same, with what the group's judge has `found` in it.
    """

    frame: FlashblockFrame
    execution_result: bytes = b""


class RejectedFrame(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Conductor to rollup-boost: an offered flashblock was not committed; `reason` is the ledger's."""

    number: int
    index: int
    payload_id: bytes
    reason: str


class SealedFrame(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Conductor to rollup-boost: the block of this number is sealed with this hash."""

    number: int
    block_hash: bytes


class LeadershipFrame(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Conductor to rollup-boost: whether this group leads, and in which epoch."""

    epoch: int
    leading: bool


class RewindFrame(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A majority withdrew whatever came after this block: in this epoch the chain goes on upon it, in another era.

    Every conductor says so when it hears of it, and again to whoever connects later; an epoch's counts once.
    """

    epoch: int
    number: int
    block_hash: bytes
    era: int
    reason: str


class HealthFrame(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Rollup-boost to conductor: 200 healthy, 206 no builder, 503 no execution client; as /healthz answers.

    `silent`: the block being built takes nothing from the pool, so nobody makes flashblocks of it.
    """

    status: int
    detail: str
    stream_idle: bool = False


class AnnounceGapFrame(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Proxy to subscribers: these indices of this block could not be had from any upstream; both ends inclusive."""

    number: int
    index_from: int
    index_to: int


Frame = (
    FlashblockFrame
    | CommittedFrame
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
    "refused": RejectedFrame,
    "sealed": SealedFrame,
    "leadership": LeadershipFrame,
    "rewind": RewindFrame,
    "health": HealthFrame,
    "gap": AnnounceGapFrame,
}
FRAME_TAGS = {kind: name for name, kind in FRAME_TYPES.items()}
OPTIONAL_FIELD_COUNTS: dict[type[Frame], int] = {FlashblockFrame: 2, CommittedFrame: 1, HealthFrame: 1}
"""How many of the last fields are seldom told."""


def merge_rewind(rewinds: Sequence[RewindFrame], new: RewindFrame) -> tuple[RewindFrame, ...]:
    """What to tell those who were away, with one rewind more: epochs and heights ascend.

    An earlier one that went back no further says nothing more, and too many become fewer that go back further.
    """
    kept = [*(each for each in rewinds if each.number < new.number), new]
    while len(kept) > REWINDS_KEPT_MAX:
        kept[:2] = [msgspec.structs.replace(kept[0], epoch=kept[1].epoch)]
    return tuple(kept)


def build_frame(
    flashblock: Flashblock, body: bytes, parent_hash: bytes, epoch: int = 0, traceparent: str = ""
) -> FlashblockFrame:
    """Put the frame around a flashblock whose body was just encoded."""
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
        single_flashblock=flashblock.whole,
    )


def encode_frame(frame: Frame) -> bytes:
    """Pack a frame: (kind, field, field, …)."""
    fields = _wire_fields(frame)
    if isinstance(frame, CommittedFrame):
        fields = (_wire_fields(frame.frame), *fields[1:])
    packed: bytes = msgpack.packb((FRAME_TAGS[type(frame)], *fields))
    return packed


def _wire_fields(frame: Frame) -> tuple[object, ...]:
    """What is seldom told is left out, so that a process of an earlier version understands the rest."""
    fields: tuple[object, ...] = msgspec.structs.astuple(frame)
    for _ in range(OPTIONAL_FIELD_COUNTS.get(type(frame), 0)):
        if fields[-1]:
            break
        fields = fields[:-1]
    return fields


def decode_frame(raw: bytes) -> Frame:
    """Unpack a frame and check its types and its digest; raises WireError."""
    if len(raw) > FRAME_SIZE_BYTES_MAX:
        raise WireError(f"frame: {len(raw)} bytes, at most {FRAME_SIZE_BYTES_MAX}")
    try:
        kind, *fields = msgpack.unpackb(raw, use_list=True)
        frame: Frame = msgspec.convert(fields, FRAME_TYPES[kind])
    except Exception as error:  # whatever msgpack or msgspec found, the peer's bytes are at fault
        raise WireError(f"frame: {error!r}") from error
    flashblock = frame.frame if isinstance(frame, CommittedFrame) else frame
    if isinstance(flashblock, FlashblockFrame) and flashblock.digest != body_digest(flashblock.body):
        raise WireError("frame: the digest is not that of the body")
    return frame
