"""Decoding of a proxy's messages into `FlashblockEvent`s, with consistency checks.

A frame repeats some fields of its body so that intermediate hops need not decode it. A node that executes the
flashblock trusts only the body, so it checks the frame against the body and the payload id against the attributes.
"""

import msgspec

from flashblocks.rpc_node.events import FlashblockEvent
from flashblocks.wire.assembly import attributes_from_flashblock
from flashblocks.wire.external_stream import UNKNOWN_HASH, ExternalFlashblock
from flashblocks.wire.flashblock import Flashblock, decode_body
from flashblocks.wire.frames import FlashblockFrame
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.payload_id import payload_id

ZERO_EIP1559_PARAMS = bytes(8)


def event_from_frame(frame: FlashblockFrame, *, is_dev_chain: bool = False) -> FlashblockEvent:
    """Decode a frame from one of the cluster's proxies. Raise WireError if the frame contradicts its body."""
    flashblock = decode_body(frame.body)
    claimed = (frame.number, frame.index, frame.payload_id, frame.block_hash)
    if claimed != (flashblock.number, flashblock.index, flashblock.payload_id, flashblock.diff.block_hash):
        raise WireError("frame: number, index, payload id or block hash differ from the body's")
    if flashblock.base is not None and frame.parent_hash != flashblock.base.parent_hash:
        raise WireError("frame: the parent hash differs from the body's")
    if flashblock.base is not None and not payload_id_matches_attributes(flashblock):
        raise WireError("frame: the payload id does not match the attributes")
    event = _build_event(flashblock, frame.epoch, frame.parent_hash, frame.digest, frame.traceparent, is_dev_chain)
    may_continue = event.is_single_flashblock and frame.epoch > 0 and not frame.single_flashblock
    return msgspec.structs.replace(event, may_continue=may_continue, override_base=frame.override_base)


def payload_id_matches_attributes(first: Flashblock) -> bool:
    """Return whether an index-0 flashblock's payload id is the hash of its parent and attributes, in any version.

    Two attributes cannot be recovered from the block, so both possible values of each are tried: `noTxPool`, and zero
    EIP-1559 parameters (for which the header has the chain's constants).
    """
    assert first.base is not None
    seen = attributes_from_flashblock(first)
    return any(
        payload_id(first.base.parent_hash, msgspec.structs.replace(seen, no_tx_pool=no_tx_pool, eip1559_params=params))[
            1:
        ]
        == first.payload_id[1:]
        for params in (seen.eip1559_params, ZERO_EIP1559_PARAMS)
        for no_tx_pool in (False, True)
    )


def event_from_foreign(foreign: ExternalFlashblock, *, is_dev_chain: bool = False) -> FlashblockEvent:
    """Convert a flashblock from a third-party proxy, which has no epoch. Raise WireError if index 0 was not seen."""
    if foreign.parent_hash == UNKNOWN_HASH:
        raise WireError("flashblock: index 0 of its payload was not seen")
    return _build_event(foreign.flashblock, 0, foreign.parent_hash, foreign.frame.digest, "", is_dev_chain)


def _build_event(
    flashblock: Flashblock, epoch: int, parent_hash: bytes, digest: bytes, traceparent: str, is_dev_chain: bool
) -> FlashblockEvent:
    return FlashblockEvent(
        epoch=epoch,
        number=flashblock.number,
        index=flashblock.index,
        payload_id=flashblock.payload_id,
        parent_hash=parent_hash,
        block_hash=flashblock.diff.block_hash,
        digest=digest,
        transactions=tuple(keccak256(raw) for raw in flashblock.diff.transactions),
        flashblock=flashblock,
        traceparent=traceparent,
        is_single_flashblock=flashblock.whole if is_dev_chain else flashblock.is_subsecond,
    )
