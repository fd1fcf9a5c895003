"""The faults that one `Chain` has injected, and how they end."""

import contextlib
import itertools
from collections.abc import Callable, Collection

from flashblocks.actors.component import real_time as time
from flashblocks.chaos.fault_lifecycle import FaultLifecycle
from flashblocks.chaos.faults.process import Fault
from flashblocks.chaos.recorder import Recorder
from flashblocks.chaos.target import DrillTarget


class FaultSet:
    """Numbers and starts faults, and keeps each in `started` until it is abandoned."""

    def __init__(self, target: DrillTarget, warn: Callable[[str], None]) -> None:
        self.started: list[FaultLifecycle] = []
        self.recorder: Recorder | None = None
        """That of the enclosing `checked` block."""
        self._target = target
        self._warn = warn
        self._numbers = itertools.count(1)

    def record_with(self, recorder: Recorder | None) -> None:
        """Record the following faults, numbered from 1, or stop recording."""
        self.recorder = recorder
        self._numbers = itertools.count(1)

    async def start(self, fault: Fault, seconds: float | None) -> FaultLifecycle:
        """Inject a fault, and return once it is in effect."""
        lifecycle = FaultLifecycle(self._target, fault, next(self._numbers), self.recorder, self._warn, self.started)
        await lifecycle.start(alone=not self.describe_in_effect())
        self.started.append(lifecycle)
        if seconds is not None:
            lifecycle.lift_at(time.time() + float(seconds))
        return lifecycle

    def passing(self) -> list[FaultLifecycle]:
        """Return the faults that must end before a verdict: all but those that keep down what may be down."""
        return [each for each in self.started if not each.may_stay(self.recorder, self._target.excuses.may_be_down)]

    def describe_in_effect(self, *, only_passing: bool = False) -> list[str]:
        """Describe each fault that is in effect as a problem of the cluster."""
        faults = self.passing() if only_passing else self.started
        return [f"a {each.fault.kind} is in effect" for each in faults if each.is_in_effect()]

    async def end_passing(self) -> None:
        """Lift the `passing` faults that have no end, and wait until the victims of all of them have recovered."""
        faults = self.passing()
        for each in faults:
            if each.is_open_ended():
                await each.lift()
        for each in faults:
            await each.wait()

    async def abandon(self, faults: Collection[FaultLifecycle]) -> None:
        """Undo those of these faults that remain. One that cannot be undone does not stop the others."""
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(self._target.fault_reporter.flush)  # last, so that it delays no undoing
            for each in [each for each in self.started if each in faults]:
                stack.push_async_callback(each.abandon)
                self.started.remove(each)
