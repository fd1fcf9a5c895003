"""Run one seeded drill on a cluster: steady state, inject, observe, restore, steady state.

The load generator and the observers run throughout and record the history. `flashblocks.chaos.evaluation` derives the
result from that history alone.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import Callable, Coroutine
from typing import Any

import msgspec

from flashblocks.chaos import faults
from flashblocks.chaos.drill import Drill, FaultContext
from flashblocks.chaos.evaluation import FaultRun, fault_runs
from flashblocks.chaos.expectation import MAY_PAUSE, StreamExpectation
from flashblocks.chaos.faults import Fault
from flashblocks.chaos.history import (
    DrillAborted,
    DrillStarted,
    FaultLifted,
    FlashblockSeen,
    HistoryEvent,
    LeaderObserved,
    ObservationEnded,
    RewindAnnounced,
)
from flashblocks.chaos.rpc_observer import RpcObserver
from flashblocks.chaos.subscribers import Subscriber
from flashblocks.chaos.target import DrillError, DrillTarget

STEADY_FLASHBLOCKS = 8
STEADY_S_MAX = 90.0
NEXT_FLASHBLOCK_S_MAX = 60.0
LEADER_RETAINED_S = 3.0
"""A leader that still leads this long after a fault has survived it.

This exceeds the block time, because a component that flashblocks do not need may only be missed when the block is
sealed.
"""
OBSERVE_S = 2.0
PAUSE_S_MIN = 0.5
PAUSE_S_MAX = 2.5
SETTLE_S_MAX = 60.0
POLL_S = 0.01

LoadFactory = Callable[[Callable[[HistoryEvent], None]], Coroutine[Any, Any, None]]


class DrillOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Number of faults, seed for their timing and victims, and load in transactions per second."""

    count: int = 10
    seed: int = 1
    tps: float = 20.0


class StreamProgress:
    """Tracks the newest flashblock and epoch seen at any proxy by reading a growing history incrementally."""

    def __init__(self, history: list[HistoryEvent]) -> None:
        self._history = history
        self._position = 0
        self._newest = (-1, -1)
        self.epoch = 0
        self.newest_seen_at = 0.0
        """Unix time at which the newest flashblock was first seen."""
        self.epoch_at = 0.0
        """Unix time at which the newest epoch was first seen."""
        self.counts: dict[str, int] = {}

    def update(self) -> None:
        """Process the events appended to the history since the last update."""
        events = self._history[self._position :]
        self._position = len(self._history)
        for event in events:
            if not isinstance(event, FlashblockSeen) or not event.edge:
                continue
            self.counts[event.source] = self.counts.get(event.source, 0) + 1
            if (event.number, event.index) > self._newest:
                self._newest = (event.number, event.index)
                self.newest_seen_at = event.at
            if event.epoch > self.epoch:
                self.epoch = event.epoch
                self.epoch_at = event.at


class DrillRunner:
    """Runs one drill on one cluster, reporting each fault to `print_progress` and recording events in `history`."""

    def __init__(
        self, target: DrillTarget, drill: Drill, options: DrillOptions, print_progress: Callable[[str], None]
    ) -> None:
        self.history: list[HistoryEvent] = []
        self._target = target
        self._drill = drill
        self._options = options
        self._print_progress = print_progress
        self._random = random.Random(options.seed)
        self._stream = StreamProgress(self.history)
        self._background: list[asyncio.Task[Any]] = []
        self._sources: list[str] = []

    async def run(self, load: LoadFactory) -> None:
        """Run the drill. `load(record)` must return a coroutine that sends transactions until it is cancelled.

        Raises:
            DrillError: If the drill had to be aborted. The history then records the reason.
        """
        try:
            await self._run(load)
        except DrillError as error:
            self.history.append(DrillAborted(time.time(), str(error)))
            raise

    async def _run(self, load: LoadFactory) -> None:
        options = self._options
        drill = self._drill
        self.history.append(
            DrillStarted(
                at=time.time(),
                drill=drill.name,
                count=options.count,
                seed=options.seed,
                tps=options.tps,
                expect=drill.expect,
                bound=drill.bound,
            )
        )
        observers = self._create_observers()
        self._background = [asyncio.create_task(observer) for observer in observers]
        self._background.append(asyncio.create_task(load(self.history.append)))
        try:
            await self._target.wait_for_groups(STEADY_S_MAX)  # a newly started cluster may still have groups starting
            for number in range(1, options.count + 1):
                since = len(self.history)
                await self._wait_for_steady_state()
                await self._run_fault(number, since)
            await self._wait_for_steady_state()
            first, last = await self._wait_until_sealed()
        finally:
            for task in self._background:
                task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.gather(*self._background, return_exceptions=True)
        await self._read_chain(first, last)

    def _create_observers(self) -> list[Coroutine[Any, Any, None]]:
        """Create observers for every proxy (JSON and binary frames), every conductor's stream and every rpc-node."""
        endpoints = self._target.endpoints()
        record = self.history.append
        observers: list[Coroutine[Any, Any, None]] = []
        for number, url in enumerate(endpoints["stream"]):
            for kind in ("text", "frames"):
                name = f"proxy-{number} {kind}"
                self._sources.append(name)
                observers.append(Subscriber(name, f"{url}?announce=true", record, frames=kind == "frames").run())
        for group in endpoints["groups"]:
            url = group["actors"]["conductor"]["ws"]
            observers.append(Subscriber(f"{group['name']}/conductor", url, record, frames=True, edge=False).run())
        for node in endpoints["rpc_nodes"]:
            observers.append(RpcObserver(node["name"], node["http"], node["ws"], record).run())
        return observers

    async def _run_fault(self, number: int, since: int) -> None:
        """Run one fault through to recovery.

        `since` is the history index at which the preceding steady state starts.
        """
        group, status = await self._target.wait_for_leader(STEADY_S_MAX)
        followers = [one for one in self._target.groups() if one["name"] != group["name"]]
        fault = self._drill.fault(FaultContext(self._target, group, followers, self._random))
        self.history.append(LeaderObserved(time.time(), number, group["name"], int(status["epoch"]), False))
        try:
            self._stream.update()
            epoch_before = self._stream.epoch
            await fault.prepare()
            injected_at = time.time()
            self.history.extend(faults.fault_events(fault, number, injected_at))
            await self._inject_and_observe(number, fault, injected_at, epoch_before)
            self.history.extend(await fault.recovered(number))
        finally:
            fault.abandon()
        self._print_run(next(fault_runs(self.history[since:], self._drill.expect)))

    async def _inject_and_observe(self, number: int, fault: Fault, injected_at: float, epoch_before: int) -> None:
        expect = self._drill.expect
        injected = asyncio.create_task(fault.inject())
        try:
            if expect in MAY_PAUSE:
                await self._wait_for_next_flashblock(injected_at, epoch_before)
                await injected
                await self._end_observation(number)
                await _sleep_until(injected_at + fault.hold_s)
                await self._lift(number, fault)
                return
            await injected
            await _sleep_until(injected_at + max(fault.hold_s, OBSERVE_S))
            lifted = await self._lift(number, fault)
            if expect is StreamExpectation.HALTS:
                await self._wait_for_next_flashblock(lifted, epoch_before)
            else:
                await _sleep_until(lifted + OBSERVE_S)
            await self._end_observation(number)
        finally:
            injected.cancel()

    async def _lift(self, number: int, fault: Fault) -> float:
        """Undo the fault and return the Unix time at which that started."""
        at = time.time()
        await fault.lift()
        self.history.append(FaultLifted(at, number))
        return at

    async def _end_observation(self, number: int) -> None:
        group, status = await self._target.wait_for_leader(STEADY_S_MAX)
        now = time.time()
        self.history.append(LeaderObserved(now, number, group["name"], int(status["epoch"]), True))
        self.history.append(ObservationEnded(now, number))

    async def _wait_for_next_flashblock(self, since: float, epoch_before: int) -> None:
        """Wait until the stream resumes after `since`, either in a new epoch or lastingly in the old one."""
        stream = self._stream
        deadline = time.monotonic() + NEXT_FLASHBLOCK_S_MAX
        first = 0.0
        while time.monotonic() < deadline:
            stream.update()
            if stream.epoch > epoch_before and stream.epoch_at > since:
                return
            if stream.newest_seen_at > since:
                first = first or stream.newest_seen_at
            if first and time.time() - since > LEADER_RETAINED_S and await self._target.active_leader() is not None:
                return
            await asyncio.sleep(POLL_S)
        raise DrillError(f"no flashblock within {NEXT_FLASHBLOCK_S_MAX:.0f} s")

    async def _wait_for_steady_state(self) -> None:
        """Wait until every proxy subscriber has received new flashblocks, then pause for a seeded random time."""
        stream = self._stream
        deadline = time.monotonic() + STEADY_S_MAX
        stream.update()
        stream.counts = dict.fromkeys(self._sources, 0)
        while True:
            for task in self._background:
                if task.done():
                    # re-raise the exception of a crashed observer or load generator, which ends the drill
                    task.result()
            stream.update()
            if min(stream.counts.values()) >= STEADY_FLASHBLOCKS:
                break
            if time.monotonic() > deadline:
                raise DrillError(
                    f"the stream is not steady; flashblocks per subscriber in {STEADY_S_MAX:.0f} s: {stream.counts}"
                )
            await asyncio.sleep(5 * POLL_S)
        await asyncio.sleep(self._random.uniform(PAUSE_S_MIN, PAUSE_S_MAX))

    async def _wait_until_sealed(self) -> tuple[int, int]:
        """Wait until every node has sealed the last streamed block, and return the range of blocks to read."""
        numbers = [event.number for event in self.history if isinstance(event, FlashblockSeen) and event.edge]
        rebuilt = [event.number + 1 for event in self.history if isinstance(event, RewindAnnounced)]
        first = min(numbers + rebuilt)
        last = max(numbers)
        deadline = time.monotonic() + SETTLE_S_MAX
        heads: dict[str, int | None] = {}
        while time.monotonic() < deadline:
            heads = {source: await self._target.head(url) for source, url in self._nodes()}
            if all(head is not None and head >= last for head in heads.values()):
                return first, last
            await asyncio.sleep(10 * POLL_S)
        raise DrillError(f"not every node has block {last} after {SETTLE_S_MAX:.0f} s; heads: {heads}")

    async def _read_chain(self, first: int, last: int) -> None:
        for source, url in self._nodes():
            self.history.extend(await self._target.read_blocks(source, url, first, last))

    def _nodes(self) -> list[tuple[str, str]]:
        endpoints = self._target.endpoints()
        nodes = [
            (f"{group['name']}/{actor}", group["actors"][actor]["rpc"])
            for group in endpoints["groups"]
            for actor in ("fallback-el", "builder")
        ]
        return nodes + [(node["name"], node["http"]) for node in endpoints["rpc_nodes"]]

    def _print_run(self, run: FaultRun) -> None:
        self._print_progress(
            f"{run.run:3}/{self._options.count}  {run.fault} {'/'.join(filter(None, (run.group, run.actor)))}  "
            f"leader {run.leader} → {run.new_leader} (epoch {run.epoch})  "
            f"next flashblock {run.gap_ms:.0f} ms  back in sync {run.restored_ms:.0f} ms"
        )


async def _sleep_until(at: float) -> None:
    await asyncio.sleep(max(0.0, at - time.time()))
