"""Monitors the running cluster and publishes events while a browser has the live page open.

Cheap sources (the public stream, process states in /proc) are read continuously or often. Component status over HTTP
costs more and is polled less often.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable

import psutil

from flashblocks.actors.cluster.endpoints import ComponentEntry
from flashblocks.actors.cluster.status import NO_STATUS, Status
from flashblocks.actors.hosts.remote_signals import is_remote_pid
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.links.stream_reader import stream_messages
from flashblocks.chaos.clients.node import public_url
from flashblocks.chaos.clients.rpc_observer import RpcObserver
from flashblocks.chaos.clients.subscribers import to_seen_event
from flashblocks.chaos.target import DrillError, DrillTarget
from flashblocks.cli.page.guarantees import GuaranteeTracker
from flashblocks.cli.status.snapshot import GOOD, health, health_grade, role
from flashblocks.page import events
from flashblocks.page.event_log import EventLog
from flashblocks.page.events import GuaranteeEvent
from flashblocks.tracing.names import CAUSE_START
from flashblocks.wire.engine import DEPOSIT_PREFIX
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.frames import AnnounceGapFrame, FlashblockFrame, RewindFrame

PROCESS_POLL_INTERVAL_S = 0.5
STATUS_POLL_INTERVAL_S = 5.0
LATENCY_POLL_INTERVAL_S = 2.0
RETRY_S = 0.1
CAUSE_POLLS_MAX = 100
SENT_TO_PRECONFIRMED = re.compile(
    rb'^flashblocks_stage_seconds_(sum|count)\{stage="send to preconfirmed"\} ([0-9.e+-]+)', re.MULTILINE
)
INTERNAL_ERRORS = re.compile(rb'^flashblocks_rpc_errors_total\{code="-32603"\} ([0-9.e+]+)', re.MULTILINE)
HEALTHY = "well"
UNHEALTHY = "unwell"
HUNG = "hung"
DOWN = "down"
STARTING = "starting"
GUARANTEE_POLL_INTERVAL_S = 4.0
LAG_BLOCKS_MAX = 64
"""Older blocks are not fetched from a node that has fallen behind."""


class GuaranteePoller:
    """Fetches blocks and evaluates the cluster's guarantees every few seconds."""

    def __init__(
        self,
        target: DrillTarget,
        guarantees: GuaranteeTracker,
        publish: Callable[[GuaranteeEvent], None],
        platform: Platform,
    ) -> None:
        self._target = target
        self._guarantees = guarantees
        self._publish = publish
        self._platform = platform
        self._clock = platform.schedule_time

    async def run(self, majority: Callable[[], bool], errors: Callable[[], int]) -> None:
        """Poll the nodes and publish guarantee changes until cancelled."""
        endpoints = self._target.endpoints()
        observers = [
            RpcObserver(node.name, public_url(node.http), node.ws, self._guarantees.record, self._platform)
            for node in endpoints.rpc_nodes
        ]
        nodes = {group.name: group.actors["fallback-el"].rpc for group in endpoints.groups}
        nodes |= {node.name: public_url(node.http) for node in endpoints.rpc_nodes}
        try:
            while True:
                await asyncio.sleep(GUARANTEE_POLL_INTERVAL_S)
                if self._guarantees.newest:
                    await asyncio.gather(*(self._fetch_blocks(name, url) for name, url in nodes.items()))
                    await asyncio.gather(*(observer.read() for observer in observers), return_exceptions=True)
                for event in self._guarantees.evaluate(self._clock(), majority=majority(), internal_errors=errors()):
                    self._publish(event)
        finally:
            await asyncio.gather(*(observer.close() for observer in observers))

    async def _fetch_blocks(self, name: str, url: str) -> None:
        """Fetch the blocks that a node has sealed since the last poll. A dead or lagging node is retried next time."""
        last = self._guarantees.newest - 1
        seen = max(self._guarantees.first, last - LAG_BLOCKS_MAX)
        first = max(seen, self._guarantees.read_up_to.get(name, 0) + 1)
        try:
            for block in await self._target.read_blocks(name, url, first, last):
                self._guarantees.record(block)
        except (DrillError, RpcRejected, RpcNoResponse):
            return


class ClusterMonitor:
    """Publishes cluster events while it runs, and reads previously published state from the event log."""

    def __init__(
        self, target: DrillTarget, event_log: EventLog, publish: Callable[[events.Event], None], platform: Platform
    ) -> None:
        self._target = target
        self._event_log = event_log
        self._publish = publish
        self._platform = platform
        self._clock = platform.schedule_time
        self._guarantees = GuaranteeTracker()
        self._internal_errors = self._connections = 0
        self._tasks = asyncio.TaskGroup()
        self._epoch = 0
        self._last_status: dict[str, tuple[int, Status | None]] = {}  # (pid, status) by component
        self._pids: dict[str, int] = {}
        self._errors: dict[str, int] = {}
        self._latency: dict[str, tuple[float, float]] = {}

    async def run(self) -> None:
        """Monitor the cluster until cancelled."""
        self._pids.clear()
        self._guarantees.reset()
        self._publish(events.MonitoringEvent(self._clock(), True))
        poller = GuaranteePoller(self._target, self._guarantees, self._publish, self._platform)
        try:
            async with asyncio.TaskGroup() as self._tasks:
                for loop in (
                    self._follow_stream(),
                    self._poll_processes(),
                    self._poll_statuses(),
                    self._poll_latencies(),
                ):
                    self._tasks.create_task(loop)
                errors = lambda: self._internal_errors  # noqa: E731
                self._tasks.create_task(poller.run(self._has_quorum, errors))
        finally:
            self._publish(events.MonitoringEvent(self._clock(), False))

    def _has_quorum(self) -> bool:
        """Return whether a majority of the conductors are neither dead nor suspended."""
        names = [f"{group.name}/conductor" for group in self._target.groups()]
        states = [self._event_log.latest("component", name) for name in names]
        return (
            sum(isinstance(each, events.ComponentStateEvent) and each.state not in (DOWN, HUNG) for each in states)
            > len(names) // 2
        )

    async def _follow_stream(self) -> None:
        streams = self._target.endpoints().stream

        def on_link(up: bool) -> None:
            # The position may have expired during a reconnect, so the checker treats it as a new subscriber.
            self._connections += up

        rewind_epoch = 0
        async for frame in stream_messages(streams, resume=True, on_link=on_link, platform=self._platform):
            at = self._clock()
            if isinstance(frame, AnnounceGapFrame):
                self._publish(events.GapEvent(at, frame.number, frame.index_from, frame.index_to))
            elif isinstance(frame, RewindFrame) and frame.epoch > rewind_epoch:
                rewind_epoch = frame.epoch
                if 0 < self._epoch <= frame.epoch:  # rewinds from older epochs are only replays
                    self._publish(events.RewindEvent(at, frame.number, frame.reason))
                    self._guarantees.reset()
            elif isinstance(frame, FlashblockFrame):
                self._on_flashblock(at, frame)

    def _on_flashblock(self, at: float, frame: FlashblockFrame) -> None:
        base, diff = (body := decode_body(frame.body)).base, body.diff
        users = sum(raw[:1] != DEPOSIT_PREFIX for raw in diff.transactions)  # deposits are not user transactions
        gas_limit = base.gas_limit if base is not None else 0
        place = (frame.epoch, frame.number, frame.index)
        self._publish(events.FlashblockEvent(at, *place, users, diff.gas_used, gas_limit, body.whole))
        self._guarantees.record(to_seen_event(at, f"subscriber {self._connections}", frame, True))
        if frame.epoch > self._epoch:
            self._epoch = frame.epoch
            self._tasks.create_task(self._find_leader(at, frame.epoch))

    async def _find_leader(self, at: float, epoch: int) -> None:
        """Poll the conductors until one reports the leader of `epoch`, then publish it."""
        while self._epoch == epoch:
            for group in self._target.groups():
                status = await self._target.conductor_status(group)
                if status is not None and status.epoch == epoch:
                    self._publish(events.LeaderEvent(at, status.owner, epoch))
                    await self._find_cause(status.owner, epoch)
                    return
            await asyncio.sleep(RETRY_S)

    async def _find_cause(self, leader: str, epoch: int) -> None:
        """Publish why `leader` took over, which it reports once it has committed a flashblock of its own.

        An earlier takeover is published too: after a rewind, it is still the last one.
        """
        urls = {group.name: group.conductor.rpc for group in self._target.groups()}
        reported_epoch = None
        for _ in range(CAUSE_POLLS_MAX):
            if self._epoch != epoch or leader not in urls:
                return
            failover = (await self._target.status(urls[leader]) or NO_STATUS).last_failover
            if failover is not None and failover.epoch != reported_epoch:
                reported_epoch = failover.epoch
                took_ms = None if failover.cause == CAUSE_START else failover.took_ms
                cause = (failover.failed_component, failover.reason, failover.trace_id, took_ms)
                self._publish(events.FailoverCauseEvent(self._clock(), reported_epoch, *cause))
            if reported_epoch == epoch:
                return
            await asyncio.sleep(RETRY_S)

    async def _poll_processes(self) -> None:
        """Detect dead or suspended processes within half a second, using only /proc."""
        while True:
            for each in self._target.endpoints().components():
                self._update_state(each.actor_name, each.process.pid)
            await asyncio.sleep(PROCESS_POLL_INTERVAL_S)

    async def _poll_statuses(self) -> None:
        """Poll the status of each component in turn, spread over the interval to keep the load low."""
        # The first round is concurrent, so that the page fills quickly.
        await asyncio.gather(*map(self._query_status, self._target.endpoints().components()))
        while True:
            members = self._target.endpoints().components()
            pause_s = STATUS_POLL_INTERVAL_S / (len(members) + 1)
            await asyncio.sleep(pause_s)
            for each in members:
                await self._query_status(each)
                await asyncio.sleep(pause_s)

    async def _query_status(self, entry: ComponentEntry) -> None:
        pid = entry.process.pid
        if process_state(pid) == HEALTHY:
            status = await self._target.component_status(entry)
            self._last_status[entry.actor_name] = (pid, status)
            self._update_state(entry.actor_name, pid)

    def _update_state(self, name: str, pid: int) -> None:
        state, words = classify_component(process_state(pid), pid, *self._last_status.get(name, (0, None)))
        before = self._event_log.latest("component", name)
        if self._pids.setdefault(name, pid) != pid:
            self._pids[name] = pid
            if (
                isinstance(before, events.ComponentStateEvent) and before.state != DOWN
            ):  # the process died and was restarted between two polls
                self._publish(events.ComponentStateEvent(self._clock(), name, DOWN, "no such process"))
        if not isinstance(before, events.ComponentStateEvent) or (before.state, before.words) != (state, words):
            self._publish(events.ComponentStateEvent(self._clock(), name, state, words))

    async def _poll_latencies(self) -> None:
        """Poll the rpc-nodes' metrics for send-to-preconfirmation latency and internal errors."""
        while True:
            for node in self._target.endpoints().rpc_nodes:
                try:
                    _, metrics = await self._target.client(node.http).get("/metrics")
                except RpcNoResponse:
                    continue
                internal = sum(int(float(count)) for count in INTERNAL_ERRORS.findall(metrics))
                before = self._errors.setdefault(node.name, internal)
                self._internal_errors += max(0, internal - before)
                self._errors[node.name] = internal
                found = {name: float(value) for name, value in SENT_TO_PRECONFIRMED.findall(metrics)}
                now = found.get(b"sum", 0.0), found.get(b"count", 0.0)
                seconds, count = self._latency.get(node.name, now)
                self._latency[node.name] = now
                if now[1] > count:
                    fresh = int(now[1] - count)
                    mean_ms = round((now[0] - seconds) / fresh * 1000, 1)
                    self._publish(events.LatencyEvent(self._clock(), fresh, mean_ms))
            await asyncio.sleep(LATENCY_POLL_INTERVAL_S)


def process_state(pid: int) -> str:
    """Return `DOWN`, `HUNG` (stopped by a signal) or `HEALTHY`. Remote and unknown pids are `HEALTHY`."""
    if pid <= 0 or is_remote_pid(pid):
        return HEALTHY
    try:
        status = psutil.Process(pid).status()
    except (psutil.Error, OSError):
        return DOWN
    return {psutil.STATUS_STOPPED: HUNG, psutil.STATUS_ZOMBIE: DOWN}.get(status, HEALTHY)


def classify_component(process: str, pid: int, status_pid: int, status: Status | None) -> tuple[str, str]:
    """Return a component's state and status text.

    The process state takes precedence. A status reported by an earlier process (`status_pid`) means that it is still
    starting.
    """
    if process != HEALTHY:
        return process, "no such process" if process == DOWN else "suspended"
    if status_pid != pid:
        return STARTING, "starting"
    if status is None:
        return UNHEALTHY, "not responding"
    words = " ".join(word for word in (role(status), health(status)) if word)
    return HEALTHY if health_grade(status) == GOOD else UNHEALTHY, words or "serving"
