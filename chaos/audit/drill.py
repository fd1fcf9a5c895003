"""A drill on any chain: it knows only a stream, an RPC node, and the user's commands that inject and undo a fault."""

from __future__ import annotations

import asyncio
import os
import random
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import msgspec

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.chaos.checking.evaluation import (
    DrillResult,
    check_load_observed,
    evaluate,
    first_sightings,
    longest_silence_ms,
    percentile,
)
from flashblocks.chaos.clients.load import LoadError, LoadGenerator, LoadOptions, LoadTarget
from flashblocks.chaos.clients.subscribers import Subscriber
from flashblocks.chaos.history import (
    DrillAborted,
    DrillStarted,
    FaultInjected,
    FaultLifted,
    FlashblockSeen,
    HistoryEvent,
    ObservationEnded,
    ObservedBlock,
    parse_sealed_block,
)
from flashblocks.chaos.recorder import StreamProgress
from flashblocks.chaos.target import DrillError
from flashblocks.wire.hexadecimal import WireError, quantity, to_int

NAME: Final = "audit"
STEADY_S: Final = 3.0
"""The stream is steady once it has gone this long, which is more than a block, without a pause."""
PAUSE_S: Final = 1.0
OUTAGE_S_MAX: Final = 30.0
"""How long the chain has to get over a fault by itself, before the fault is undone."""
STEADY_S_MAX: Final = 60.0
JITTER_S_MAX: Final = 2.0  # so that the faults hit all parts of a block
SEAL_S_MAX: Final = 60.0
ROUND_S_MAX: Final = OUTAGE_S_MAX + STEADY_S_MAX + JITTER_S_MAX
POLL_S: Final = 0.05
RETRY_S: Final = 0.5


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
        header = DrillStarted(at=time.time(), drill=NAME, count=plan.count, seed=0, tps=plan.tps)
        self.history: list[HistoryEvent] = [header]
        self._plan = plan
        self._target = target
        self._progress = progress
        self._stream = StreamProgress(self.history)
        self._tasks: list[asyncio.Task[Any]] = []

    async def run(self) -> None:
        """Run the rounds, and then read the sealed blocks, also after Ctrl-C. Raises DrillError if it cannot go on."""
        record = self.history.append
        subscriber = Subscriber("stream", self._plan.stream_url, record, frames=False)
        self._tasks = [asyncio.create_task(subscriber.run())]
        if self._target is not None:
            self._tasks.append(asyncio.create_task(LoadGenerator(self._target, self._plan.load, record).run()))
        try:
            await self._run_rounds()
        except asyncio.CancelledError:
            record(DrillAborted(time.time(), "interrupted"))
            await self._finish(STEADY_S)
            raise
        except DrillError as error:
            record(DrillAborted(time.time(), str(error)))
            with suppress(DrillError):
                await self._finish(STEADY_S)
            raise
        await self._finish(SEAL_S_MAX)

    def result(self) -> DrillResult:
        """Evaluate the history. The stream has no epochs, so a fault's gap is its longest time without a flashblock."""
        result = evaluate(self.history)
        runs = [msgspec.structs.replace(run, gap_ms=run.silence_ms) for run in result.runs]
        gaps = sorted(run.gap_ms for run in runs)
        p50, p99, worst = (percentile(gaps, percent) for percent in (50, 99, 100))
        return msgspec.structs.replace(result, runs=runs, gap_ms_p50=p50, gap_ms_p99=p99, gap_ms_max=worst)

    async def _run_rounds(self) -> None:
        self._progress("waiting for a steady stream …")
        if not await self._wait_until_steady(STEADY_S_MAX, lambda: not check_load_observed(self.history)):
            untested = check_load_observed(self.history) if self._stream.newest_seen_at else []
            raise DrillError(untested[0] if untested else f"--stream: no steady stream within {STEADY_S_MAX:.0f} s")
        await asyncio.sleep(self._plan.duration_s)
        for run in range(1, self._plan.count + 1):
            await asyncio.sleep(random.uniform(0, JITTER_S_MAX))
            if not await self._run_round(run):
                reason = f"the stream was not steady {STEADY_S_MAX:.0f} s after fault {run}"
                self.history.append(DrillAborted(time.time(), reason))
                return

    async def _run_round(self, run: int) -> bool:
        """Inject and undo one fault, and return whether the stream is steady again."""
        injected_at = time.time()
        self.history.append(FaultInjected(injected_at, run, "command", "--fault", "", 0))
        try:
            await _run_command("--fault", self._plan.fault)
            await self._wait_until_steady(OUTAGE_S_MAX)
        finally:
            if self._plan.recover:
                await _run_to_end(asyncio.create_task(_run_command("--recover", self._plan.recover)))
                self.history.append(FaultLifted(time.time(), run))
        is_steady = await self._wait_until_steady(STEADY_S_MAX)
        self.history.append(ObservationEnded(time.time(), run))
        gap_ms = longest_silence_ms(first_sightings(self.history), injected_at, time.time())
        self._progress(f"  {run}/{self._plan.count}  longest gap {gap_ms:.0f} ms")
        return is_steady

    async def _wait_until_steady(self, timeout_s: float, is_ready: Callable[[], bool] = lambda: True) -> bool:
        started_at = paused_at = time.time()
        while (now := time.time()) < started_at + timeout_s:
            self._raise_background_error()
            self._stream.update()
            if now - self._stream.newest_seen_at > PAUSE_S:
                paused_at = now
            if self._stream.newest_seen_at - paused_at > STEADY_S and is_ready():
                return True
            await asyncio.sleep(POLL_S)
        return False

    def _raise_background_error(self) -> None:
        for task in self._tasks:
            try:
                if task.done():
                    task.result()
            except WireError as error:
                raise DrillError(f"--stream: a message is not a flashblock: {error}") from None
            except LoadError as error:
                raise DrillError(str(error)) from None

    async def _finish(self, timeout_s: float) -> None:
        """Stop the load and the subscriber, and read every block that was streamed, once the last is sealed."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        numbers = {event.number for event in self.history if isinstance(event, FlashblockSeen)}
        node = RpcClient(self._plan.rpc_url)
        try:
            for number in range(min(numbers, default=1), max(numbers, default=0) + 1):
                if (block := await _read_block(node, number, timeout_s)) is not None:
                    self.history.append(block)
                elif not any(isinstance(event, DrillAborted) for event in self.history):
                    raise DrillError(f"--rpc: the node has no block {number} after {timeout_s:.0f} s")
                else:
                    break
        finally:
            await node.close()


async def _read_block(node: RpcClient, number: int, timeout_s: float) -> ObservedBlock | None:
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        with suppress(RpcRejected, RpcNoResponse, WireError):
            if to_int(await node.call("eth_blockNumber")) >= number:  # above the head, a node may return the open block
                return parse_sealed_block("node", await node.call("eth_getBlockByNumber", quantity(number), False))
        await asyncio.sleep(RETRY_S)
    return None


async def _run_command(option: str, command: str) -> None:
    """Run a shell command in a session of its own, which the terminal's Ctrl-C does not reach."""
    process = await asyncio.create_subprocess_shell(
        command, stdin=asyncio.subprocess.DEVNULL, stdout=sys.stderr.fileno(), start_new_session=True
    )
    try:
        status = await process.wait()
    except asyncio.CancelledError:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGTERM)
        await process.wait()
        raise
    if status:
        raise DrillError(f"the {option} command exited with status {status}")


async def _run_to_end(task: asyncio.Task[None]) -> None:
    """Wait for a task, and pass on a cancellation only after it has ended."""
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await task
        raise
