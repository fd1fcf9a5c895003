"""The life of one fault: prepare, inject, observe the stream, lift, and wait for recovery."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial

from flashblocks.actors.component import real_time as time
from flashblocks.chaos.checking.fault_durations import warn_of_brief_faults
from flashblocks.chaos.expectation import MAY_PAUSE, StreamExpectation
from flashblocks.chaos.fault_span import FaultSpan
from flashblocks.chaos.faults.process import Fault, fault_events
from flashblocks.chaos.history import FaultLifted, HistoryEvent, LeaderObserved, ObservationEnded
from flashblocks.chaos.observer_process import ScheduledLift
from flashblocks.chaos.recorder import STEADY_S_MAX, Recorder
from flashblocks.chaos.target import DrillError, DrillTarget, HostDown

OBSERVE_S = 2.0
LIFT_POLL_S = 0.05
RETRY_S = 0.25


class FaultLifecycle:
    """Runs fault number `number` in the background. With a recorder, it also measures the effect on the stream.

    The fault is lifted once it has been observed and its `hold_s` has passed, or earlier with `lift_at`. If `lift` or
    `abandon` ends it before it could act, `warn` is called. `faults` are all those of the chain.
    """

    def __init__(
        self,
        target: DrillTarget,
        fault: Fault,
        number: int,
        recorder: Recorder | None,
        warn: Callable[[str], None],
        faults: Sequence[FaultLifecycle],
    ) -> None:
        self.fault = fault
        self.waited_s = 0.0
        """How long the injection waited for a stake, and for the conductors to name the leader."""
        self._faults = faults
        self._is_awaited = False
        self._lifted_at = math.inf
        self._target = target
        self._number = number
        self._recorder = recorder
        self._warn = warn
        self._span = FaultSpan(target, fault)
        self._injections: list[HistoryEvent] = []
        self._in_effect_since = 0.0
        self._is_lifted_early = False
        self._is_rescheduled = asyncio.Event()
        self._lift_time = math.inf
        self._lifting: asyncio.Task[float]
        self._following: asyncio.Task[None]

    async def start(self, *, alone: bool) -> None:
        """Inject the fault, and return once it is in effect. If that fails, undo the fault and raise the error.

        The conductors are asked for the leader only if the fault is `alone`, because a hung one would delay it.
        """
        started_at = time.monotonic()
        try:
            if self._recorder is not None and not (alone and await self._record_leader(after=False)):
                self._recorder.record_streamed_leader(self._number)
            epoch_before = 0 if self._recorder is None else self._recorder.epoch()
            await self.fault.prepare()
            if self._recorder is not None:
                await self._wait_for_stake(self._recorder)
            self.waited_s = time.monotonic() - started_at
            injected_at = time.time()
            self._injections = fault_events(self.fault, self._number, injected_at)
            self._record(*self._injections)
            await self._span.inject()
        except BaseException:
            self.fault.abandon()
            raise
        self._in_effect_since = time.time()
        self._lifting = asyncio.create_task(self._lift_when_due())
        self._span.report_after(self._lifting)
        self._following = asyncio.create_task(self._follow(injected_at, epoch_before))

    async def _wait_for_stake(self, recorder: Recorder) -> None:
        groups = {each.group for each in self.fault.victims}.union(self.fault.peers)
        if self.fault.has_slow_setup:
            await recorder.renew_stake(self.fault.kind, groups, stake_wait_s_max(self._faults))
        else:
            await recorder.wait_before_fault(self.fault.kind, groups, stake_wait_s_max(self._faults))
        recorder.note_fault(self._number, self.fault.kind, groups)

    def was_held_after(self, at: float) -> bool:
        """Return whether the caller, not a drill's observation, decides when the fault ends, and that is after `at`."""
        return self.fault.hold_s == math.inf and (self.is_in_effect() or at < self._lifted_at < math.inf)

    def remaining_s(self) -> float:
        """Return the time until the fault is lifted, which is infinite unless a lasting fault has an end ahead."""
        return self._lift_time - time.time() if self.fault.hold_s and self.is_in_effect() else math.inf

    def is_in_effect(self) -> bool:
        """Return whether the fault has neither been lifted nor ended by another fault."""
        return not self._lifting.done() and not self.fault.has_ended()

    def is_open_ended(self) -> bool:
        """Return whether the fault lasts until it is lifted explicitly."""
        return self.is_in_effect() and self.fault.hold_s == self._lift_time == math.inf

    def may_stay(self, recorder: Recorder | None, may_be_down: Collection[str]) -> bool:
        """Return whether the fault may outlast a run: it hits only what may be down, and is not due in that run."""
        instances = {each.group for each in self.fault.victims}
        is_due = self._recorder is not None and self._recorder is recorder and not self.is_open_ended()
        return self.is_in_effect() and not is_due and bool(instances) and instances.issubset(may_be_down)

    def lift_at(self, at: float) -> None:
        """Lift the fault at this Unix time, unless it is due earlier."""
        if at < self._lift_time:
            self._lift_time = at
            self._is_rescheduled.set()
            if self._recorder is not None and (undo := self.fault.whole_undo()) is not None:
                self._recorder.schedule(ScheduledLift(self._number, undo.armed_call, at, self._in_effect_since))

    async def lift(self) -> None:
        """Lift the fault now, unless it has already ended."""
        self._is_lifted_early |= time.time() < self._lift_time
        self.lift_at(time.time())
        await asyncio.wait([self._lifting])
        if not self._lifting.cancelled():
            self._lifting.result()

    async def wait(self) -> None:
        """Wait until the fault is lifted and its victims have recovered. Raises DrillError if they do not."""
        self._is_awaited = True
        await asyncio.wait([self._following])
        if not self._following.cancelled():
            self._following.result()

    async def abandon(self) -> None:
        """Undo the fault at whatever stage it is, without waiting for recovery."""
        if not self._lifting.done() and self._cancel_scheduled_lift() is None:
            self._is_lifted_early |= time.time() < self._lift_time
            self._record_lifted(time.time())
        self._lifting.cancel()
        self._following.cancel()
        try:
            await asyncio.gather(self._lifting, self._following, return_exceptions=True)
        finally:
            self.fault.abandon()
        await self.fault.wait_until_undone()

    async def _follow(self, injected_at: float, epoch_before: int) -> None:
        try:
            if self._recorder is not None:
                await self._observe(self._recorder, injected_at, epoch_before)
            self.lift_at(injected_at + self.fault.hold_s)
            await self._lifting
            self._record(*await self._outlast_faults(partial(self.fault.recovered, self._number)))
        finally:
            self._lifting.cancel()
            self.fault.abandon()

    async def _observe(self, recorder: Recorder, injected_at: float, epoch_before: int) -> None:
        expect = recorder.header.expect
        if expect in MAY_PAUSE:
            await self._outlast_faults(partial(recorder.wait_for_next_flashblock, injected_at, epoch_before))
        else:
            self.lift_at(injected_at + max(self.fault.hold_s, OBSERVE_S))
            lifted_at = await self._lifting
            if expect is StreamExpectation.HALTS:
                await self._outlast_faults(partial(recorder.wait_for_next_flashblock, lifted_at, epoch_before))
            else:
                await asyncio.sleep(lifted_at + OBSERVE_S - time.time())
        await self._outlast_faults(partial(self._record_leader, after=True))
        self._record(ObservationEnded(time.time(), self._number))
        recorder.check_observers()

    async def _outlast_faults[T](self, wait: Callable[[], Awaitable[T]]) -> T:
        return await outlast_faults(wait, self._faults, blocks_caller=lambda: self._is_awaited)

    async def _record_leader(self, *, after: bool) -> bool:
        found = await (self._target.wait_for_leader(STEADY_S_MAX) if after else self._target.active_leader())
        if found is not None:
            group, status = found
            self._record(LeaderObserved(time.time(), self._number, group.name, status.epoch, after))
        return found is not None

    async def _lift_when_due(self) -> float:
        """Undo the fault and return the Unix time at which that started."""
        # Each step reads the real time, because the loop's clock does not count a stall of this process.
        while (left_s := self._lift_time - time.time()) > 0 and not self.fault.has_ended():
            self._is_rescheduled.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(min(left_s, LIFT_POLL_S)):
                    await self._is_rescheduled.wait()
        if (at := self._cancel_scheduled_lift()) is not None:
            self.fault.abandon()
            return at
        at = time.time()
        await self.fault.lift()
        self._record_lifted(at)
        return at

    def _cancel_scheduled_lift(self) -> float | None:
        """Keep the observers' process from lifting the fault. If it has already done so, return the Unix time."""
        if self._recorder is None:
            return None
        self._recorder.schedule(ScheduledLift(self._number))
        self._recorder.record()
        for event in self._recorder.history:
            if isinstance(event, FaultLifted) and event.run == self._number:
                self._lifted_at = event.at
                self._span.end_at(event.at)
                return event.at
        return None

    def _record(self, *events: HistoryEvent) -> None:
        if self._recorder is not None:
            self._recorder.record(*events)

    def _record_lifted(self, at: float) -> None:
        self._lifted_at = time.time()
        held_ms = round(1000 * (at - self._in_effect_since), 1) if self.fault.hold_s else None
        lifted = FaultLifted(at, self._number, held_ms, self._is_lifted_early)
        self._record(lifted)
        for text in warn_of_brief_faults([*self._injections, lifted]):
            self._warn(text)


async def outlast_faults[T](
    wait: Callable[[], Awaitable[T]],
    faults: Sequence[FaultLifecycle],
    *,
    blocks_caller: Callable[[], bool] = lambda: True,
) -> T:
    """Repeat a wait that times out while one of the caller's faults holds, because that outage was asked for.

    A fault without an end excuses no wait that blocks the caller, who could then never lift it.
    """
    while True:
        started_at = time.time()
        try:
            return await wait()
        except HostDown:
            raise
        except DrillError:
            held = (each for each in faults if each.was_held_after(started_at))
            if all(each.is_open_ended() and blocks_caller() for each in held):
                raise
        await asyncio.sleep(RETRY_S)


def stake_wait_s_max(faults: Sequence[FaultLifecycle]) -> float:
    """Return how long a fault may wait for a stake, and still overlap with the timed faults that are in effect."""
    return min((each.remaining_s() for each in faults), default=math.inf) / 2
