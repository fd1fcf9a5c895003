"""The virtual clock: an asyncio event loop that runs events in time order, each within a simulated process.

Production code runs on it unchanged: `asyncio.sleep`, tasks, locks and timeouts are asyncio's own, but time is virtual.
Nothing reads a real clock, uses global randomness or iterates over a set, so two runs with one seed are identical. A
dead process's events are dropped, a stopped (SIGSTOP) process's events are deferred in order until it resumes, and a
slow process's events are delayed while it is busy.
"""

import asyncio
import errno
import math
from asyncio.events import _get_running_loop, _set_running_loop
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import Context
from functools import partial
from heapq import heappop, heappush
from itertools import count
from random import Random
from typing import Any

EVENTS_MAX = 1_000_000
"""More events than any schedule needs. Exceeding this indicates a busy loop."""
TASK_PRUNE_THRESHOLD = 64
EPHEMERAL_PORT_FIRST = 32_768

Override = tuple[object, str, Any]
"""A module or a class, the name of one of its attributes, and the value that it has while the simulation runs."""
EventFilter = Callable[[Callable[..., Any]], bool]


def every_event(function: Callable[..., Any]) -> bool:
    """Select the events of all threads."""
    return True


class NullLogger:
    """A logger that discards every message."""

    def _discard(self, *_: object, **__: object) -> None:
        pass

    debug = info = warning = error = exception = _discard


NULL_LOGGER: Any = NullLogger()


class Killed(BaseException):
    """Raised to unwind the current callback when the running process kills itself."""


class Livelock(RuntimeError):
    """A run exceeded EVENTS_MAX events, because a callback keeps rescheduling itself without advancing time."""


class Handle:
    """A cancellable scheduled callback, like asyncio.TimerHandle."""

    __slots__ = ("_when", "arguments", "context", "function")

    def __init__(
        self, function: Callable[..., Any], arguments: tuple[Any, ...], context: Context | None, when: float = 0.0
    ) -> None:
        self.function: Callable[..., Any] | None = function
        self.arguments = arguments
        self.context = context
        self._when = when

    def __call__(self) -> None:
        """Run the callback unless it was cancelled."""
        if self.function is None:
            return
        if self.context is None:
            self.function(*self.arguments)
        else:
            self.context.run(self.function, *self.arguments)

    def cancel(self) -> None:
        """Cancel the callback."""
        self.function = None

    def cancelled(self) -> bool:
        """Return whether the callback was cancelled."""
        return self.function is None

    def when(self) -> float:
        """Return the virtual time at which the callback is due."""
        return self._when


class _OrderedTask(asyncio.Task[Any]):
    """A task that hashes by its number, not its address, so that a set of tasks has the same order in every run."""

    def __init__(self, number: int, coro: Any, **options: Any) -> None:
        self._number = number
        super().__init__(coro, **options)

    def __hash__(self) -> int:
        return self._number


class VirtualClock(asyncio.AbstractEventLoop):
    """Event loop on virtual time, which is measured in seconds from the start of the run."""

    def __init__(self, seed: int) -> None:
        self.now = 0.0
        self.random = Random(seed)
        self.draw = self.random.random
        self.events = 0
        self.current_process: Process | None = None
        """The process that is currently running. Callbacks and tasks that it schedules belong to it."""
        self.bug: BaseException | None = None
        """An unhandled exception from the simulated code, which ends the run."""
        self.processes: list[Process] = []
        self.overrides: list[Override] = []
        """The replacements that are in effect while this clock is the running loop."""
        self._soon: deque[tuple[Process | None, Callable[..., Any], tuple[Any, ...], Context | None]] = deque()
        self._sequence = 0
        self._task_numbers = count()
        self._heap: list[tuple[float, int, Process | None, Callable[..., Any], tuple[Any, ...]]] = []

    def at(self, time: float, process: Process | None, function: Callable[..., Any], *arguments: Any) -> None:
        """Schedule `function` at `time` in `process`. With None as the process, it runs regardless of faults."""
        self._sequence += 1
        heappush(self._heap, (time, self._sequence, process, function, arguments))

    def after(self, delay_s: float, process: Process | None, function: Callable[..., Any], *arguments: Any) -> None:
        """Call `function` in `delay_s` seconds."""
        self._sequence += 1
        heappush(self._heap, (self.now + delay_s, self._sequence, process, function, arguments))

    def run(self, until: float) -> None:
        """Run all events due up to the virtual time `until`. Exceptions from the simulated code propagate."""
        with self.as_running_loop():
            self._run(until)

    @contextmanager
    def as_running_loop(self) -> Iterator[None]:
        """Make this clock the result of `asyncio.get_running_loop()`, and apply its overrides, within the context."""
        outside = _get_running_loop()
        overrides = () if outside is self else self.overrides
        originals = [(owner, name, vars(owner)[name]) for owner, name, _ in overrides]
        for override in overrides:
            setattr(*override)
        _set_running_loop(self)
        try:
            yield
        finally:
            self.current_process = None
            _set_running_loop(outside)
            for original in originals:
                setattr(*original)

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
                if process.paused and process.defers(function):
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
                raise Livelock(
                    f"probable busy loop: {self.events} events by {self.now:.3f} s; the last one was {function!r}"
                )
        self.now = until

    def _run_ready(self) -> None:
        """Run the callbacks that are ready at the current time."""
        soon = self._soon
        for _ in range(EVENTS_MAX):
            if not soon:
                return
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
        raise Livelock(f"probable busy loop: {EVENTS_MAX} callbacks at {self.now:.3f} s; the last one was {function!r}")

    def shut_down(self) -> None:
        """End the run: kill every process and discard all scheduled events."""
        self._heap.clear()
        with self.as_running_loop():
            for process in self.processes:
                process.kill()
        self._soon.clear()

    # asyncio event loop interface

    def time(self) -> float:
        """Return the virtual seconds since the run started."""
        return self.now

    get_debug = bool
    """Always returns False. Every future calls this, so a builtin is used for speed."""

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> Any:
        """Schedule a callback for the current time.

        Tasks and futures pass a context and never cancel, so get no handle.
        """
        if context is not None:
            self._soon.append((self.current_process, callback, args, context))
            return None
        handle = Handle(callback, args, context)
        self._soon.append((self.current_process, handle, (), None))
        return handle

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> Any:
        """Schedule a callback in `delay` seconds."""
        return self.call_at(self.now + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> Any:
        """Schedule a callback at `when`, or now if that time has passed."""
        handle = Handle(callback, args, context, when)
        self.at(max(when, self.now), self.current_process, handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def run_in_executor(  # type: ignore[override]
        self, executor: object, func: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        """Run `func` on this thread once the caller has yielded. Only its waits for the disk take virtual time."""
        future = self.create_future()
        self.call_soon(_run_inline, future, func, args)
        return future

    def is_closed(self) -> bool:
        """Return False; a virtual clock holds nothing that needs closing."""
        return False

    def create_future(self) -> asyncio.Future[Any]:
        """Create a future bound to this loop."""
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, *, name: str | None = None, **options: Any) -> asyncio.Task[Any]:
        """Create a task in the current process. In a dead process, return a cancelled future instead."""
        if self.current_process is not None and not self.current_process.alive:
            coro.close()
            ended: Any = self.create_future()
            ended.cancel()
            return ended  # type: ignore[no-any-return]
        task: asyncio.Task[Any] = _OrderedTask(next(self._task_numbers), coro, loop=self, name=name or "", **options)
        if self.current_process is not None:
            self.current_process.track_task(task)
        return task

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """End the run on an unhandled exception in a live process. Ignore reports that asyncio would merely log."""
        process = self.current_process
        error = context.get("exception")
        if error is None or "never retrieved" in context["message"]:
            return
        if process is None or (process.alive and not process.is_expected(error)):
            self.bug = error


def current_process() -> Process | None:
    """Return the simulated process whose code is running, or None if the simulator's own is."""
    clock = _get_running_loop()
    return clock.current_process if isinstance(clock, VirtualClock) else None


def running_process() -> Process:
    """Return the simulated process whose code is running."""
    process = current_process()
    assert process is not None
    return process


def _run_inline(future: asyncio.Future[Any], function: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
    if future.cancelled():
        return
    process = current_process()
    if process is not None:
        process.blocked_s = 0.0
    try:
        finish = partial(resolve_future, future, function(*arguments))
    except Exception as error:
        finish = partial(fail_future, future, error)
    if process is not None and process.blocked_s:
        process.after(process.blocked_s, finish)
    else:
        finish()


class Process:
    """One simulated process of a component, from start to death. `host` names its machine."""

    def __init__(self, clock: VirtualClock, name: str, host: str) -> None:
        self.clock = clock
        self.name = name
        self.host = host
        self.alive = True
        self.paused = False
        self.paused_at = 0.0
        self.defers: EventFilter = every_event
        """Selects the events that wait while the process is paused."""
        self.running_since = clock.now
        """When it started, or last resumed after a pause."""
        self.killed_at = math.inf
        self.slow_s = 0.0
        self.busy_until = 0.0
        self.deferred: list[tuple[Callable[..., Any], tuple[Any, ...]]] = []
        self.ports: dict[str, Any] = {}
        """The handlers that the process serves, by port."""
        self.on_fault_point: Callable[[str], None] | None = None
        """Callback invoked with the name of each fault point that the process reaches."""
        self.disk: Any = None
        """The `DataDirectory` that gets the process's writes and syncs, if it has one."""
        self.has_disk_error = False
        self.is_expected: Callable[[BaseException], bool] = lambda error: False
        """Whether an exception is the process's response to an injected fault, and so is no bug."""
        self.blocked_s = 0.0
        """How long the thread that is running has waited for the disk. What it does next happens that much later."""
        self.killing: Callable[[], AbstractContextManager[None]] = nullcontext
        """Creates the context in which the process's tasks are discarded when it is killed."""
        self._tasks: list[asyncio.Task[Any]] = []
        self._tasks_max = TASK_PRUNE_THRESHOLD
        self._ephemeral_ports = count(EPHEMERAL_PORT_FIRST)
        clock.processes.append(self)

    def bind(self, port: int, handler: Any) -> int:
        """Serve `handler` on `port`, or on a free port if it is 0, and return the port. Raises OSError if in use."""
        port = port or next(self._ephemeral_ports)
        if str(port) in self.ports:
            raise OSError(errno.EADDRINUSE, f"cannot listen on {self.name}:{port}: address already in use")
        self.ports[str(port)] = handler
        return port

    def run_inside(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function synchronously with this process as the current one."""
        outside = self.clock.current_process
        self.clock.current_process = self
        try:
            return function(*arguments)
        finally:
            self.clock.current_process = outside

    def after(self, delay_s: float, function: Callable[..., Any], *arguments: Any) -> None:
        """Schedule `function` in this process in `delay_s` seconds."""
        self.clock.after(delay_s, self, function, *arguments)

    def every(self, period_s: float, function: Callable[[], Any]) -> None:
        """Call `function` in this process every `period_s`, starting after a random fraction of the period."""
        self.after(period_s * self.clock.draw(), self._repeat, period_s, function)

    def _repeat(self, period_s: float, function: Callable[[], Any]) -> None:
        function()
        self.after(period_s, self._repeat, period_s, function)

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run a background task in this process. An exception from the task is a bug and ends the run."""
        task: asyncio.Task[Any] = self.run_inside(self.clock.create_task, work)
        self.run_inside(task.add_done_callback, self._on_spawned)
        return task

    def _on_spawned(self, task: asyncio.Task[Any]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.clock.bug = error

    def track_task(self, task: asyncio.Task[Any]) -> None:
        """Register a task, so that it is discarded when this process is killed."""
        self._tasks.append(task)
        if len(self._tasks) > self._tasks_max:
            self._tasks = [task for task in self._tasks if not task.done()]
            self._tasks_max = 2 * len(self._tasks) + TASK_PRUNE_THRESHOLD

    def reach_fault_point(self, fault_point: str) -> None:
        """Report that the process reached a fault point; see `flashblocks.actors.component.fault_points`."""
        if self.on_fault_point is not None:
            self.on_fault_point(fault_point)

    def pause(self, defers: EventFilter = every_event) -> None:
        """Stop the process, like SIGSTOP, or only the thread whose events `defers` selects."""
        self.paused, self.paused_at = True, self.clock.now
        self.defers = defers

    def has_run_since(self, time_s: float) -> bool:
        """Return whether the process has been running without a pause since then."""
        return self.alive and not self.paused and self.running_since < time_s

    def wake(self) -> None:
        """Resume the process, like SIGCONT. Deferred events run now, in order, before any newer ones."""
        self.paused, self.running_since = False, self.clock.now
        held = self.deferred
        self.deferred = []
        for function, arguments in held:
            self.clock.at(self.clock.now, self, function, *arguments)

    def kill(self) -> None:
        """Kill the process, like SIGKILL."""
        if not self.alive:
            return
        self.alive = self.paused = False
        self.killed_at = self.clock.now
        self.deferred.clear()
        self.ports.clear()
        tasks = self._tasks
        self._tasks = []
        self.run_inside(self._clean_up, tasks)

    def _clean_up(self, tasks: list[asyncio.Task[Any]]) -> None:
        with self.killing():
            _discard_tasks(tasks)


def _discard_tasks(tasks: list[asyncio.Task[Any]]) -> None:
    """Close the tasks of a dead process. Anything that their cleanup code schedules is dropped."""
    for task in tasks:
        work = task.get_coro()
        if task.done() or work is None:
            continue
        task._log_destroy_pending = False  # type: ignore[attr-defined]
        try:
            work.close()
        except* RuntimeError, ValueError, GeneratorExit:
            pass  # the task awaited during cleanup, killed its own process, or was in an empty task group


def resolve_future(future: asyncio.Future[Any], result: Any) -> None:
    """Set a future's result unless the future is already done."""
    if not future.done():
        future.set_result(result)


def fail_future(future: asyncio.Future[Any], error: BaseException) -> None:
    """Set a future's exception unless the future is already done."""
    if not future.done():
        future.set_exception(error)
