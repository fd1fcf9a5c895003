"""The sequencer's clock, which gives each block a timestamp and the time at which it is due."""

from typing import NamedTuple

from flashblocks.op_node.references import L2BlockRef
from flashblocks.wire.engine import PayloadAttributes
from flashblocks.wire.seal_request import SealRequest


class Slot(NamedTuple):
    """A block's timestamp and the wall clock time at which the block is due, in Unix milliseconds."""

    time_ms: int
    due_ms: int
    is_on_demand: bool = False
    required_tx: bytes = b""
    deposits: tuple[bytes, ...] = ()


class SlotClock:
    """The wall clock: a block is due at its timestamp, and no request changes that. `era` is the rewind counter."""

    skips_slots = False

    def __init__(self) -> None:
        self.offset_ms = 0
        """The chain's time minus the wall clock's."""
        self.first_block_at = 0.0
        """The time before which no new block is started."""

    def next_slot(self, now: float, era: int, head: L2BlockRef) -> Slot | None:
        """Return the slot of the block after `head`, or None if it has the regular one."""
        return None

    def resume_slot(self, now: float, head: L2BlockRef, time_ms: int) -> Slot:
        """Return the slot of a block that another leader opened after `head`."""
        return Slot(time_ms, time_ms)

    def mark(self, now: float, head: L2BlockRef, slot: Slot, attributes: PayloadAttributes) -> PayloadAttributes:
        """Return the attributes with what the builders must know about the slot."""
        return attributes

    def add_request(self, now: float, request: SealRequest) -> None:
        """Follow a request to seal blocks ahead of their slots."""

    def is_seal_requested(self, now: float, era: int, number: int, timestamp: int) -> bool:
        """Return whether the block with this number and timestamp is to be sealed now."""
        return False

    def on_inserted(self, now: float, era: int, head: L2BlockRef) -> float:
        """Record a block that this op-node has sealed, and return when to start the next one."""
        return now

    def start_after_query(self, now: float, era: int, head: L2BlockRef) -> float:
        """Return when to start a block if the conductor has no open one."""
        return now

    def on_head(self, now: float, head: L2BlockRef) -> None:
        """Record an imported head."""

    def on_rewind(self, now: float, era: int, head: L2BlockRef) -> None:
        """Record a rewind to `head`, which ends `era`."""

    def on_restart(self) -> None:
        """Record that the block in progress was dropped."""
