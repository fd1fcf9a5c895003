"""A drill on any chain: it knows only a stream, an RPC node, and the user's commands that inject and undo a fault."""

import asyncio
import random
import time
from collections.abc import Callable
from itertools import pairwise
from typing import Any, Final

import msgspec

from flashblocks.actors.cluster.reaper import identify_process
from flashblocks.actors.cluster.undo import Undo
from flashblocks.actors.links.websocket.stream_check import NotAStream
from flashblocks.chaos.audit.auditor import Audit
from flashblocks.chaos.audit.collector import SEAL_S_MAX, collect, finish
from flashblocks.chaos.audit.commands import ShellCommand, recover_after_exit
from flashblocks.chaos.checking.evaluation import (
    INCLUSION_DEADLINE_S,
    INTERRUPTED,
    DrillResult,
    check_load_observed,
    evaluate,
    first_sightings,
    longest_silence_ms,
    percentile,
)
from flashblocks.chaos.clients.load import LoadError, LoadGenerator, LoadOptions, LoadTarget
from flashblocks.chaos.history import (
    DrillAborted,
    DrillStarted,
    EvidenceMissing,
    FaultInjected,
    FaultLifted,
    HistoryEvent,
    ObservationEnded,
    ObservedBlock,
    TransactionAcknowledged,
)
from flashblocks.chaos.recorder import StreamProgress
from flashblocks.chaos.target import DrillError
from flashblocks.wire.urls import redact_secrets

NAME: Final = "audit"
ANSWER_S_MAX: Final = 15.0
"""How long the stream and the node have for their first answer."""
STEADY_S: Final = 3.0
"""The stream is steady once it has gone this long, which is more than a block, without a pause."""
PAUSE_S: Final = 1.0
PAUSE_INTERVALS: Final = 2.5
"""On a stream whose flashblocks are far apart, a pause is this many of its usual intervals instead of `PAUSE_S`."""
OUTAGE_S_MAX: Final = 30.0
"""How long the chain has to get over a fault by itself, before the fault is undone."""
STEADY_S_MAX: Final = 60.0
JITTER_S_MAX: Final = 2.0  # so that the faults hit all parts of a block
ROUND_S_MAX: Final = OUTAGE_S_MAX + STEADY_S_MAX + JITTER_S_MAX
POLL_S: Final = 0.05


class AuditPlan(msgspec.Struct, frozen=True, kw_only=True):
    """What to watch and what to do: `count` rounds of `fault` and `recover`, or only the load for `duration_s`."""

    stream_url: str
    rpc_url: str
    tps: float
    fault: str = ""
    recover: str = ""
    count: int = 0
    duration_s: float = 0.0

    @property
    def load(self) -> LoadOptions:
        """The load, whose duration is a limit. The drill normally ends it earlier."""
        duration_s = STEADY_S_MAX + self.duration_s + self.count * ROUND_S_MAX
        return LoadOptions(tps=self.tps, duration_s=duration_s, resends=True)


class AuditDrill:
    """Records one history. `target` is None for a drill that checks only other people's transactions."""

    def __init__(self, plan: AuditPlan, target: LoadTarget | None, progress: Callable[[str], None]) -> None:
        header = DrillStarted(
            at=time.time(), drill=NAME, count=plan.count, seed=0, tps=plan.tps, needs_transactions=bool(plan.fault)
        )
        self.history: list[HistoryEvent] = [header]
        self.has_started = False
        """Whether the stream and the node have answered."""
        self.remaining_fault = ""
        """Why the last fault was not undone, if there is a `recover` command."""
        self.needed_recovery: list[int] = []
        """The faults after which the stream did not resume by itself."""
        self._plan = plan
        self._target = target
        self._progress = progress
        self._audit = Audit("the stream", header.at, self.history.append)
        self._stream = StreamProgress(self.history)
        self._pause_s = PAUSE_S
        self._tasks: list[asyncio.Task[Any]] = []
        self._load: asyncio.Task[Any] | None = None
        self._undo = Undo()

    async def run(self, stop: asyncio.Event, abandon: asyncio.Event) -> None:
        """Run the rounds until `stop`, and then wait for the last blocks. The history says what went wrong.

        A running `recover` command is awaited even after `stop`, until `abandon`.
        """
        self._stop, self._abandon = stop, abandon
        self._tasks = [asyncio.create_task(collect(self._plan.stream_url, self._plan.rpc_url, self._audit))]
        try:
            try:
                await self._run_rounds()
                await self._wait_for_load()
            except DrillError as error:
                self.history.append(EvidenceMissing(time.time(), str(error)))
            if not self.has_started:
                return
            if self._load is not None:
                _cancel_once(self._load)
            self._tasks.append(finishing := asyncio.create_task(finish(self._audit)))
            stopped_at = time.monotonic()
            while not finishing.done() and not abandon.is_set() and time.monotonic() < stopped_at + STEADY_S:
                stopped_at = stopped_at if stop.is_set() else time.monotonic()
                await asyncio.sleep(POLL_S)
        finally:
            for task in self._tasks:
                _cancel_once(task)
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def result(self) -> DrillResult:
        """Evaluate the history. The stream has no epochs, so a fault's gap is its longest time without a flashblock."""
        result = evaluate(self.history)
        runs = [msgspec.structs.replace(run, gap_ms=run.silence_ms) for run in result.runs]
        gaps = sorted(run.gap_ms for run in runs)
        p50, p99 = (percentile(gaps, percent) for percent in (50, 99))
        worst = max(gaps, default=self._audit.stats(time.time()).longest_silence_ms)
        silence_ms = worst if result.longest_silence_ms is None else result.longest_silence_ms
        return msgspec.structs.replace(
            result, runs=runs, gap_ms_p50=p50, gap_ms_p99=p99, gap_ms_max=worst, longest_silence_ms=silence_ms
        )

    async def _run_rounds(self) -> None:
        await self._wait_until_ready()
        await self._wait(self._plan.duration_s)
        for run in range(1, self._plan.count + 1):
            await self._wait_for_node()
            await self._wait(random.uniform(0, JITTER_S_MAX))
            if not await self._run_round(run):
                reason = f"the stream was not steady {STEADY_S_MAX:.0f} s after fault {run}"
                self.history.append(DrillAborted(time.time(), reason))
                return

    async def _wait_until_ready(self) -> None:
        """Wait for the stream and the node, then start the load and wait for it. Raises DrillError."""
        audit = self._audit
        self._progress("waiting for a steady stream …")
        if not await self._wait(ANSWER_S_MAX, lambda: audit.head is not None):
            raise DrillError(f"--rpc: the node does not serve its latest block: {audit.rpc_error or 'timed out'}")
        if not await self._wait(ANSWER_S_MAX, lambda: audit.last is not None):
            raise DrillError(f"--stream: {audit.stream_error or f'no flashblock within {ANSWER_S_MAX:.0f} s'}")
        self.has_started = True
        if self._target is not None:
            self._load = asyncio.create_task(LoadGenerator(self._target, self._plan.load, self.history.append).run())
            self._tasks.append(self._load)
        await self._wait(STEADY_S_MAX, lambda: len(first_sightings(self.history)) > 5)
        intervals = sorted(after.at - before.at for before, after in pairwise(first_sightings(self.history)))
        self._pause_s = max(PAUSE_S, PAUSE_INTERVALS * percentile(intervals, 50))
        if not await self._wait_until_steady(STEADY_S_MAX, lambda: not check_load_observed(self.history)):
            problems = [*check_load_observed(self.history), f"--stream: no steady stream within {STEADY_S_MAX:.0f} s"]
            raise DrillError(problems[0])

    async def _wait_for_node(self) -> None:
        """Wait until the node serves the block before the open one, so that no fault runs that cannot be checked."""
        assert self._audit.last is not None
        number = self._audit.last.number - 1
        if not await self._wait(SEAL_S_MAX, lambda: (self._audit.head or 0) >= number):
            raise DrillError(
                f"--rpc: the node has no block {number} after {SEAL_S_MAX:.0f} s; is it on the same chain?"
            )

    async def _run_round(self, run: int) -> bool:
        """Inject and undo one fault, and return whether the stream is steady again."""
        injected_at = time.time()
        self.history.append(FaultInjected(injected_at, run, "command", "--fault", "", 0))
        try:
            await self._inject()
            has_resumed = await self._wait_until_steady(OUTAGE_S_MAX)
        finally:
            if self._plan.recover:
                await self._recover(run)
            self._undo.dismiss()
        if self.remaining_fault:
            raise DrillError(self.remaining_fault)
        is_steady = await self._wait_until_steady(STEADY_S_MAX)
        self.history.append(ObservationEnded(time.time(), run))
        gap_ms = longest_silence_ms(first_sightings(self.history), injected_at, time.time())
        self._progress(f"  {run}/{self._plan.count}  longest gap {gap_ms:.0f} ms")
        if is_steady and not has_resumed and self._plan.recover:
            self.needed_recovery.append(run)
        return is_steady

    async def _inject(self) -> None:
        def arm(pid: int) -> None:
            self._undo.arm(recover_after_exit, self._plan.recover, identify_process(pid))

        command = ShellCommand(self._plan.fault, self._show_output, arm)
        try:
            status = await _wait_for_command(command, self._stop)
        finally:
            await command.terminate()
        if status != 0:
            raise DrillError(INTERRUPTED if status is None else f"the --fault command exited with status {status}")

    async def _recover(self, run: int) -> None:
        self.remaining_fault = "the --recover command did not start"
        command = ShellCommand(self._plan.recover, self._show_output)
        self._undo.dismiss()  # the command completes without this process
        status = await _wait_for_command(command, self._abandon)
        if status is None:
            self.remaining_fault = f"the --recover command is still running, as process {command.pid}"
        elif status:
            self.remaining_fault = f"the --recover command exited with status {status}"
        else:
            self.remaining_fault = ""
            self.history.append(FaultLifted(time.time(), run))

    def _show_output(self, line: str) -> None:
        self._progress(redact_secrets(line, [self._plan.stream_url, self._plan.rpc_url]))

    async def _wait_for_load(self) -> None:
        """Stop sending, and wait until every accepted transaction is sealed or overdue."""
        if self._load is None:
            return
        self._load.cancel()
        unsealed = {event.transaction for event in self.history if isinstance(event, TransactionAcknowledged)}
        position = 0

        def is_sealed() -> bool:
            nonlocal position
            events, position = self.history[position:], len(self.history)
            unsealed.difference_update(*(event.transactions for event in events if isinstance(event, ObservedBlock)))
            return not unsealed

        await self._wait(INCLUSION_DEADLINE_S + POLL_S, is_sealed)

    async def _wait_until_steady(self, timeout_s: float, is_ready: Callable[[], bool] = lambda: True) -> bool:
        paused_at = time.time()

        def is_steady() -> bool:
            nonlocal paused_at
            self._stream.update()
            if time.time() - self._stream.newest_seen_at > self._pause_s:
                paused_at = time.time()
            return self._stream.newest_seen_at - paused_at > STEADY_S and is_ready()

        return await self._wait(timeout_s, is_steady)

    async def _wait(self, timeout_s: float, condition: Callable[[], bool] = lambda: False) -> bool:
        """Return whether `condition` became true in time. Raises DrillError after `stop`, or if the load fails."""
        deadline = time.monotonic() + timeout_s
        while True:
            if self._stop.is_set():
                raise DrillError(INTERRUPTED)
            try:
                for task in self._tasks:
                    if task.done() and not task.cancelled():
                        task.result()
            except LoadError as error:
                raise DrillError(str(error)) from None
            except NotAStream as error:
                raise DrillError(f"--stream: {error}") from None
            self._audit.evaluate(time.time())
            if (is_true := condition()) or time.monotonic() >= deadline:
                return is_true
            await asyncio.sleep(POLL_S)


def _cancel_once(task: asyncio.Task[Any]) -> None:
    """Cancel a task, unless it is already cleaning up after a cancellation."""
    if not task.cancelling():
        task.cancel()


async def _wait_for_command(command: ShellCommand, until: asyncio.Event) -> int | None:
    """Return a command's exit status, or None if the event is set first."""
    waiting, giving_up = asyncio.create_task(command.wait()), asyncio.create_task(until.wait())
    try:
        await asyncio.wait([waiting, giving_up], return_when=asyncio.FIRST_COMPLETED)
        return waiting.result() if waiting.done() else None
    finally:
        waiting.cancel()
        giving_up.cancel()
