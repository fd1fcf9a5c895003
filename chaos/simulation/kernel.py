"""The virtual clock: an asyncio event loop whose events happen in the order of their time, each in a process.

So the components' own code runs here: `asyncio.sleep`, tasks, locks and time-outs are asyncio's, and time is virtual.
Nothing reads a clock, draws from a global source of randomness, or iterates over a set: two runs of one seed do the
same things in the same order. An event belongs to a process. A dead process's events are void; those of a hung one
(SIGSTOP) wait until it is woken, in order; those of a slow one are put off while it is busy.
"""

from __future__ import annotations

import asyncio
from asyncio.events import _get_running_loop, _set_running_loop
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context
from heapq import heappop, heappush
from random import Random
from typing import Any

EVENTS_MAX = 1_000_000
"""More events than any schedule needs: the sign of a loop without a pause."""
TASK_PRUNE_THRESHOLD = 64


class Killed(BaseException):
    """The process that was running has just been killed from within: what it was doing ends here."""


class Livelock(RuntimeError):
    """A schedule went through EVENTS_MAX events: something asks for itself without letting time pass."""


class Handle:
    """A callback that can still be called off."""

    __slots__ = ("_when", "arguments", "context", "function")

    def __init__(
        self, function: Callable[..., Any], arguments: tuple[Any, ...], context: Context | None, when: float = 0.0
    ) -> None:
        self.function: Callable[..., Any] | None = function
        self.arguments, self.context, self._when = arguments, context, when

    def __call__(self) -> None:
        """Its time has come."""
        if self.function is None:
            return
        if self.context is None:
            self.function(*self.arguments)
        else:
            self.context.run(self.function, *self.arguments)

    def cancel(self) -> None:
        """It does not happen."""
        self.function = None

    def cancelled(self) -> bool:
        """Whether it was called off."""
        return self.function is None

    def when(self) -> float:
        """The time it is due."""
        return self._when


class VirtualClock(asyncio.AbstractEventLoop):
    """Time in seconds from the start of the run, and everything that is still to happen."""

    def __init__(self, seed: int) -> None:
        self.now = 0.0
        self.random = Random(seed)
        self.draw = self.random.random
        self.events = 0
        self.current_process: Process | None = None
        """The process in which it happens: what it begins belongs to it as well."""
        self.bug: BaseException | None = None
        """Our own: it ends the run."""
        self.processes: list[Process] = []
        self._soon: deque[tuple[Process | None, Callable[..., Any], tuple[Any, ...], Context | None]] = deque()
        self._sequence = 0
        self._heap: list[tuple[float, int, Process | None, Callable[..., Any], tuple[Any, ...]]] = []

    def at(self, time: float, process: Process | None, function: Callable[..., Any], *arguments: Any) -> None:
        """Call `function` at `time`, in `process` (None: in nobody's, whatever happens)."""
        self._sequence += 1
        heappush(self._heap, (time, self._sequence, process, function, arguments))

    def after(self, delay_s: float, process: Process | None, function: Callable[..., Any], *arguments: Any) -> None:
        """Call `function` in `delay_s` seconds."""
        self._sequence += 1
        heappush(self._heap, (self.now + delay_s, self._sequence, process, function, arguments))

    def run(self, until: float) -> None:
        """Let everything happen that is due up to `until`; raises whatever a rule of ours raises."""
        outside = _get_running_loop()
        _set_running_loop(self)
        try:
            self._run(until)
        finally:
            self.current_process = None
            _set_running_loop(outside)

    def _run(self, until: float) -> None:
        heap = self._heap
        self._run_ready()
        while heap and heap[0][0] <= until:
            at, _, process, function, arguments = heappop(heap)
            self.now = at
            self.events += 1
            if process is not None:
                if not process.alive:
                    continue
                if process.paused:
                    process.deferred.append((function, arguments))
                    continue
                if process.slow_s:
                    if process.busy_until > at:
                        self.at(process.busy_until, process, function, *arguments)
                        continue
                    process.busy_until = at + process.slow_s * self.draw()
            self.current_process = process
            try:
                function(*arguments)
            except Killed:
                pass
            if self._soon:
                self._run_ready()
            if self.events > EVENTS_MAX:
                raise Livelock(f"{self.events} events up to {self.now:.3f} s; the last one is {function!r}")
        self.now = until

    def _run_ready(self) -> None:
        """What follows at once from the event that happened."""
        soon = self._soon
        while soon:
            process, function, arguments, context = soon.popleft()
            if process is None or process.alive:
                self.current_process = process
                try:
                    if context is None:
                        function(*arguments)
                    else:
                        context.run(function, *arguments)
                except Killed:
                    pass
            if self.bug is not None:
                raise self.bug

    def shut_down(self) -> None:
        """The run is over: nothing that is still to happen does."""
        self._heap.clear()
        outside = _get_running_loop()
        _set_running_loop(self)
        for process in self.processes:
            process.kill()
        _set_running_loop(outside)
        self._soon.clear()

    # What asyncio wants of an event loop

    def time(self) -> float:
        """Seconds since the run began."""
        return self.now

    get_debug = bool
    """Never. Every future asks, so this is no function of Python's."""

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> Any:
        """In this very moment, after what is happening. Tasks and futures have a context, and call nothing off."""
        if context is not None:
            self._soon.append((self.current_process, callback, args, context))
            return None
        handle = Handle(callback, args, context)
        self._soon.append((self.current_process, handle, (), None))
        return handle

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> Any:
        """In `delay` seconds."""
        return self.call_at(self.now + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> Any:
        """At that time, or now if it has passed."""
        handle = Handle(callback, args, context, when)
        self.at(max(when, self.now), self.current_process, handle)
        return handle

    def create_future(self) -> asyncio.Future[Any]:
        """A result that is not there yet."""
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, *, name: str | None = None, context: Context | None = None) -> asyncio.Task[Any]:
        """Run a coroutine in the process in which this happens; a dead one runs none."""
        if self.current_process is not None and not self.current_process.alive:
            coro.close()
            ended: Any = self.create_future()
            ended.cancel()
            return ended  # type: ignore[no-any-return]
        task: asyncio.Task[Any] = asyncio.Task(coro, loop=self, name=name or "", context=context)
        if self.current_process is not None:
            self.current_process.track_task(task)
        return task

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """A bug of ours ends the run; what asyncio merely thinks worth a line in a log does not."""
        alive = self.current_process is None or self.current_process.alive
        if alive and "exception" in context and "never retrieved" not in context["message"]:
            self.bug = context["exception"]


class Process:
    """One incarnation of a component. `host` names the machine it runs on."""

    def __init__(self, clock: VirtualClock, name: str, host: str) -> None:
        self.clock, self.name, self.host = clock, name, host
        self.alive = True
        self.paused = False
        self.paused_at = 0.0
        self.slow_s = 0.0
        self.busy_until = 0.0
        self.deferred: list[tuple[Callable[..., Any], tuple[Any, ...]]] = []
        self.ports: dict[str, Any] = {}
        """What it serves, by port."""
        self.on_fault_point: Callable[[str], None] | None = None
        """Hears where in its work it is."""
        self._tasks: list[asyncio.Task[Any]] = []
        self._tasks_max = TASK_PRUNE_THRESHOLD
        clock.processes.append(self)

    def run_inside(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function here, now, whatever is happening elsewhere."""
        outside, self.clock.current_process = self.clock.current_process, self
        try:
            return function(*arguments)
        finally:
            self.clock.current_process = outside

    def after(self, delay_s: float, function: Callable[..., Any], *arguments: Any) -> None:
        """Call `function` here in `delay_s` seconds."""
        self.clock.after(delay_s, self, function, *arguments)

    def every(self, period_s: float, function: Callable[[], Any]) -> None:
        """Call `function` here again and again, first after a part of the period."""
        self.after(period_s * self.clock.draw(), self._repeat, period_s, function)

    def _repeat(self, period_s: float, function: Callable[[], Any]) -> None:
        function()
        self.after(period_s, self._repeat, period_s, function)

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run a coroutine here for which nobody waits; what it raises ends the run, as it is our own bug."""
        task: asyncio.Task[Any] = self.run_inside(self.clock.create_task, work)
        self.run_inside(task.add_done_callback, self._on_spawned)
        return task

    def _on_spawned(self, task: asyncio.Task[Any]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.clock.bug = error

    def track_task(self, task: asyncio.Task[Any]) -> None:
        """It ends with this process."""
        self._tasks.append(task)
        if len(self._tasks) > self._tasks_max:
            self._tasks = [task for task in self._tasks if not task.done()]
            self._tasks_max = 2 * len(self._tasks) + TASK_PRUNE_THRESHOLD

    def reach(self, fault_point: str) -> None:
        """It is at this place of its work; see `flashblocks.actors.component.fault_points`."""
        if self.on_fault_point is not None:
            self.on_fault_point(fault_point)

    def pause(self) -> None:
        """SIGSTOP."""
        self.paused, self.paused_at = True, self.clock.now

    def wake(self) -> None:
        """SIGCONT: what waited happens now, in order, and before anything newer."""
        self.paused = False
        held, self.deferred = self.deferred, []
        for function, arguments in held:
            self.clock.at(self.clock.now, self, function, *arguments)

    def kill(self) -> None:
        """SIGKILL."""
        self.alive = self.paused = False
        self.deferred.clear()
        self.ports.clear()
        tasks, self._tasks = self._tasks, []
        self.run_inside(_discard_tasks, tasks)


def _discard_tasks(tasks: list[asyncio.Task[Any]]) -> None:
    """Their process is gone: nothing of them runs any more, and what they do while they are taken down is void."""
    for task in tasks:
        work = task.get_coro()
        if task.done() or work is None:
            continue
        task._log_destroy_pending = False  # type: ignore[attr-defined]
        try:
            work.close()
        except (RuntimeError, ValueError):
            pass  # it waits for something on its way out, or is the one that was killed from within


def resolve_future(future: asyncio.Future[Any], result: Any) -> None:
    """The result; a second one changes nothing."""
    if not future.done():
        future.set_result(result)


def fail_future(future: asyncio.Future[Any], error: BaseException) -> None:
    """Waiting ends with an exception."""
    if not future.done():
        future.set_exception(error)
