"""The flashblocks of a leader override that a stream has delivered, until a quorum confirms or replaces them.

No quorum commits a rewind when it outvotes an override, because it never had those blocks. Only a reader that has
delivered them can tell. See docs/design/overrides.md.
"""

from collections.abc import Mapping

from flashblocks.websocket_proxy.events import FlashblockEvent, Key, is_same_flashblock
from flashblocks.wire.frames import OverrideBase


class DeliveredOverride:
    """An override that has published in `epoch`. `base` is the highest block that it is known to share with a quorum.

    Each `delivered` argument holds the recently delivered flashblocks by position.
    """

    def __init__(self, epoch: int, base: OverrideBase) -> None:
        self.epoch = epoch
        self.base = base
        self.is_replaced = False
        """Whether another override has contradicted it, so that no quorum can confirm all that was delivered."""

    def on_committed_block(self, number: int, block_hash: bytes, delivered: Mapping[Key, FlashblockEvent]) -> None:
        """Raise `base` if the override has built on this block of the quorum."""
        child = delivered.get((number + 1, 0))
        if child is not None and child.override_base and child.parent_hash == block_hash and not self.is_replaced:
            self.base = max(self.base, (number, block_hash))

    def covers(self, epoch: int, base: OverrideBase) -> bool:
        """Return whether a frame with this epoch and base belongs to this override, and not to a later one."""
        return epoch <= self.epoch and base[0] <= self.base[0]


def contradicts_override(arrival: FlashblockEvent, delivered: Mapping[Key, FlashblockEvent]) -> bool:
    """Return whether a flashblock cannot be in one chain with an override's delivered flashblocks."""
    if (known := delivered.get(arrival.key)) is not None:
        return known.override_base is not None and not is_same_flashblock(known, arrival)
    first = delivered.get((arrival.number, 0))
    if first is not None and first.override_base is not None:
        return (first.parent_hash, first.payload_id) != (arrival.parent_hash, arrival.payload_id)
    # The parent may have been sealed before the override's flashblocks.
    parent = [each for key, each in delivered.items() if key[0] == arrival.number - 1] if arrival.index == 0 else []
    if not parent or parent[-1].override_base is None or parent[-1].block_hash == arrival.parent_hash:
        return False
    return any(each.block_hash == arrival.parent_hash for each in parent)
