"""Resume the open block of the replicated state, even if op-node requests different attributes.

A new leader's op-node may see a different L1 head than the previous leader's did, and so request different attributes
with a different payload id. The state machine accepts only the open block on that parent, so nothing would ever be
sealed again. Our op-node first queries its conductor for the open block. Upstream's does not, but accepts the payload
that it is given.
"""

import msgspec

from flashblocks.rollup_boost.block_registry import BlockRegistry
from flashblocks.rollup_boost.block_state import BlockState
from flashblocks.rollup_boost.events import ForkchoiceUpdatedEvent
from flashblocks.wire.assembly import attributes_from_flashblock
from flashblocks.wire.engine import PayloadAttributes
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.payload_id import payload_era, payload_id


def with_era(era: int, event: ForkchoiceUpdatedEvent) -> ForkchoiceUpdatedEvent:
    """Add the current era (rewind counter) to a forkchoice update from upstream's op-node, which does not know eras.

    Without the era, a block with the same attributes as a rewound one would get its payload id and be mistaken for it.
    """
    if event.attributes is None or event.attributes.era or not era:
        return event
    attributes = msgspec.structs.replace(event.attributes, era=era)
    return msgspec.structs.replace(event, attributes=attributes, payload_id=payload_id(event.head, attributes))


def with_open_block_attributes(blocks: BlockRegistry, event: ForkchoiceUpdatedEvent) -> ForkchoiceUpdatedEvent:
    """Return the forkchoice update with the attributes of the block that is open on its head, if there is one."""
    block = blocks.committed_child_of(event.head)
    if block is None or block.payload_id == event.payload_id or event.attributes is None or event.attributes.is_derived:
        return event
    if event.attributes.era not in (0, payload_era(block.payload_id)):
        return event  # the open block was rewound, and the conductor is about to report it
    attributes = _block_attributes(block)
    if attributes is None:
        return event
    if event.attributes.due_ms:
        attributes = msgspec.structs.replace(attributes, due_ms=event.attributes.due_ms)
    return msgspec.structs.replace(event, attributes=attributes, payload_id=block.payload_id)


def _block_attributes(block: BlockState) -> PayloadAttributes | None:
    if block.attributes is not None:
        return block.attributes
    try:
        return attributes_from_flashblock(block.entries[0].flashblock)
    except WireError:
        return None  # a leader committed a malformed body; the execution clients will report it
