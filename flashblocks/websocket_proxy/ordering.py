"""Many upstreams in, one stream out: every (block number, index) once, in order, or an announced gap.

Facts go in (`arrive`, `upstream_up`, `upstream_down`, `tick`), decisions come out (`Deliver`, `Announce`, `Ask`,
`Restart`).
Every conductor's stream may be connected at once: a leader's death then shows as a new epoch whose first frames are
those of the open block again, and nothing but frames never seen before is delivered.
"""

from typing import Any

import msgspec

from flashblocks.websocket_proxy.restart_detector import RestartDetector
from flashblocks.wire.frames import RewindFrame

Key = tuple[int, int]
"""(block number, flashblock index): a flashblock's place in the stream."""


class OrderSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Bounds of the ordering; times in seconds, of the caller's clock."""

    gap_wait_s: float = 1.0
    """How long a missing flashblock is waited for before the gap is announced and the stream goes on."""
    replay_interval_s: float = 0.2
    """How long one upstream has to fill a gap before the next one is asked too."""
    window_blocks: int = 16
    """Of how many blocks before the newest one the digests are remembered."""
    restart_wait_s: float = 5.0
    """How long a stream of older epochs or lower blocks must go on, and ours be silent, before it is followed."""
    buffered_max: int = 1024
    """How many flashblocks beyond a gap are kept; when there are more the gap is announced at once."""


class FlashblockEvent(msgspec.Struct, frozen=True):
    """A flashblock as one upstream sent it.

    `epoch` is None for a stream that has none. `block_hash` is that of the block made of this prefix, empty where the
    upstream's hashes mean nothing (no state roots); `parent_hash` empty where it is not known. `item` passes through.
    """

    upstream: int
    epoch: int | None
    number: int
    index: int
    payload_id: bytes
    parent_hash: bytes
    block_hash: bytes
    digest: bytes
    item: Any = None
    replay: bool = False
    """True on a link opened to fill a gap, where frames of an older epoch are expected."""
    foreign: bool = False
    """True in a stream that is not ours, where the digest names the transactions alone."""
    previous: Key | None = None
    """The place of the flashblock before it, where the stream tells it. There may be a block in between that nobody
    streams: the first of a fork, which holds deposits only."""

    @property
    def key(self) -> Key:
        """Its place in the stream."""
        return self.number, self.index


class DeliverAction(msgspec.Struct, frozen=True):
    """Give this flashblock to every subscriber now, under the epoch said here."""

    arrival: FlashblockEvent


class AnnounceGapAction(msgspec.Struct, frozen=True):
    """Tell subscribers that these indices of this block will not come; both ends inclusive.

    Where nobody knows how many are missing (the end of a block, or whole blocks), the first missing one stands alone.
    """

    number: int
    index_from: int
    index_to: int


class RequestReplayAction(msgspec.Struct, frozen=True):
    """Ask this upstream for the stream from this place on, beside its running stream."""

    upstream: int
    start: Key


class RestartAction(msgspec.Struct, frozen=True):
    """The upstreams' chain began anew: what was kept of the old one is of no use to anybody."""

    epoch: int
    number: int


class RewindAction(msgspec.Struct, frozen=True):
    """Tell subscribers, and forget, what came after this block: the chain goes on upon it."""

    rewind: RewindFrame


Action = DeliverAction | AnnounceGapAction | RequestReplayAction | RestartAction | RewindAction


class OrderCounters(msgspec.Struct):
    """What became of the arrivals."""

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
    """A missing flashblock that others wait behind."""

    first_buffered: Key
    """The first flashblock that waited when the gap was noticed; once it is delivered this gap is over."""
    since: float
    requested_at: float = 0.0
    requested: list[int] = []
    exhausted: set[int] = set()
    """Who was asked and sent what comes after the gap instead: their ledger holds nothing in between."""


class StreamMerger:
    """The state of the one stream. Pure: `now` is an argument, and the same facts give the same decisions."""

    def __init__(self, settings: OrderSettings | None = None, start: Key | None = None) -> None:
        """`start` is the first place wanted; without one the stream begins with the first index 0."""
        self.settings = settings or OrderSettings()
        self._start = start
        self.counters = OrderCounters()
        self.epoch = 0
        self._rewind_epoch = 0
        self.last: FlashblockEvent | None = None
        self._delivered: dict[Key, FlashblockEvent] = {}
        self._buffered: dict[Key, FlashblockEvent] = {}
        self._live: set[int] = set()
        self._resumable: dict[int, bool] = {}
        self._gap: _Gap | None = None
        self._restart_detector = RestartDetector(self.settings.restart_wait_s)

    @property
    def next_position(self) -> Key | None:
        """The place a reconnecting upstream should resume from; before anything was delivered the wanted start."""
        return (self.last.number, self.last.index + 1) if self.last is not None else self._start

    @property
    def gap_open(self) -> bool:
        """True while flashblocks wait behind a missing one."""
        return self._gap is not None

    @property
    def next_tick_at(self) -> float | None:
        """When `tick` is due; None when nothing waits."""
        if self._gap is None:
            return None
        deadline = self._gap.since + self.settings.gap_wait_s
        if self._next_replay_upstream() is None:
            return deadline
        return min(deadline, self._gap.requested_at + self.settings.replay_interval_s)

    def on_upstream_up(self, upstream: int, resumable: bool) -> None:
        """Note that a link is up, and whether it understands `?from=`."""
        self._live.add(upstream)
        self._resumable[upstream] = resumable

    def on_upstream_down(self, upstream: int, now: float) -> list[Action]:
        """Note that a link is lost. One that understands `?from=` may come back and fill a gap, another one cannot."""
        self._live.discard(upstream)
        return self._advance(now)

    def on_flashblock(self, arrival: FlashblockEvent, now: float) -> list[Action]:
        """Take one flashblock of one upstream."""
        exhausted = self._record_exhausted_replay(arrival)
        if self._admit(arrival):
            self._restart_detector.clear()
            self._buffered[arrival.key] = arrival
        elif self._detect_restart(arrival, now):
            return self._restart(arrival, now)
        elif not exhausted:
            return []
        return self._advance(now)

    def on_rewind(self, rewind: RewindFrame, now: float) -> list[Action]:
        """A majority went back, says an upstream: the same places may come again. Heard from many, it counts once."""
        if rewind.epoch <= self._rewind_epoch:
            return []
        self._rewind_epoch = rewind.epoch
        self.counters.rewinds += 1
        self._restart_detector.clear()
        if rewind.epoch > self.epoch:
            self._enter_epoch(rewind.epoch)
        self._buffered = {
            key: buffered for key, buffered in self._buffered.items() if (buffered.epoch or 0) >= rewind.epoch
        }
        self._gap = None
        if self.last is not None and self.last.number > rewind.number:
            self._delivered = {key: seen for key, seen in self._delivered.items() if key[0] <= rewind.number}
            self.last, self._start = self._delivered[max(self._delivered)] if self._delivered else None, None
        return [RewindAction(rewind), *self._advance(now)]

    def tick(self, now: float) -> list[Action]:
        """Do what time demands: ask the next upstream, or give the gap up."""
        return self._advance(now)

    def check(self) -> None:
        """Assert what must always hold."""
        assert (self._gap is None) == (not self._buffered)
        assert len(self._buffered) <= self.settings.buffered_max
        if self.last is not None:
            assert all(key > self.last.key for key in self._buffered)
            assert max(self._delivered) == self.last.key
            assert min(self._delivered)[0] >= self.last.number - self.settings.window_blocks

    def _record_exhausted_replay(self, arrival: FlashblockEvent) -> bool:
        """Note an upstream that was asked for the gap and has come to what is after it."""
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
        """Decide whether an arrival is news; count it when it is not."""
        if arrival.epoch is not None and arrival.epoch < self.epoch and not self._fills_gap(arrival):
            self.counters.stale_epochs += 1
            return False
        if arrival.epoch is not None and arrival.epoch > self.epoch:
            self._enter_epoch(arrival.epoch)
        known = self._delivered.get(arrival.key) or self._buffered.get(arrival.key)
        if known is not None:
            if _is_same_flashblock(known, arrival):
                self.counters.duplicates += 1
            else:
                self.counters.equivocations += 1
            return False
        if self.last is not None and self._is_other_payload(arrival, self.last):
            self.counters.equivocations += 1
            return False
        earliest = self.last.key if self.last is not None else self._start
        if earliest is not None and arrival.key < earliest:
            self.counters.late += 1
            return False
        return True

    def _detect_restart(self, arrival: FlashblockEvent, now: float) -> bool:
        """Whether what was not admitted is part of a stream that takes the place of ours (see `behind`)."""
        last, known = self.last, self._delivered.get(arrival.key)
        if last is None or arrival.replay or (known is not None and _is_same_flashblock(known, arrival)):
            return False
        confirmed = self._restart_detector.observe(arrival.epoch or 0, arrival.key, now)
        return confirmed and (arrival.key > last.key or arrival.index == 0)

    def _restart(self, arrival: FlashblockEvent, now: float) -> list[Action]:
        """Follow the stream of this arrival: with our blocks going on where it has them, else from its index 0."""
        self._restart_detector.clear()
        self.counters.restarts += 1
        self.epoch, self._buffered, self._gap = arrival.epoch or 0, {arrival.key: arrival}, None
        if self.last is not None and arrival.key > self.last.key:
            return self._advance(now)  # the ledger began anew, the chain did not; `_not_before` keeps our epoch
        self.last, self._start, self._delivered = None, None, {}
        return [RestartAction(self.epoch, arrival.number), *self._advance(now)]

    def _fills_gap(self, arrival: FlashblockEvent) -> bool:
        # What a majority once committed stays valid: an upstream asked for the past may answer in the past's epoch.
        return arrival.replay and self._gap is not None and arrival.key < min(self._buffered)

    def _enter_epoch(self, epoch: int) -> None:
        # The new leader publishes the open block anew; what an older one sent ahead of a gap is not waited for.
        self.epoch = epoch
        self._buffered = {key: buffered for key, buffered in self._buffered.items() if buffered.epoch is None}
        if not self._buffered:
            self._gap = None

    @staticmethod
    def _is_other_payload(arrival: FlashblockEvent, last: FlashblockEvent) -> bool:
        return arrival.number == last.number and arrival.payload_id != last.payload_id

    def _advance(self, now: float) -> list[Action]:
        """Deliver what is next in order; open, pursue or give up a gap when something else waits."""
        actions: list[Action] = self._drain()
        while self._buffered and self._should_abandon_gap(now):
            actions += self._abandon_gap()
            actions += self._drain(skip=True)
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
        """Deliver held flashblocks while they follow one another; `skip` takes the first one wherever it is."""
        delivered: list[Action] = []
        while self._buffered:
            first = self._buffered[min(self._buffered)]
            if self.last is not None and self._is_other_payload(first, self.last):
                self.counters.equivocations += 1
                del self._buffered[first.key]
                continue
            if not skip and (not self.is_next(first) or self._tail_may_come(first)):
                break
            skip = False
            delivered.append(DeliverAction(self._mark_delivered(first)))
        if self._gap is not None and self.last is not None and self.last.key >= self._gap.first_buffered:
            self.counters.gaps_filled += 1  # what is left waits behind another gap, whose time begins now
            self._gap = None
        return delivered

    def _tail_may_come(self, first: FlashblockEvent) -> bool:
        """Tell whether a replay under way may still bring empty flashblocks of the block before `first`.

        They leave the block's hash as it is, so the next block seems to follow. The replay is in order: it says by what
        comes next in it. Nobody waits longer than for any gap.
        """
        last, gap = self.last, self._gap
        if last is None or gap is None or first.number == last.number:
            return False
        return last.replay and not first.replay and not gap.exhausted

    def _mark_delivered(self, arrival: FlashblockEvent) -> FlashblockEvent:
        del self._buffered[arrival.key]
        if self.last is not None and arrival.number != self.last.number:
            oldest = arrival.number - self.settings.window_blocks
            self._delivered = {key: seen for key, seen in self._delivered.items() if key[0] >= oldest}
        arrival = _with_monotonic_epoch(arrival, self.last)
        self.last = arrival
        self._delivered[arrival.key] = msgspec.structs.replace(arrival, item=None)
        self.counters.delivered += 1
        return arrival

    def is_next(self, arrival: FlashblockEvent) -> bool:
        """Tell whether an arrival is the next of the stream.

        There is no end-of-block mark on the wire: a block ended where the next one's parent hash is the hash of the
        block so far, or where the next one says after which flashblock it came.
        """
        last = self.last
        if last is None:
            return arrival.index == 0 or arrival.key == self._start
        if arrival.number == last.number:
            return arrival.index == last.index + 1
        return arrival.index == 0 and self._may_be_next_block(arrival, last)

    @staticmethod
    def _may_be_next_block(arrival: FlashblockEvent, last: FlashblockEvent) -> bool:
        if arrival.number != last.number + 1:
            return arrival.previous == last.key
        if arrival.previous is not None and arrival.previous > last.key:
            return False
        hashes_known = last.block_hash and arrival.parent_hash
        return not hashes_known or arrival.parent_hash == last.block_hash

    def _should_abandon_gap(self, now: float) -> bool:
        """Tell whether waiting for what is missing has no more sense."""
        # the very sum that `wakes_at` names: rounded otherwise, a tick at that time would find nothing to do
        waited = self._gap is not None and now >= self._gap.since + self.settings.gap_wait_s
        return waited or not self._can_fill_gap() or len(self._buffered) > self.settings.buffered_max

    def _can_fill_gap(self) -> bool:
        """Tell whether somebody may still send what is missing.

        A lost upstream may come back and have it – but not after another one was asked and had nothing: what lies
        between two committed flashblocks is the same in every ledger.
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
        """Say what is missing before the first held flashblock."""
        if self._gap is None:
            self.counters.gaps += 1
        self._gap = None
        self.counters.gaps_announced += 1
        first, last = self._buffered[min(self._buffered)], self.last
        if last is not None and first.number == last.number:
            return [AnnounceGapAction(first.number, last.index + 1, first.index - 1)]
        missing: list[Action] = []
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
        """Choose whom to ask: first whoever sent what comes after the gap, then the others."""
        requested = self._gap.requested if self._gap is not None else []
        senders = [buffered.upstream for _, buffered in sorted(self._buffered.items())]
        candidates = [*dict.fromkeys(senders), *sorted(self._live)]
        usable = (upstream for upstream in candidates if upstream in self._live and self._resumable[upstream])
        return next((upstream for upstream in usable if upstream not in requested), None)

    def _request_replay(self, gap: _Gap, now: float) -> list[Action]:
        upstream = self._next_replay_upstream()
        if upstream is None:
            return []
        gap.requested_at = now
        gap.requested = [*gap.requested, upstream]
        return [RequestReplayAction(upstream, self.next_position or (min(self._buffered)[0], 0))]


def _is_same_flashblock(known: FlashblockEvent, arrival: FlashblockEvent) -> bool:
    """Whether two at one place are the same flashblock, whatever dialect each came in.

    One of ours and a foreign one are named differently: there the payload and the hash of the block so far decide.
    """
    if known.payload_id != arrival.payload_id:
        return False
    if known.block_hash and arrival.block_hash and known.block_hash != arrival.block_hash:
        return False
    return known.digest == arrival.digest or known.foreign != arrival.foreign


def _with_monotonic_epoch(arrival: FlashblockEvent, last: FlashblockEvent | None) -> FlashblockEvent:
    """Let epochs never fall along the delivered stream, or the next reader would take the rest of it for stale.

    What was committed in an older epoch is true in every later one.
    """
    if last is None or last.epoch is None or arrival.epoch is None or arrival.epoch >= last.epoch:
        return arrival
    return msgspec.structs.replace(arrival, epoch=last.epoch)
