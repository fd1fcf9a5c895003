"""Merging of many upstreams into one stream: each (block number, index) once and in order, or an announced gap.

The inputs are flashblocks, rewinds, link changes and ticks. The outputs are actions that deliver a flashblock, announce
a gap or a rewind, request a replay, or restart the stream. The proxy may be connected to every conductor at once. A
failover then appears as a new epoch that starts by repeating the open block, and only unseen frames are delivered.
"""

import msgspec

from flashblocks.websocket_proxy.actions import (
    Action,
    AnnounceGapAction,
    AnnounceHeadAction,
    DeliverAction,
    RequestReplayAction,
    RestartAction,
    RewindAction,
)
from flashblocks.websocket_proxy.events import FlashblockEvent, Key, is_same_flashblock
from flashblocks.websocket_proxy.overrides import DeliveredOverride, contradicts_override
from flashblocks.wire.frames import OUTVOTED_REASON, OverrideBase, RewindFrame, SealedFrame
from flashblocks.wire.lineage import Lineage
from flashblocks.wire.restart_detector import RestartDetector

UNSTREAMED_BLOCKS_MAX = 1
"""A fork's activation block has no flashblocks. A longer run may hold transactions, so it is announced as a gap."""


class OrderSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Timeouts and bounds of the stream merger. Times are in seconds of the caller's clock."""

    gap_wait_s: float = 1.0
    """How long filling a gap may make no progress before the gap is announced and the stream continues."""
    replay_interval_s: float = 0.2
    """How long filling a gap may make no progress before a replay is also requested from the next."""
    window_blocks: int = 16
    """The number of blocks before the newest one whose digests are remembered."""
    restart_wait_s: float = 5.0
    """How long a stream with older epochs or lower blocks must advance, with the current one silent, to be followed."""
    buffered_max: int = 1024
    """The most flashblocks buffered behind a gap. With more, the gap is announced immediately."""


class OrderCounters(msgspec.Struct):
    """Counts of flashblocks by outcome, and of gaps, restarts and rewinds."""

    delivered: int = 0
    duplicates: int = 0
    stale_epochs: int = 0
    equivocations: int = 0
    late: int = 0
    gaps: int = 0
    gaps_filled: int = 0
    gaps_announced: int = 0
    restarts: int = 0
    rewinds: int = 0


class _Gap(msgspec.Struct):
    """A missing flashblock, behind which later ones are buffered."""

    first_buffered: Key
    """The first buffered flashblock when the gap was detected. The gap is closed once that one is delivered."""
    since: float
    """When the gap was detected, or a replay last made progress."""
    requested_at: float = 0.0
    requested: list[int] = []
    exhausted: set[int] = set()
    """Upstreams whose replay skipped past the gap, which shows that their Raft log has nothing in it."""


class StreamMerger:
    """Merges upstreams into one ordered stream. Deterministic: the same inputs and `now` give the same actions."""

    def __init__(self, settings: OrderSettings | None = None, start: Key | None = None) -> None:
        """Begin the stream at position `start`, or at the first index 0 if `start` is None."""
        self.settings = settings or OrderSettings()
        self._start = start
        self.counters = OrderCounters()
        self.epoch = 0
        self.last: FlashblockEvent | None = None
        self.lineage = Lineage()
        self._rewound_to: int | None = None
        """The target of the rewinds that discarded every delivered flashblock."""
        self._delivered: dict[Key, FlashblockEvent] = {}
        self._buffered: dict[Key, FlashblockEvent] = {}
        self._live: set[int] = set()
        self._resumable: dict[int, bool] = {}
        self._gap: _Gap | None = None
        self._restart_detector = RestartDetector(self.settings.restart_wait_s)
        self._override: DeliveredOverride | None = None
        """The override that has published `last`, until a quorum confirms or replaces that flashblock."""
        self._outvoted: DeliveredOverride | None = None
        """An override whose frames are dropped. Its epoch alone may not tell them from the quorum's."""

    @property
    def next_position(self) -> Key | None:
        """The position after the last delivered flashblock; `start` before the first delivery."""
        if self.last is not None:
            return self.last.number, self.last.index + 1
        return self._start if self._rewound_to is None else (self._rewound_to + 1, 0)

    @property
    def resume_position(self) -> Key | None:
        """Where an upstream should resume. It repeats an override's last block, to show whether the quorum has it."""
        return (self.last.number, 0) if self._override and self.last else self.next_position

    @property
    def gap_open(self) -> bool:
        """Whether flashblocks are buffered behind a missing one."""
        return self._gap is not None

    @property
    def next_tick_at(self) -> float | None:
        """The time at which `tick` is due, or None if no gap is open."""
        if self._gap is None:
            return None
        deadline = self._gap.since + self.settings.gap_wait_s
        if self._next_replay_upstream() is None:
            return deadline
        return min(deadline, self._gap.requested_at + self.settings.replay_interval_s)

    def on_upstream_up(self, upstream: int, resumable: bool) -> None:
        """Record that an upstream connected, and whether it supports `?from=`."""
        self._live.add(upstream)
        self._resumable[upstream] = resumable

    def on_upstream_down(self, upstream: int, now: float) -> list[Action]:
        """Record that an upstream disconnected. Only a resumable one can fill a gap after reconnecting."""
        self._live.discard(upstream)
        return self._advance(now)

    def on_flashblock(self, arrival: FlashblockEvent, now: float) -> list[Action]:
        """Handle one flashblock from one upstream."""
        if self._outvotes_override(arrival):
            actions = self._rewind_override(arrival.epoch or 0)
            if self._can_replay:  # any other reader resumes on a new connection
                actions += self.on_flashblock(arrival, now)
            return actions + self._advance(now)
        exhausted = self._record_exhausted_replay(arrival)
        if self._admit(arrival):
            self._restart_detector.clear()
            self._buffered[arrival.key] = arrival
        elif self._detect_restart(arrival, now):
            return self._restart(arrival, now)
        elif not exhausted:
            return []
        return self._advance(now)

    def on_replay_progress(self, upstream: int, now: float) -> list[Action]:
        """Restart the gap's timeouts while a replay arrives. Another replay would only take bandwidth from it."""
        gap = self._gap
        if gap is not None and upstream in gap.requested and upstream not in gap.exhausted:
            gap.since = gap.requested_at = now
        return self._advance(now)

    def on_rewind(self, rewind: RewindFrame, now: float) -> list[Action]:
        """Handle a rewind, after which positions may repeat. Only the first copy from any upstream has an effect."""
        if not self.lineage.is_new(rewind):
            return []
        return [self._rewind(self._extend_over_override(rewind)), *self._advance(now)]

    def _rewind(self, rewind: RewindFrame) -> RewindAction:
        self.lineage = self.lineage.after(rewind).without_override()
        self.counters.rewinds += 1
        self._restart_detector.clear()
        self._buffered = {key: buffered for key, buffered in self._buffered.items() if not self._is_rewound(buffered)}
        self._gap = None
        # A reader that has not passed the target keeps its epoch: it still needs the older blocks up to the target.
        if self.last is not None and self.last.number > rewind.number:
            if rewind.epoch > self.epoch:
                self._enter_epoch(rewind.epoch)
            self._delivered = {key: seen for key, seen in self._delivered.items() if key[0] <= rewind.number}
            self.last = self._delivered[max(self._delivered)] if self._delivered else None
            self._start = None
            self._rewound_to = rewind.number if self.last is None else None
        elif self.last is None and self._rewound_to is not None:
            self._rewound_to = min(self._rewound_to, rewind.number)
        if self._override and rewind.number <= self._override.base[0]:
            self._override = None
        return RewindAction(rewind)

    def on_head(self, head: SealedFrame) -> list[Action]:
        """Handle an upstream's committed head. It is relayed at once, even ahead of buffered flashblocks."""
        if self._is_outvoted(head.epoch, head.override_base):
            return []
        if self._override and self.last and not head.override_base:
            self._override.on_committed_block(head.number, head.block_hash, self._delivered)
            if head.number < self.last.number:
                return []  # with its epoch, a reader would take the override's later blocks for the quorum's
        if not self.lineage.is_new(head):
            return []
        self.lineage = self.lineage.after(head)
        return [AnnounceHeadAction(head)]

    def tick(self, now: float) -> list[Action]:
        """Handle timeouts: request a replay from the next upstream, or abandon the gap."""
        return self._advance(now)

    def check(self) -> None:
        """Assert the invariants."""
        assert (self._gap is None) == (not self._buffered)
        assert len(self._buffered) <= self.settings.buffered_max
        if self.last is not None:
            assert all(key > self.last.key for key in self._buffered)
            assert max(self._delivered) == self.last.key
            assert min(self._delivered)[0] >= self.last.number - self.settings.window_blocks

    # Overrides

    @property
    def _can_replay(self) -> bool:
        """Whether the upstreams can be asked for the quorum's blocks. Otherwise only a contradiction is evidence."""
        return any(self._resumable.values())

    def _outvotes_override(self, arrival: FlashblockEvent) -> bool:
        """Compare a flashblock with an override's, and return whether a quorum has replaced delivered ones."""
        epoch = arrival.epoch or 0
        if not epoch or epoch < self.epoch or self._is_rewound(arrival):
            return False
        override, last = self._override, self.last
        if arrival.override_base:
            if override and contradicts_override(arrival, self._delivered):
                override.is_replaced = True
            return False
        self._drop_buffered_override(arrival)
        if override is None or last is None or arrival.number <= override.base[0]:
            return False
        override.on_committed_block(arrival.number - 1, arrival.parent_hash, self._delivered)
        # A leader that has adopted the override's blocks republishes only the newest ones.
        is_far_behind = self._can_replay and arrival.number < last.number - self.settings.window_blocks
        is_replaced = override.is_replaced and epoch > override.epoch
        if is_far_behind or is_replaced or contradicts_override(arrival, self._delivered):
            return True
        if arrival.key == last.key and not override.is_replaced:
            self._override = None
        return False

    def _drop_buffered_override(self, arrival: FlashblockEvent) -> None:
        """Prefer a quorum's flashblock to a different one that an override in the same epoch has sent first."""
        rival = self._buffered.get(arrival.key)
        if rival is not None and rival.override_base and not is_same_flashblock(rival, arrival):
            self._drop_frames_of(DeliveredOverride(rival.epoch or 0, rival.override_base))

    def _drop_frames_of(self, override: DeliveredOverride) -> None:
        self._outvoted = override
        self._buffered = {key: buffered for key, buffered in self._buffered.items() if not self._is_rewound(buffered)}
        if not self._buffered:
            self._gap = None

    def _is_outvoted(self, epoch: int, base: OverrideBase | None) -> bool:
        return base is not None and self._outvoted is not None and self._outvoted.covers(epoch, base)

    def _rewind_override(self, epoch: int) -> list[Action]:
        """Rewind to the override's base in the quorum's epoch, which keeps all of the quorum's blocks."""
        override, last, lineage = self._override, self.last, self.lineage
        assert override is not None and last is not None
        self._drop_frames_of(override)
        highest_head = max([last.number, *(each.highest_head for each in lineage.rewinds)])
        return [self._rewind(RewindFrame(epoch, *override.base, lineage.era, OUTVOTED_REASON, highest_head))]

    def _extend_over_override(self, rewind: RewindFrame) -> RewindFrame:
        """Lower a rewind's target to the override's base, unless the override has that block too."""
        override = self._override
        if override is None or rewind.number <= override.base[0]:
            return rewind
        # Readers apply one rewind per epoch, so a second announcement cannot follow.
        child = self._delivered.get((rewind.number + 1, 0))
        target = child.parent_hash if child else self.last and self.last.block_hash
        if target == rewind.block_hash and not override.is_replaced:
            self._override = None
            return rewind
        if child is None and not self._can_replay:
            return rewind
        return msgspec.structs.replace(rewind, number=override.base[0], block_hash=override.base[1])

    def _track_override(self, delivered: FlashblockEvent) -> None:
        base, override = delivered.override_base, self._override
        if base is None:
            self._override = None
        elif override is None:
            self._override = DeliveredOverride(delivered.epoch or 0, base)
        else:
            override.epoch = delivered.epoch or 0
            override.base = min(override.base, base)

    # Ordering

    def _record_exhausted_replay(self, arrival: FlashblockEvent) -> bool:
        """Mark an upstream as exhausted if its replay has moved past the gap, and return whether it has."""
        gap = self._gap
        if (
            gap is None
            or not arrival.replay
            or arrival.upstream not in gap.requested
            or arrival.key < min(self._buffered)
        ):
            return False
        gap.exhausted.add(arrival.upstream)
        return True

    def _admit(self, arrival: FlashblockEvent) -> bool:
        """Return whether a flashblock is new. If not, count it as stale, duplicate, equivocating or late."""
        if arrival.epoch is not None and (
            (arrival.epoch < self.epoch and not self._fills_gap(arrival)) or self._is_rewound(arrival)
        ):
            self.counters.stale_epochs += 1
            return False
        if arrival.epoch is not None and arrival.epoch > self.epoch:
            self._enter_epoch(arrival.epoch)
        known = self._delivered.get(arrival.key) or self._buffered.get(arrival.key)
        if known is not None:
            if is_same_flashblock(known, arrival):
                self.counters.duplicates += 1
            else:
                self.counters.equivocations += 1
            return False
        if self.last is not None and self._is_other_payload(arrival, self.last):
            self.counters.equivocations += 1
            return False
        # After a rewind a new leader republishes the target, which may precede the stream.
        earliest = self.last.key if self.last is not None else self.next_position
        if earliest is not None and arrival.key < earliest:
            self.counters.late += 1
            return False
        return True

    def _is_rewound(self, arrival: FlashblockEvent) -> bool:
        epoch = arrival.epoch or 0
        return self.lineage.is_discarded(epoch, arrival.number) or self._is_outvoted(epoch, arrival.override_base)

    def _detect_restart(self, arrival: FlashblockEvent, now: float) -> bool:
        """Return whether a dropped flashblock belongs to a restarted chain that should be followed."""
        last = self.last
        known = self._delivered.get(arrival.key)
        if last is None or arrival.replay or (known is not None and is_same_flashblock(known, arrival)):
            return False
        confirmed = self._restart_detector.observe(arrival.epoch or 0, arrival.key, now)
        return confirmed and (arrival.key > last.key or arrival.index == 0)

    def _restart(self, arrival: FlashblockEvent, now: float) -> list[Action]:
        """Switch to this flashblock's stream: continue if it is ahead of the last delivery, else restart at its index
        0.
        """
        self._restart_detector.clear()
        self.counters.restarts += 1
        self._override = self._outvoted = None
        self.epoch = arrival.epoch or 0
        self.lineage = self.lineage.restarted_in(self.epoch)
        self._buffered = {arrival.key: arrival}
        self._gap = None
        if self.last is not None and arrival.key > self.last.key:
            return self._advance(now)  # only the Raft log restarted; `_with_monotonic_epoch` keeps the delivered epoch
        self.last = None
        self._start = None
        self._rewound_to = None
        self._delivered = {}
        return [RestartAction(self.epoch, arrival.number), *self._advance(now)]

    def _fills_gap(self, arrival: FlashblockEvent) -> bool:
        # Committed flashblocks stay valid, so a replay may carry the epoch in which they were committed.
        return arrival.replay and self._gap is not None and arrival.key < min(self._buffered)

    def _enter_epoch(self, epoch: int) -> None:
        # The new leader republishes the open block, so flashblocks buffered from older epochs can be discarded.
        self.epoch = epoch
        self._buffered = {key: buffered for key, buffered in self._buffered.items() if buffered.epoch is None}
        if not self._buffered:
            self._gap = None

    @staticmethod
    def _is_other_payload(arrival: FlashblockEvent, last: FlashblockEvent) -> bool:
        return arrival.number == last.number and arrival.payload_id != last.payload_id

    def _advance(self, now: float) -> list[Action]:
        """Deliver the flashblocks that are next in order. If others remain buffered, open, retry or abandon the gap."""
        actions: list[Action] = self._drain()
        while self._buffered and self._should_abandon_gap(now):
            first = self._buffered[min(self._buffered)]
            if self._override and self.last and self._can_replay and first.epoch and not first.override_base:
                # No replay has led from the override's flashblocks to the quorum's.
                actions += self._rewind_override(self.epoch) + self._drain()
            else:
                actions += self._abandon_gap() + self._drain(skip=True)
        if not self._buffered:
            self._gap = None
        elif self._gap is None:
            self.counters.gaps += 1
            self._gap = _Gap(min(self._buffered), now)
            actions += self._request_replay(self._gap, now)
        elif self._gap.requested_at + self.settings.replay_interval_s <= now or self._gap.exhausted.issuperset(
            self._gap.requested
        ):
            actions += self._request_replay(self._gap, now)
        return actions

    def _drain(self, skip: bool = False) -> list[Action]:
        """Deliver buffered flashblocks while they are consecutive. With `skip`, deliver the first one despite a gap."""
        delivered: list[Action] = []
        while self._buffered:
            first = self._buffered[min(self._buffered)]
            if self.last is not None and self._is_other_payload(first, self.last):
                self.counters.equivocations += 1
                del self._buffered[first.key]
                continue
            if not skip and (not self.is_next(first) or self._tail_may_come(first)):
                break
            if not skip and self.last is not None and first.number > self.last.number + 1 + UNSTREAMED_BLOCKS_MAX:
                self.counters.gaps += 1
                self.counters.gaps_announced += 1
                delivered.append(AnnounceGapAction(self.last.number + 1, 0, 0))
            skip = False
            delivered.append(DeliverAction(self._mark_delivered(first)))
        if self._gap is not None and self.last is not None and self.last.key >= self._gap.first_buffered:
            self.counters.gaps_filled += 1  # anything still buffered is behind a new gap, with its own timeout
            self._gap = None
        return delivered

    def _tail_may_come(self, first: FlashblockEvent) -> bool:
        """Return whether a running replay may still bring empty flashblocks of the block before `first`.

        Empty flashblocks leave the block hash unchanged, so the next block only appears to follow. The replay is
        ordered, so its next flashblock decides. The wait is bounded by the gap timeout.
        """
        last = self.last
        gap = self._gap
        if last is None or gap is None or first.number == last.number:
            return False
        return last.replay and not first.replay and not gap.exhausted

    def _mark_delivered(self, arrival: FlashblockEvent) -> FlashblockEvent:
        del self._buffered[arrival.key]
        if self.last is not None and arrival.number != self.last.number:
            oldest = arrival.number - self.settings.window_blocks
            self._delivered = {key: seen for key, seen in self._delivered.items() if key[0] >= oldest}
        self._track_override(arrival)
        arrival = _with_monotonic_epoch(arrival, self.last)
        self.last = arrival
        self._delivered[arrival.key] = msgspec.structs.replace(arrival, item=None)
        self.counters.delivered += 1
        return arrival

    def is_next(self, arrival: FlashblockEvent) -> bool:
        """Return whether a flashblock directly follows the last delivered one.

        The wire format has no end-of-block marker. A block is complete if the next block's parent hash equals its hash
        so far, or if the next block names its last flashblock as predecessor.
        """
        last = self.last
        if last is None:
            return (arrival.index == 0 and not self._skips_rebuilt_block(arrival)) or arrival.key == self._start
        if arrival.number == last.number:
            return arrival.index == last.index + 1
        return arrival.index == 0 and self._may_be_next_block(arrival, last)

    def _skips_rebuilt_block(self, arrival: FlashblockEvent) -> bool:
        """Return whether blocks are missing before this one, after a rewind discarded every delivered flashblock."""
        target = self._rewound_to
        if self.last is not None or target is None or arrival.number == target + 1:
            return False
        return arrival.index > 0 or arrival.previous is None or arrival.previous[0] > target

    @staticmethod
    def _may_be_next_block(arrival: FlashblockEvent, last: FlashblockEvent) -> bool:
        if arrival.number != last.number + 1:
            return arrival.previous == last.key
        if arrival.previous is not None and arrival.previous > last.key:
            return False
        hashes_known = last.block_hash and arrival.parent_hash
        return not hashes_known or arrival.parent_hash == last.block_hash

    def _should_abandon_gap(self, now: float) -> bool:
        """Return whether to stop waiting: the gap timed out, no upstream can fill it, or the buffer is full."""
        # Use the same sum as `next_tick_at`: with different rounding, a tick at that time would find nothing to do.
        waited = self._gap is not None and now >= self._gap.since + self.settings.gap_wait_s
        return waited or not self._can_fill_gap() or len(self._buffered) > self.settings.buffered_max

    def _can_fill_gap(self) -> bool:
        """Return whether any upstream may still send the missing flashblocks.

        A disconnected upstream may reconnect and have them, unless another upstream's replay had nothing: the entries
        between two committed flashblocks are the same in every Raft log.
        """
        senders = {buffered.upstream for buffered in self._buffered.values()}
        exhausted = self._gap.exhausted if self._gap is not None else set()
        for upstream, resumable in self._resumable.items():
            live = upstream in self._live
            if resumable and upstream not in exhausted and (live or not exhausted):
                return True
            if not resumable and live and upstream not in senders:
                return True
        return False

    def _abandon_gap(self) -> list[Action]:
        """Close the gap, and return announcements of what is missing before the first buffered flashblock."""
        if self._gap is None:
            self.counters.gaps += 1
        self._gap = None
        self.counters.gaps_announced += 1
        first = self._buffered[min(self._buffered)]
        last = self.last
        if last is not None and first.number == last.number:
            return [AnnounceGapAction(first.number, last.index + 1, first.index - 1)]
        missing: list[Action] = []
        if self._rewound_to is not None and self._skips_rebuilt_block(first):
            missing.append(AnnounceGapAction(self._rewound_to + 1, 0, 0))
        if last is not None and not self._may_be_next_block(first, last):
            previous = first.previous if first.previous is not None and first.previous > last.key else None
            if first.number > last.number + 1 and (previous is None or previous[0] > last.number):
                missing.append(AnnounceGapAction(last.number + 1, 0, 0))
            else:
                missing.append(
                    AnnounceGapAction(last.number, last.index + 1, previous[1] if previous else last.index + 1)
                )
        if first.index > 0:
            missing.append(AnnounceGapAction(first.number, 0, first.index - 1))
        return missing

    def _next_replay_upstream(self) -> int | None:
        """Return the next upstream to request a replay from, preferring those that sent flashblocks after the gap."""
        requested = self._gap.requested if self._gap is not None else []
        senders = [buffered.upstream for _, buffered in sorted(self._buffered.items())]
        preferred = [*dict.fromkeys(senders), *sorted(self._live)]
        usable = (upstream for upstream in preferred if upstream in self._live and self._resumable[upstream])
        return next((upstream for upstream in usable if upstream not in requested), None)

    def _request_replay(self, gap: _Gap, now: float) -> list[Action]:
        upstream = self._next_replay_upstream()
        if upstream is None:
            return []
        gap.requested_at = now
        gap.requested = [*gap.requested, upstream]
        return [RequestReplayAction(upstream, self.resume_position or (min(self._buffered)[0], 0))]


def _with_monotonic_epoch(arrival: FlashblockEvent, last: FlashblockEvent | None) -> FlashblockEvent:
    """Raise the flashblock's epoch to that of `last` if it is lower, so that delivered epochs never decrease.

    Otherwise a downstream reader would drop it as stale. A flashblock committed in one epoch is valid in all later
    ones.
    """
    if last is None or last.epoch is None or arrival.epoch is None or arrival.epoch >= last.epoch:
        return arrival
    return msgspec.structs.replace(arrival, epoch=last.epoch)
