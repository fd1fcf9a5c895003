"""The block being put together: its flashblocks in order, and how far each has come.

A flashblock arrives, is judged, is offered to the conductor, and is promised: committed by the ledger or, where no
commit is required, streamed.  The promised ones are always a prefix.  The ledger is the authority: a committed
flashblock replaces whatever stood at its index, and what followed on the replaced one is dropped with it.
"""

import enum
from dataclasses import dataclass, field

from flashblocks.rollup_boost.selection import ExecutionMode
from flashblocks.wire.assembly import assemble
from flashblocks.wire.engine import Envelope, PayloadAttributes
from flashblocks.wire.flashblock import Flashblock, decode_body
from flashblocks.wire.frames import FlashblockFrame
from flashblocks.wire.hexadecimal import WireError

OUT_OF_ORDER_FRAMES_MAX = 64
APPLY_RETRY_S_FIRST = 0.05
APPLY_RETRY_S_MAX = 0.4
APPLY_FAILURES_MAX = 12


class FlashblockStage(enum.IntEnum):
    """How far a flashblock has come."""

    RECEIVED = 0
    VALIDATED = 1
    SUBMITTED = 2
    COMMITTED = 3


class Producer(enum.Enum):
    """Who made a flashblock: the builder of this group, its execution client, or another group's leader."""

    BUILDER = "builder"
    FALLBACK_EL = "l2"
    OTHER_GROUP = "elsewhere"


@dataclass(slots=True)
class FlashblockEntry:
    """One flashblock of the block."""

    frame: FlashblockFrame
    stage: FlashblockStage
    producer: Producer
    execution_result: bytes = b""  # by the execution client
    _decoded: Flashblock | None = None

    @property
    def from_local_builder(self) -> bool:
        """Whether the builder of this group made it."""
        return self.producer is Producer.BUILDER

    @property
    def flashblock(self) -> Flashblock:
        """The decoded body (followers decode only what they are asked for)."""
        if self._decoded is None:
            self._decoded = decode_body(self.frame.body)
        return self._decoded


@dataclass(slots=True)
class ExecutionCursor:
    """How far one of our execution clients has executed the block, and whether it is busy with the next flashblock."""

    next_index: int = 0
    in_flight_digest: bytes = b""
    failures: int = 0
    not_before_s: float = 0.0
    retries_exhausted: bool = False

    def schedule_retry(self, now: float, *, immediately: bool = False) -> None:
        """The client could not execute it now: again after a growing pause, and not for ever."""
        pause_s = min(APPLY_RETRY_S_MAX, APPLY_RETRY_S_FIRST * 2.0**self.failures)
        self.failures += 1
        self.not_before_s = now if immediately else now + pause_s
        self.retries_exhausted = self.failures > APPLY_FAILURES_MAX

    def reset_backoff(self) -> None:
        """Something has changed for the better: try again at once."""
        self.failures, self.not_before_s, self.retries_exhausted = 0, 0.0, False


@dataclass(slots=True)
class BlockState:
    """One payload id: opened by a forkchoice update here, by a committed flashblock from elsewhere, or by both."""

    payload_id: bytes
    parent_hash: bytes
    attributes: PayloadAttributes | None = None
    mode: ExecutionMode = ExecutionMode.ENABLED
    opened_s: float = 0.0
    last_flashblock_s: float = 0.0  # when the last flashblock came
    fallback_payload_started: bool = False  # its payload is begun
    fallback_active: bool = False  # the execution client made the last flashblock, in the builder's place
    fallback_requested_index: int = -1  # the index it is asked for
    fallback_in_progress: bool = False  # it is at it, and is asked again
    fallback_failures: int = 0
    fallback_not_before_s: float = 0.0
    slow_index: int = -1  # the flashblock that was said to take long last
    heartbeat_deadline_s: float = 0.0  # so long its maker is believed to be at it
    sent_to_builder: bool = False
    builder_confirmed: bool = False
    builder_reconnected: bool = False
    builder_deadline_s: float = 0.0  # so long a whole block waits for its flashblock, once it was asked for
    payload_requested: bool = False
    uses_fallback_payload: bool = False
    distrust_reason: str = ""
    submissions_paused: bool = False
    resend_requested_index: int = -1
    done: bool = False
    rewound: bool = False  # by a rewind: no client need execute it any more
    entries: list[FlashblockEntry] = field(default_factory=list)
    out_of_order: dict[int, tuple[FlashblockFrame, Flashblock]] = field(default_factory=dict)
    fallback_cursor: ExecutionCursor = field(default_factory=ExecutionCursor)
    builder_cursor: ExecutionCursor = field(default_factory=ExecutionCursor)

    def release_caches(self) -> None:
        """Once it is over and the builder has all of it, keep the frames alone: the rest is several times as large."""
        if self.done and self.builder_cursor.next_index >= len(self.entries):
            for entry in self.entries:
                entry.execution_result, entry._decoded = b"", None

    @property
    def is_single_flashblock(self) -> bool:
        """Whether it is one of several to a second: made whole, as a single flashblock."""
        return self.attributes is not None and self.attributes.is_single_flashblock and not self.attributes.no_tx_pool

    @property
    def number(self) -> int | None:
        """The block's number, known from its first flashblock on."""
        return self.entries[0].frame.number if self.entries else None

    @property
    def committed_count(self) -> int:
        """How many flashblocks are promised: indices 0 … promised - 1."""
        for index, entry in enumerate(self.entries):
            if entry.stage is not FlashblockStage.COMMITTED:
                return index
        return len(self.entries)

    @property
    def is_fully_executed(self) -> bool:
        """Whether both clients have all of it."""
        return self.fallback_cursor.next_index == self.builder_cursor.next_index == len(self.entries)

    def is_committed_as(self, block_hash: bytes) -> bool:
        """Whether a majority has all of it, and that is the block of this hash."""
        fully_committed = bool(self.entries) and self.committed_count == len(self.entries) and not self.rewound
        return fully_committed and self.entries[-1].frame.block_hash == block_hash

    @property
    def has_pending_submission(self) -> bool:
        """True while an offer has not been answered."""
        return any(entry.stage is FlashblockStage.SUBMITTED for entry in self.entries)

    def append_from_builder(self, frame: FlashblockFrame, flashblock: Flashblock, now: float) -> None:
        """Append the builder's next flashblock, which the caller has inspected."""
        assert frame.index == len(self.entries)
        self.entries.append(FlashblockEntry(frame, FlashblockStage.RECEIVED, Producer.BUILDER, _decoded=flashblock))
        self.last_flashblock_s, self.fallback_active = now, False
        if self.builder_cursor.next_index == frame.index:
            self.builder_cursor.next_index += 1

    def replace_with_fallback_payload(self, flashblocks: tuple[tuple[FlashblockFrame, Flashblock], ...]) -> None:
        """Take the execution client's own block, as flashblocks: it made them, so they are judged."""
        self.truncate_from(0)
        self.uses_fallback_payload = True
        for frame, flashblock in flashblocks:
            self.entries.append(
                FlashblockEntry(frame, FlashblockStage.VALIDATED, Producer.FALLBACK_EL, _decoded=flashblock)
            )

    def append_from_fallback(self, frame: FlashblockFrame, flashblock: Flashblock, now: float) -> None:
        """Append the flashblock that the execution client made in the builder's place: it is judged."""
        assert frame.index == len(self.entries)
        self.entries.append(
            FlashblockEntry(frame, FlashblockStage.VALIDATED, Producer.FALLBACK_EL, _decoded=flashblock)
        )
        self.out_of_order.clear()
        self.last_flashblock_s, self.fallback_active = now, True
        if self.fallback_cursor.next_index == frame.index:
            self.fallback_cursor.next_index += 1

    def commit(self, frame: FlashblockFrame, now: float) -> bool:
        """Take in a committed flashblock; False when those before it are missing and it cannot be placed."""
        index = frame.index
        if index > len(self.entries):
            return False
        if index < len(self.entries) and self.entries[index].frame.digest == frame.digest:
            entry = self.entries[index]
            entry.frame, entry.stage = frame, FlashblockStage.COMMITTED
            return True
        self.truncate_from(index)
        self.entries.append(FlashblockEntry(frame, FlashblockStage.COMMITTED, Producer.OTHER_GROUP))
        self.last_flashblock_s, self.fallback_active = now, False
        return True

    def truncate_from(self, index: int) -> None:
        """Forget the flashblocks from this index on; our clients must execute what comes instead."""
        del self.entries[index:]
        self.out_of_order.clear()
        for cursor in (self.fallback_cursor, self.builder_cursor):
            cursor.next_index = min(cursor.next_index, index)
            cursor.reset_backoff()

    def decode(self) -> None:
        """Decode all bodies now, so that the payload is at hand when it is asked for."""
        try:
            for entry in self.entries:
                _ = entry.flashblock
        except WireError:
            pass  # what a leader had committed is no flashblock: the clients will say so

    def reset_submissions(self) -> None:
        """What was on offer is merely judged again: the answer will not come, or was a refusal."""
        for entry in self.entries:
            if entry.stage is FlashblockStage.SUBMITTED:
                entry.stage = FlashblockStage.VALIDATED

    def envelope(self) -> Envelope:
        """The block that the promised flashblocks make; raises WireError when nothing was promised."""
        return assemble([entry.flashblock for entry in self.entries[: self.committed_count]])

    def check(self) -> None:
        """Assert what must hold between any two steps."""
        assert [entry.frame.index for entry in self.entries] == list(range(len(self.entries)))
        order = [entry.stage for entry in self.entries]
        assert order == sorted(order, reverse=True), "progress never grows along the block"
        assert self.fallback_cursor.next_index <= len(self.entries)
        assert self.builder_cursor.next_index <= len(self.entries)
        assert all(index >= len(self.entries) for index in self.out_of_order)
        assert len(self.out_of_order) <= OUT_OF_ORDER_FRAMES_MAX
