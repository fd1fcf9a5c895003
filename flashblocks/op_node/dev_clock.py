"""The clock of a development chain, whose blocks are sealed on demand and whose timestamps can jump.

A block has a timestamp, which the EVM sees, and a due time on the wall clock, at which it is sealed unless a request
ends it sooner. They are equal until a request or a rewind shifts the clock. The shift needs no replication: a follower
sets its clock by the heads that it imports.
"""

from typing import Final

import msgspec

from flashblocks.op_node.references import L2BlockRef
from flashblocks.op_node.rollup import RollupConfig
from flashblocks.op_node.schedule import skip_missed_slots
from flashblocks.op_node.slot_clock import Slot, SlotClock
from flashblocks.wire.engine import PayloadAttributes
from flashblocks.wire.seal_request import ON_DEMAND_PREFIX, REPEAT_S, REQUEST_LIFETIME_S, SealRequest

REQUESTS_MAX: Final = 64
HEAD_LEAD_MS_MAX: Final = 250
"""How far a head may be ahead of the clock without moving it. A block is sealed shortly before it is due."""
HEAD_LAG_MS_MAX: Final = 3000
"""How far heads may be behind the clock without moving it, because a follower imports them late."""
STEADY_MS_MIN: Final = 2000
STEADY_SPREAD_MS_MAX: Final = 1000
"""Heads whose lag stays within this for `STEADY_MS_MIN` are new. Old ones, imported in a catch-up, lag ever less."""
PAUSE_AFTER_SEAL_S: Final = 0.1
"""How long the next block's start waits after a seal on demand.

Requests come in series. A block that is not open yet can take any timestamp, and needs one commit instead of three.
"""
SECOND_MS: Final = 1000


class DevClock(SlotClock):
    """Chooses the slots of a development chain's blocks."""

    skips_slots = True

    def __init__(self, config: RollupConfig) -> None:
        super().__init__()
        self._config = config
        self._expiry_by_request: dict[SealRequest, float] = {}
        self._steady = (0, 0)
        """The offset that recent heads have had, and the Unix time in milliseconds since when."""
        self._restart_after = b""
        """The hash of a block that was sealed on demand or rewound to, from which the schedule starts anew."""
        self._rewound_to = b""

    def add_request(self, now: float, request: SealRequest) -> None:
        """Follow a request for `REQUEST_LIFETIME_S`."""
        live = [(each, expiry) for each, expiry in self._expiry_by_request.items() if expiry > now]
        self._expiry_by_request = dict([*live[-REQUESTS_MAX:], (request, now + REQUEST_LIFETIME_S)])

    def on_restart(self) -> None:
        """Forget the requests that require a transaction, which a new attempt may not find in the builder's pool."""
        self._expiry_by_request = {each: at for each, at in self._expiry_by_request.items() if not each.required_tx}

    def is_seal_requested(self, now: float, era: int, number: int, timestamp: int) -> bool:
        """Return whether the block with this number and timestamp is to be sealed now."""
        return any(request.covers(number, timestamp) for request in self._requests(now, era))

    def on_head(self, now: float, head: L2BlockRef) -> None:
        """Set the clock by a new head: forward at once, and back once heads have steadily been behind it."""
        if not self.first_block_at:  # a restarted op-node may lack a request that its predecessor has confirmed
            self.first_block_at = now if head.number == self._config.genesis_number else now + 1.5 * REPEAT_S
        self._advance_to(now, head)
        offset_ms = head.time_ms - _to_ms(now)
        steady_offset_ms, since_ms = self._steady
        if not since_ms or abs(offset_ms - steady_offset_ms) > STEADY_SPREAD_MS_MAX:
            self._steady = (offset_ms, _to_ms(now))
        elif _to_ms(now) - since_ms >= STEADY_MS_MIN and offset_ms < self.offset_ms - HEAD_LAG_MS_MAX:
            self.offset_ms = offset_ms

    def _advance_to(self, now: float, head: L2BlockRef) -> None:
        if head.time_ms - self.offset_ms > _to_ms(now) + HEAD_LEAD_MS_MAX:
            self.offset_ms = head.time_ms - _to_ms(now)

    def on_inserted(self, now: float, era: int, head: L2BlockRef) -> float:
        """Record a block that this op-node has sealed, and return when to start the next one if no request comes.

        After a seal on demand, that block has a full slot and the earliest timestamp, so that any other is later.
        """
        if not self.is_seal_requested(now, era, head.number, head.timestamp):
            return now
        self._restart_after = head.hash
        is_next_requested = any(each.covers(head.number + 1, head.timestamp) for each in self._requests(now, era))
        return (
            now if is_next_requested or self._config.block_interval_ms(head) < SECOND_MS else now + PAUSE_AFTER_SEAL_S
        )

    def start_after_query(self, now: float, era: int, head: L2BlockRef) -> float:
        """Return when to start a block if none is open. A request for a rewind's target asks for a pause after it."""
        return self.on_inserted(now, era, head) if head.hash == self._rewound_to else now

    def on_rewind(self, now: float, era: int, head: L2BlockRef) -> None:
        """Set the clock back to the new head, or to the wall clock at genesis. `era` is the one that has ended."""
        is_genesis = head.number == self._config.genesis_number
        self.offset_ms = 0 if is_genesis else head.time_ms - _to_ms(now)
        self._restart_after = b"" if is_genesis else head.hash
        self._rewound_to = head.hash
        self._expiry_by_request = {each: at for each, at in self._expiry_by_request.items() if each.era != era}

    def next_slot(self, now: float, era: int, head: L2BlockRef) -> Slot:
        """Return the slot of the block after `head`, and set the clock by it."""
        self._advance_to(now, head)
        step_ms = self._config.block_interval_ms(head)
        regular_ms = self._config.next_time_ms(head)
        number = head.number + 1
        requests = self._requests(now, era)
        timed = [each for each in requests if each.timestamp_of(number) * SECOND_MS > head.time_ms]
        times_ms = [each.timestamp_of(number) * SECOND_MS for each in timed]
        is_sealed_at_once = any(number <= each.number for each in requests)
        if not times_ms and not is_sealed_at_once and head.hash != self._restart_after:
            time_ms = skip_missed_slots(now + self.offset_ms / 1000, regular_ms, step_ms)
            return Slot(time_ms, time_ms - self.offset_ms)
        time_ms = min(times_ms, default=regular_ms - max(0, step_ms - SECOND_MS))
        is_on_demand = step_ms >= SECOND_MS and any(
            number <= each.number for each in requests if each.single_flashblock
        )
        # A single flashblock is not published until its block is due.
        is_due = is_on_demand or (is_sealed_at_once and step_ms < SECOND_MS)
        due_ms = _to_ms(now) + (0 if is_due else step_ms)
        self.offset_ms = time_ms - due_ms
        required_tx = next((each.required_tx for each in requests if each.required_tx and each.number == number), b"")
        deposits = tuple(raw for each in timed if each.timestamp * SECOND_MS == time_ms for raw in each.deposits)
        return Slot(time_ms, due_ms, is_on_demand, required_tx if is_on_demand else b"", deposits)

    def mark(self, now: float, head: L2BlockRef, slot: Slot, attributes: PayloadAttributes) -> PayloadAttributes:
        """Put the mark of a block on demand, and if necessary the time, into the parent beacon block root.

        Eras wrap around, and tests revert to one block many times a second. The time keeps the payload ids distinct,
        also from that of a block which was abandoned for lack of its transaction.
        """
        root = attributes.parent_beacon_block_root
        if head.hash == self._rewound_to or slot.required_tx:
            root = root[:-8] + _to_ms(now).to_bytes(8)
        if slot.is_on_demand:
            root = ON_DEMAND_PREFIX + root[len(ON_DEMAND_PREFIX) :]
        return msgspec.structs.replace(attributes, parent_beacon_block_root=root, required_tx=slot.required_tx)

    def resume_slot(self, now: float, head: L2BlockRef, time_ms: int) -> Slot:
        """Return the slot of a block that another leader opened after `head`. It has at most one block time left."""
        self.offset_ms = max(self.offset_ms, time_ms - _to_ms(now) - self._config.block_interval_ms(head))
        return Slot(time_ms, time_ms - self.offset_ms)

    def _requests(self, now: float, era: int) -> list[SealRequest]:
        return [each for each, expiry in self._expiry_by_request.items() if each.era == era and expiry > now]


def _to_ms(time_s: float) -> int:
    return int(time_s * 1000)
