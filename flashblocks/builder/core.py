"""The builder's sans-I/O state machine for a payload job: index 0 immediately, then one flashblock per trigger.

Events go into ``step`` with the current time, and actions come out. Times are Unix seconds. Each flashblock is started
as soon as the previous one is published; `pacing` decides how its candidates are built until its trigger.

There is one job at a time, as in op-rbuilder: a new payload id cancels the old job, and a repeated id never restarts
it.

A sub-second block is a single-flashblock block: its only flashblock is index 0, published at the last trigger with the
forced transactions and all others.

A job can start in the middle of its block. If the payload's committed flashblocks 0..k were already executed here (this
node followed a leader that died), building continues at k+1 and nothing is streamed twice.
"""

import enum
from bisect import bisect

from flashblocks.builder import events
from flashblocks.builder.actions import (
    Action,
    BuildBaseFlashblockAction,
    BuildFlashblockAction,
    CancelJobAction,
    CancelReason,
    PublishAction,
    ScheduleTickAction,
)
from flashblocks.builder.pacing import CATCH_UP_LAG_S
from flashblocks.builder.schedule import FlashblockTiming, is_in_first_half, trigger_times_s
from flashblocks.builder.starvation import StarvationDetector

RECENT_PAYLOADS_MAX = 16
TRIGGER_RESOLUTION_S = 0.001
COMMIT_LATENCY_S = 0.03  # about how long a flashblock takes to be committed
EXTRA_DEADLINE_S_DEFAULT = 20.0  # how long after its timestamp a payload may still be requested


class JobPhase(enum.Enum):
    """The phase of the payload job. OPENING means that index 0 is being built."""

    IDLE = "idle"
    OPENING = "opening"
    BUILDING = "building"
    COMPLETE = "complete"


class BuilderCore:
    """The state machine of the builder's current payload job. See the module docstring."""

    def __init__(self, timing: FlashblockTiming, extra_deadline_s: float = EXTRA_DEADLINE_S_DEFAULT) -> None:
        self._timing = timing
        self._extra_deadline_s = extra_deadline_s
        self._resolved: list[bytes] = []
        self._starvation = StarvationDetector()
        self._execution_s = 0.0  # of the candidate
        self.phase = JobPhase.IDLE
        self.has_candidate = False
        """Whether the flashblock being built has an assembled candidate."""
        self.failed = False
        """Whether building the flashblock failed. It is retried at its trigger."""
        self.payload_id = b""
        self.timestamp_s = 0.0
        self.no_tx_pool = self.single_flashblock = self.on_demand = False
        self.index = 0
        self.triggers: tuple[float, ...] = ()
        self.used_triggers = 0
        self.resumed_after_index = 0

    @property
    def shares(self) -> int:
        """The number of budget shares: the flashblocks before the takeover plus the scheduled triggers."""
        return self.resumed_after_index + len(self.triggers)

    def step(self, event: events.Event, now_s: float) -> list[Action]:
        """Process one event and return the actions to perform."""
        match event:
            case events.PayloadAttributesEvent():
                return self._on_payload_attributes(event, now_s)
            case events.CandidateBuiltEvent():
                return self._on_candidate_built(event, now_s)
            case events.BuildFailedEvent():
                return self._on_build_failed(event, now_s)
            case events.FlashblockCommittedEvent():
                return self._on_flashblock_committed(event, now_s)
            case events.GetPayloadEvent():
                return self._end_job(CancelReason.RESOLVED) if self._is_current(event.payload_id) else []
            case events.FlushEvent():
                return self._on_flush(now_s)
            case events.TickEvent():
                return self._advance(now_s)

    def check_invariants(self) -> None:
        """Assert the invariants that hold between any two steps."""
        assert self.used_triggers <= len(self.triggers)
        assert (self.phase is JobPhase.IDLE) == (not self.payload_id)
        assert self.phase is not JobPhase.OPENING or self.index == 0
        assert self.phase is not JobPhase.BUILDING or (self.index == 0) == self.single_flashblock
        assert self.phase is not JobPhase.BUILDING or self.used_triggers < len(self.triggers)
        assert self.phase is JobPhase.BUILDING or not (self.has_candidate or self.failed)
        assert not (self.has_candidate and self.failed)
        assert self.payload_id not in self._resolved

    def _is_current(self, payload_id: bytes) -> bool:
        return self.phase is not JobPhase.IDLE and payload_id == self.payload_id

    def _on_payload_attributes(self, event: events.PayloadAttributesEvent, now_s: float) -> list[Action]:
        if self._is_current(event.payload_id) or event.payload_id in self._resolved:
            # A repeated update: the job with this id is running or was stopped by getPayload. Neither restarts.
            return []
        actions = self._end_job(CancelReason.NEW_FCU)
        self.payload_id = event.payload_id
        self.timestamp_s = event.timestamp_s
        self.no_tx_pool = event.no_tx_pool
        self.triggers = ()
        self.used_triggers = 0
        self.resumed_after_index = 0
        self.single_flashblock = event.single_flashblock
        self.on_demand = event.on_demand
        if event.followed_index is None:
            self.phase = JobPhase.OPENING
            self.index = 0
            return [*actions, BuildBaseFlashblockAction(event.payload_id)]
        self.resumed_after_index = event.followed_index
        return [*actions, *self._schedule(event.followed_index + 1, now_s, taken_over=True)]

    def _schedule(self, next_index: int, now_s: float, *, taken_over: bool = False) -> list[Action]:
        """Compute the triggers once index 0 is built, so that its build time comes out of the slot."""
        self.index = next_index
        if self.no_tx_pool or self._is_single_flashblock_done:
            return self._complete()
        if self.on_demand:
            self.phase = JobPhase.BUILDING
            self.triggers = (now_s,)
            return self._build_now(now_s)
        self.triggers = trigger_times_s(self._timing, self.timestamp_s, now_s)
        if self.single_flashblock:
            self.triggers = self.triggers[-1:]
        elif (
            taken_over
            and self.shares < self._timing.flashblocks_per_block
            and self.triggers[0] > now_s + COMMIT_LATENCY_S
        ):
            self.triggers = (now_s, *self.triggers)  # a trigger passed without a leader, so publish now
        return self._start_next_flashblock()

    @property
    def _is_single_flashblock_done(self) -> bool:
        """Whether this is a single-flashblock block whose flashblock already exists."""
        return self.single_flashblock and self.index > 0

    def _start_next_flashblock(self) -> list[Action]:
        """Start building the next flashblock immediately, so that it is ready at its trigger."""
        self.has_candidate = self.failed = False
        if self.used_triggers == len(self.triggers) or self._is_single_flashblock_done:
            return self._complete()
        self.phase = JobPhase.BUILDING
        due_s = self.triggers[self.used_triggers]
        last = self.used_triggers == len(self.triggers) - 1
        share = min(self.resumed_after_index + self.used_triggers + 1, self.shares)
        # The first flashblock must be on time, so that other transactions get one, unless it is the only one.
        may_be_late = last if self.used_triggers == 0 else is_in_first_half(self._timing, self.timestamp_s, due_s)
        return [
            BuildFlashblockAction(self.payload_id, self.index, share, self.shares, due_s, last, may_be_late),
            ScheduleTickAction(due_s),
        ]

    def _on_flush(self, now_s: float) -> list[Action]:
        """Move the next trigger to now. Later ones stay, so that the stream pauses for two intervals at most."""
        if self.phase is not JobPhase.BUILDING or self.on_demand:
            return []
        used = self.used_triggers
        if not 0 < self.triggers[used] - now_s <= self._timing.flashblock_time_ms / 1000:
            return []
        self.triggers = (*self.triggers[:used], now_s, *self.triggers[used + 1 :])
        return self._build_now(now_s)

    def _build_now(self, now_s: float) -> list[Action]:
        self.has_candidate = self.failed = False
        # The seal follows, so this flashblock gets the block's whole budget, and the fill time of one that is late.
        due_s = now_s - CATCH_UP_LAG_S
        return [BuildFlashblockAction(self.payload_id, self.index, self.shares, self.shares, due_s, False, True)]

    def _complete(self) -> list[Action]:
        """Stop building. A payload that is never requested is cancelled at its deadline."""
        self.phase = JobPhase.COMPLETE
        return [ScheduleTickAction(self._deadline_s)]

    @property
    def _deadline_s(self) -> float:
        return self.timestamp_s + self._extra_deadline_s

    def _advance(self, now_s: float, *, waited: bool = False) -> list[Action]:
        if self.phase is JobPhase.COMPLETE and now_s >= self._deadline_s:
            return self._end_job(CancelReason.DEADLINE)
        if self.phase is not JobPhase.BUILDING:
            return []
        due_s = self.triggers[self.used_triggers]
        if now_s < due_s:
            return [ScheduleTickAction(due_s)]
        if self.failed:
            self._consume_trigger(now_s)
            return self._start_next_flashblock()
        if not self.has_candidate:
            return []  # published as soon as there is a candidate
        published = PublishAction(self.payload_id, self.index, now_s - due_s, waited)
        if len(self.triggers) > 1:  # the only trigger of a block that catches up leaves no time to build
            self._starvation.record(now_s, now_s - due_s, self._execution_s)
        self._consume_trigger(now_s)
        self.index += 1
        return [published, *self._start_next_flashblock()]

    def _consume_trigger(self, now_s: float) -> None:
        """Advance to the next trigger, skipping past ones. Their budget shares carry over.

        A starved builder also skips those within the next interval, and so builds at most every second flashblock.
        """
        self.used_triggers += 1
        if self._starvation.is_starved(now_s):
            resume_s = now_s + self._timing.flashblock_time_ms / 1000 + TRIGGER_RESOLUTION_S
            self.used_triggers = bisect(self.triggers, resume_s, self.used_triggers)
        while self.used_triggers < len(self.triggers) - 1 and self.triggers[self.used_triggers] <= now_s:
            self.used_triggers += 1

    def _on_candidate_built(self, event: events.CandidateBuiltEvent, now_s: float) -> list[Action]:
        if not self._is_current(event.payload_id) or event.index != self.index:
            return []
        if self.phase is JobPhase.OPENING:
            if self.single_flashblock and not self.no_tx_pool:
                return self._schedule(0, now_s)
            published: list[Action] = [] if self.no_tx_pool else [PublishAction(event.payload_id, 0, 0.0)]
            return [*published, *self._schedule(1, now_s)]
        if self.phase is not JobPhase.BUILDING:
            return []
        waited = not self.has_candidate and now_s > self.triggers[self.used_triggers]
        self.has_candidate = True
        self._execution_s = event.execution_s
        self.failed = False
        return self._advance(now_s, waited=waited)

    def _on_build_failed(self, event: events.BuildFailedEvent, now_s: float) -> list[Action]:
        if not self._is_current(event.payload_id) or event.index != self.index:
            return []
        if self.phase is JobPhase.OPENING:
            return self._end_job(CancelReason.ERROR)
        if self.phase is not JobPhase.BUILDING:
            return []
        self.has_candidate = False
        self.failed = True
        return self._advance(now_s)

    def _on_flashblock_committed(self, event: events.FlashblockCommittedEvent, now_s: float) -> list[Action]:
        if not self._is_current(event.payload_id) or not event.foreign:
            return []
        # Another builder's flashblock was committed at this index or later, so the local candidate is obsolete.
        if self.phase is JobPhase.OPENING:
            self.resumed_after_index = event.index
            return self._schedule(event.index + 1, now_s)
        if self.phase is JobPhase.COMPLETE:
            self.index = event.index + 1
            return []
        self.index = event.index + 1
        return self._start_next_flashblock()

    def _end_job(self, reason: CancelReason) -> list[Action]:
        if self.phase is JobPhase.IDLE:
            return []
        unpublished = self.phase is JobPhase.OPENING or self.has_candidate
        ended_by = reason
        if self.phase is JobPhase.COMPLETE and reason is not CancelReason.DEADLINE:
            ended_by = CancelReason.COMPLETE
        ended = CancelJobAction(self.payload_id, ended_by, unpublished)
        if reason in (CancelReason.RESOLVED, CancelReason.DEADLINE):
            self._resolved = [*self._resolved, self.payload_id][-RECENT_PAYLOADS_MAX:]
        self.phase = JobPhase.IDLE
        self.payload_id = b""
        self.triggers = ()
        self.used_triggers = 0
        self.has_candidate = self.failed = False
        return [ended]
