"""Watches the running cluster while somebody looks at the page, and tells what happens; without a page it does nothing.

Cheap things are asked often – the public stream is read, processes are looked at in /proc –, dear ones seldom: what a
component says of itself, over HTTP.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Callable, Mapping
from typing import Any

from flashblocks.actors.hosts.signals import is_remote_pid
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse
from flashblocks.chaos.subscribers import stream_messages, to_seen_event
from flashblocks.chaos.target import ClusterClient
from flashblocks.cli.page.checking import Checking
from flashblocks.cli.page.promises import Promises
from flashblocks.cli.snapshot import GOOD, components, grade, health, role
from flashblocks.page.event_log import EventLog
from flashblocks.page.events import (
    ComponentStateEvent,
    Event,
    FlashblockEvent,
    GapEvent,
    LatencyEvent,
    LeaderEvent,
    MonitoringEvent,
    RewindEvent,
)
from flashblocks.wire.engine import DEPOSIT_PREFIX
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.frames import AnnounceGapFrame, FlashblockFrame, RewindFrame

PROCESSES_EVERY_S = 0.5
STATUS_EVERY_S = 5.0
LATENCY_EVERY_S = 2.0
RETRY_S = 0.1
SENT_TO_PRECONFIRMED = re.compile(
    rb'^flashblocks_stage_seconds_(sum|count)\{stage="send to preconfirmed"\} ([0-9.e+-]+)', re.MULTILINE
)
INTERNAL_ERRORS = re.compile(rb'^flashblocks_rpc_errors_total\{code="-32603"\} ([0-9.e+]+)', re.MULTILINE)
WELL, UNWELL, HUNG, DOWN, STARTING = "well", "unwell", "hung", "down", "starting"


class Watcher:
    """Tells every event while it is on; the chronicle is what was told."""

    def __init__(self, target: ClusterClient, chronicle: EventLog, tell: Callable[[Event], None]) -> None:
        self._target, self._chronicle, self._tell = target, chronicle, tell
        self._promises = Promises()
        self._internal_errors = self._connections = 0
        self._tasks = asyncio.TaskGroup()
        self._epoch = 0
        self._said: dict[str, tuple[int, dict[str, Any] | None]] = {}  # by component: whose words (pid), and which
        self._pids: dict[str, int] = {}
        self._errors: dict[str, int] = {}
        self._latency: dict[str, tuple[float, float]] = {}

    async def run(self) -> None:
        """Watch until cancelled."""
        self._pids.clear()
        self._tell(MonitoringEvent(time.time(), True))
        checking = Checking(self._target, self._promises, self._tell)
        try:
            async with asyncio.TaskGroup() as self._tasks:
                for loop in (self._stream(), self._processes(), self._statuses(), self._latencies()):
                    self._tasks.create_task(loop)
                errors = lambda: self._internal_errors  # noqa: E731
                self._tasks.create_task(checking.run(self._majority, errors))
        finally:
            self._tell(MonitoringEvent(time.time(), False))

    def _majority(self) -> bool:
        """Whether most conductors are neither dead nor stopped."""
        names = [f"{group['name']}/conductor" for group in self._target.groups()]
        said = [self._chronicle.latest("component", name) for name in names]
        return (
            sum(isinstance(each, ComponentStateEvent) and each.state not in (DOWN, HUNG) for each in said)
            > len(names) // 2
        )

    async def _stream(self) -> None:
        streams = self._target.endpoints()["stream"]

        def on_link(up: bool) -> None:
            self._connections += up  # each begins where the stream is: for the checker it is another subscriber

        async for frame in stream_messages(streams, on_link=on_link):
            at = time.time()
            if isinstance(frame, AnnounceGapFrame):
                self._tell(GapEvent(at, frame.number, frame.index_from, frame.index_to))
            elif isinstance(frame, RewindFrame) and 0 < self._epoch < frame.epoch:  # older ones are only repeated
                self._tell(RewindEvent(at, frame.number, frame.reason))
                self._promises.begin_anew()
            elif isinstance(frame, FlashblockFrame):
                self._flashblock(at, frame)

    def _flashblock(self, at: float, frame: FlashblockFrame) -> None:
        base, diff = (body := decode_body(frame.body)).base, body.diff
        users = sum(raw[:1] != DEPOSIT_PREFIX for raw in diff.transactions)  # the others are the protocol's own
        gas_limit, place = base.gas_limit if base is not None else 0, (frame.epoch, frame.number, frame.index)
        self._tell(FlashblockEvent(at, *place, users, diff.gas_used, gas_limit, body.whole))
        self._promises.note(to_seen_event(at, f"subscriber {self._connections}", frame, True))
        if frame.epoch > self._epoch:
            self._epoch = frame.epoch
            self._tasks.create_task(self._who_leads(at, frame.epoch))

    async def _who_leads(self, at: float, epoch: int) -> None:
        """Ask the conductors who claimed this epoch, until one knows."""
        while self._epoch == epoch:
            for group in self._target.groups():
                status = await self._target.status(group["actors"]["conductor"]["rpc"])
                if status is not None and status["epoch"] == epoch:
                    self._tell(LeaderEvent(at, status["owner"], epoch))
                    return
            await asyncio.sleep(RETRY_S)

    async def _processes(self) -> None:
        """Notice who is dead or stopped within half a second, without asking anybody."""
        while True:
            endpoints = self._target.endpoints()
            for instance, component, entry, _ in components(endpoints):
                self._look_at(f"{instance}/{component}", int(entry["pid"] or 0))
            await asyncio.sleep(PROCESSES_EVERY_S)

    async def _statuses(self) -> None:
        """Ask every component how it is, one after the other, so that the machine does not notice."""
        asked = list(components(self._target.endpoints()))
        await asyncio.gather(*(self._ask(*each) for each in asked))  # but who opens the page does not want to wait
        while True:
            asked = list(components(self._target.endpoints()))
            pause_s = STATUS_EVERY_S / (len(asked) + 1)
            await asyncio.sleep(pause_s)
            for each in asked:
                await self._ask(*each)
                await asyncio.sleep(pause_s)

    async def _ask(self, instance: str, component: str, entry: Mapping[str, Any], url: str) -> None:
        pid = int(entry["pid"] or 0)
        if process_state(pid) == WELL:
            said = await self._target.status(url, component)
            self._said[f"{instance}/{component}"] = (pid, said)
            self._look_at(f"{instance}/{component}", pid)

    def _look_at(self, name: str, pid: int) -> None:
        state, words = judged(process_state(pid), pid, *self._said.get(name, (0, None)))
        before = self._chronicle.latest("component", name)
        if self._pids.setdefault(name, pid) != pid:
            self._pids[name] = pid
            if (
                isinstance(before, ComponentStateEvent) and before.state != DOWN
            ):  # dead and started again between two looks
                self._tell(ComponentStateEvent(time.time(), name, DOWN, "no such process"))
        if not isinstance(before, ComponentStateEvent) or (before.state, before.words) != (state, words):
            self._tell(ComponentStateEvent(time.time(), name, state, words))

    async def _latencies(self) -> None:
        """How long it took from send to preconfirmation, as the rpc-nodes count it."""
        while True:
            for node in self._target.endpoints()["rpc_nodes"]:
                try:
                    _, metrics = await self._target.client(node["http"]).get("/metrics")
                except RpcNoResponse:
                    continue
                internal = sum(int(float(count)) for count in INTERNAL_ERRORS.findall(metrics))
                before = self._errors.setdefault(node["name"], internal)
                self._internal_errors += max(0, internal - before)
                self._errors[node["name"]] = internal
                found = {name: float(value) for name, value in SENT_TO_PRECONFIRMED.findall(metrics)}
                now = found.get(b"sum", 0.0), found.get(b"count", 0.0)
                seconds, count = self._latency.get(node["name"], now)
                self._latency[node["name"]] = now
                if now[1] > count:
                    fresh = int(now[1] - count)
                    self._tell(LatencyEvent(time.time(), fresh, round((now[0] - seconds) / fresh * 1000, 1)))
            await asyncio.sleep(LATENCY_EVERY_S)


def process_state(pid: int) -> str:
    """`DOWN`, `HUNG` (stopped by a signal) or `WELL`, as the kernel says; far processes and unknown ones are well."""
    if pid <= 0 or is_remote_pid(pid):
        return WELL
    try:
        with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
            state = file.read().rpartition(b") ")[2][:1]
    except OSError:
        return DOWN
    return {b"T": HUNG, b"Z": DOWN}.get(state, WELL)


def judged(process: str, pid: int, said_by: int, status: Mapping[str, Any] | None) -> tuple[str, str]:
    """State and words of a component: a dead or stopped process says nothing, a new one has not spoken yet."""
    if process != WELL:
        return process, "no such process" if process == DOWN else "stopped"
    if said_by != pid:
        return STARTING, "starting"
    if status is None:
        return UNWELL, "does not answer"
    words = " ".join(word for word in (role(status), health(status)) if word)
    return WELL if grade(status) == GOOD else UNWELL, words or "serves"
