"""Going on with the block that the ledger has open, whatever the op-node would have begun in its place.

A new leader's op-node may see another newest L1 block than the last leader's did. It then wishes for other attributes,
so for another payload id, and the ledger, which takes nothing else on this parent than the open block, would never
seal anything again. Ours asks its conductor for the open block first; upstream's does not, and takes what it is given.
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
    """The update in the ledger's era, which an op-node of upstream's does not know.

    Without it a block that begins like a withdrawn one has its payload id, and would be that block again.
    """
    if event.attributes is None or event.attributes.era or not era:
        return event
    attributes = msgspec.structs.replace(event.attributes, era=era)
    return msgspec.structs.replace(event, attributes=attributes, payload_id=payload_id(event.head, attributes))


def with_open_block_attributes(blocks: BlockRegistry, event: ForkchoiceUpdatedEvent) -> ForkchoiceUpdatedEvent:
    """The update as it counts: with the attributes of the block that is open on this head, if there is one."""
    block = blocks.committed_child_of(event.head)
    if block is None or block.payload_id == event.payload_id or event.attributes is None or event.attributes.is_derived:
        return event
    if event.attributes.era not in (0, payload_era(block.payload_id)):
        return event  # the block was withdrawn; the conductor is about to say so
    attributes = _block_attributes(block)
    return (
        event
        if attributes is None
        else msgspec.structs.replace(event, attributes=attributes, payload_id=block.payload_id)
    )


def _block_attributes(block: BlockState) -> PayloadAttributes | None:
    if block.attributes is not None:
        return block.attributes
    try:
        return attributes_from_flashblock(block.entries[0].flashblock)
    except WireError:
        return None  # what a leader had committed is no flashblock: the clients will say so
