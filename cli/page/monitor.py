"""Monitors the running cluster and publishes events while a browser has the live page open.

Cheap sources (the public stream, process states in /proc) are read continuously or often. Component status over HTTP
costs more and is polled less often.
"""

import asyncio
import math
import re
from collections.abc import Callable
from contextlib import aclosing, suppress

import psutil

from flashblocks.actors.cluster.endpoints import ComponentEntry, Group, Process
from flashblocks.actors.cluster.quorum import read_voters
from flashblocks.actors.cluster.status import NO_STATUS, Status
from flashblocks.actors.hosts.remote_signals import is_remote_pid
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.links.stream_reader import stream_messages
from flashblocks.chaos.clients.node import public_url
from flashblocks.chaos.clients.rpc_observer import RpcObserver
from flashblocks.chaos.clients.subscribers import to_seen_event
from flashblocks.chaos.history import ConnectionChanged, GapAnnounced, HistoryEvent
from flashblocks.chaos.target import DrillError, DrillTarget
from flashblocks.cli.page.guarantees import GuaranteeTracker
from flashblocks.cli.page.leadership import Leadership, find_leadership
from flashblocks.cli.status.snapshot import GOOD, health, health_grade, role
from flashblocks.page import events
from flashblocks.page.events import GuaranteeEvent
from flashblocks.tracing.names import CAUSE_START
from flashblocks.wire.engine import DEPOSIT_PREFIX
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.frames import AnnounceGapFrame, FlashblockFrame, RewindFrame

PROCESS_POLL_INTERVAL_S = 0.5
CONDUCTOR_POLL_INTERVAL_S = 1.0
STATUS_POLL_INTERVAL_S = 5.0
STREAM_FRESH_S = 1.0
"""A flashblock that is this recent proves that there is a leader, even if no conductor responds in time."""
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
NODE_POLL_INTERVAL_S = 4.0
EVALUATION_INTERVAL_S = 2.0
LAG_BLOCKS_MAX = 64
"""Older blocks are not fetched from a node that has fallen behind."""


class GuaranteePoller:
    """Reads the nodes and evaluates the guarantees every few seconds. A hung node delays nothing else."""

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

    async def run(self) -> None:
        """Poll the nodes and publish guarantee changes until cancelled."""
        endpoints = self._target.endpoints()
        async with asyncio.TaskGroup() as tasks:
            for group in endpoints.groups:
                tasks.create_task(self._poll_blocks(group.name, group.actors["fallback-el"].rpc))
            for node in endpoints.rpc_nodes:
                tasks.create_task(self._poll_blocks(node.name, public_url(node.http)))
                tasks.create_task(self._poll_pending(node))
            while True:
                await asyncio.sleep(EVALUATION_INTERVAL_S)
                for event in self._guarantees.evaluate(self._clock()):
                    self._publish(event)

    async def _poll_blocks(self, name: str, url: str) -> None:
        """Fetch the blocks that a node has sealed since the last poll. A dead or lagging node is retried next time."""
        while True:
            await asyncio.sleep(NODE_POLL_INTERVAL_S)
            resets = self._guarantees.resets
            last = self._guarantees.newest - 1
            seen = max(self._guarantees.first, last - LAG_BLOCKS_MAX)
            first = max(seen, self._guarantees.read_up_to.get(name, 0) + 1)
            with suppress(DrillError):
                for block in await self._target.read_blocks(name, url, first, last):
                    if resets == self._guarantees.resets:  # otherwise a rewind may have discarded the block
                        self._guarantees.record(block)

    async def _poll_pending(self, node: Process) -> None:
        """Read an rpc-node's `pending`, except in the first block after a rewind, which it may not know of yet."""
        reads: list[HistoryEvent] = []
        observer = RpcObserver(node.name, public_url(node.http), node.ws, reads.append, self._platform)
        try:
            while True:
                await asyncio.sleep(NODE_POLL_INTERVAL_S)
                resets = self._guarantees.resets
                try:
                    await observer.read()
                except RpcRejected, RpcNoResponse:
                    self._guarantees.record(ConnectionChanged(self._clock(), node.name, False))
                if reads and resets == self._guarantees.resets and self._guarantees.newest > self._guarantees.first:
                    self._guarantees.record(reads[0])
                reads.clear()
        finally:
            await observer.close()


class ClusterMonitor:
    """Publishes cluster events while it runs. It starts without knowledge, and so first publishes every state."""

    def __init__(
        self,
        target: DrillTarget,
        guarantees: GuaranteeTracker,
        publish: Callable[[events.Event], None],
        platform: Platform,
    ) -> None:
        self._target = target
        self._guarantees = guarantees
        self._publish = publish
        self._platform = platform
        self._clock = platform.schedule_time
        self._endpoints = target.endpoints()
        self._entries = {each.actor_name: each for each in self._endpoints.components()}
        self._tasks = asyncio.TaskGroup()
        self._connections = 0
        self._epoch = 0
        self._rewind_epoch = 0
        self._owner = ""  # of the stream's epoch
        self._last_flashblock_at = -math.inf
        self._voters = {group.name for group in self._endpoints.groups}
        self._leadership: events.LeadershipEvent | None = None
        self._last_status: dict[str, tuple[int, Status | None]] = {}  # (pid, status) by component
        self._states: dict[str, tuple[int, str, str]] = {}  # (pid, state, words) by component, as last published
        self._errors: dict[str, int] = {}
        self._latency: dict[str, tuple[float, float]] = {}

    async def run(self) -> None:
        """Monitor the cluster until cancelled."""
        self._guarantees.start(self._clock(), self._endpoints.block_time_s)
        self._publish(events.MonitoringEvent(self._clock(), True))
        try:
            async with asyncio.TaskGroup() as self._tasks:
                for loop in (
                    self._follow_stream(),
                    *(self._follow_conductor(group) for group in self._endpoints.groups if group.conductor.ws),
                    self._poll_processes(),
                    *map(self._poll_status, self._entries),
                    self._poll_voters(),
                    self._poll_latencies(),
                    GuaranteePoller(self._target, self._guarantees, self._publish, self._platform).run(),
                ):
                    self._tasks.create_task(loop)
        finally:
            for event in self._guarantees.evaluate(self._clock()):
                self._publish(event)
            self._publish(events.MonitoringEvent(self._clock(), False))

    async def _follow_stream(self) -> None:
        def on_link(up: bool) -> None:
            # The position may have expired during a reconnect, so the checker treats it as a new subscriber.
            self._connections += up

        frames = stream_messages(self._endpoints.stream, resume=True, on_link=on_link, platform=self._platform)
        rewind_epoch = 0
        async with aclosing(frames):
            async for frame in frames:
                at = self._clock()
                source = f"subscriber {self._connections}"
                if isinstance(frame, AnnounceGapFrame):
                    self._publish(events.GapEvent(at, frame.number, frame.index_from, frame.index_to))
                    self._guarantees.record(GapAnnounced(at, source, frame.number, frame.index_from, frame.index_to))
                elif isinstance(frame, RewindFrame) and frame.epoch > rewind_epoch:
                    rewind_epoch = frame.epoch
                    self._on_rewind(frame)
                    if 0 < self._epoch <= frame.epoch:  # rewinds from older epochs are only replays
                        self._publish(events.RewindEvent(at, frame.number, frame.reason))
                elif isinstance(frame, FlashblockFrame):
                    self._record_flashblock(at, source, frame, edge=True)
                    self._on_flashblock(at, frame)

    async def _follow_conductor(self, group: Group) -> None:
        """Record a conductor's own stream, because the proxies filter out what violates guarantees 1 and 4."""
        async with aclosing(stream_messages([group.conductor.ws], platform=self._platform)) as frames:
            async for frame in frames:
                if isinstance(frame, RewindFrame):
                    self._on_rewind(frame)
                elif isinstance(frame, FlashblockFrame):
                    self._record_flashblock(self._clock(), f"{group.name}/conductor", frame, edge=False)

    def _on_rewind(self, frame: RewindFrame) -> None:
        """Restart the checker at the first announcement of a rewind, on any stream."""
        if frame.epoch > self._rewind_epoch:
            self._rewind_epoch = frame.epoch
            self._guarantees.reset()

    def _record_flashblock(self, at: float, source: str, frame: FlashblockFrame, *, edge: bool) -> None:
        if frame.epoch >= self._rewind_epoch:  # a slower stream may still carry what the rewind has discarded
            self._guarantees.record(to_seen_event(at, source, frame, edge))

    def _on_flashblock(self, at: float, frame: FlashblockFrame) -> None:
        base, diff = (body := decode_body(frame.body)).base, body.diff
        users = sum(raw[:1] != DEPOSIT_PREFIX for raw in diff.transactions)  # deposits are not user transactions
        gas_limit = base.gas_limit if base is not None else 0
        place = (frame.epoch, frame.number, frame.index)
        self._publish(events.FlashblockEvent(at, *place, users, diff.gas_used, gas_limit, body.whole))
        self._last_flashblock_at = at
        if frame.epoch > self._epoch:
            self._epoch = frame.epoch
            self._owner = ""
            self._tasks.create_task(self._find_leader(at, frame.epoch))

    async def _find_leader(self, at: float, epoch: int) -> None:
        """Poll the conductors until one reports the leader of `epoch`, then publish it."""
        while self._epoch == epoch:
            for group in self._endpoints.groups:
                status = await self._query_status(f"{group.name}/conductor")
                if status is not None and status.epoch == epoch == self._epoch:
                    self._owner = status.owner
                    self._publish(events.LeaderEvent(at, status.owner, epoch))
                    self._update_leadership()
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
            self._entries |= {each.actor_name: each for each in self._target.endpoints().components()}
            for entry in self._entries.values():
                self._update_state(entry)
            self._update_leadership()
            await asyncio.sleep(PROCESS_POLL_INTERVAL_S)

    async def _poll_status(self, name: str) -> None:
        """Poll one component's status, more often while it is not healthy. A hung component delays no other."""
        is_conductor = self._entries[name].component == "conductor"
        interval_s = CONDUCTOR_POLL_INTERVAL_S if is_conductor else STATUS_POLL_INTERVAL_S
        while True:
            await self._query_status(name)
            due_at = self._clock() + interval_s
            await asyncio.sleep(CONDUCTOR_POLL_INTERVAL_S)
            while self._states[name][1] == HEALTHY and self._clock() < due_at:  # noqa: ASYNC110
                await asyncio.sleep(CONDUCTOR_POLL_INTERVAL_S)

    async def _query_status(self, name: str) -> Status | None:
        """Ask a component for its status, unless its process cannot respond, and publish any change of its state."""
        entry = self._entries[name]
        if process_state(entry.process.pid) != HEALTHY:
            return None
        status = await self._target.component_status(entry)
        before = self._status(name)
        self._last_status[name] = (entry.process.pid, status)
        is_moved = before and status and (before.number, before.index) != (status.number, status.index)
        if is_moved and entry.component in ("conductor", "op-node"):
            self._guarantees.record_progress(self._clock())
        self._update_state(self._entries[name])
        return status

    def _status(self, name: str) -> Status | None:
        """Return the last status of a component's current process."""
        pid, status = self._last_status.get(name, (0, None))
        return status if pid == self._entries[name].process.pid else None

    def _update_state(self, entry: ComponentEntry) -> None:
        name = entry.actor_name
        pid = entry.process.pid
        if (process := process_state(pid)) != HEALTHY:
            self._last_status[name] = (pid, None)  # it will be outdated when the process resumes
        state, words = classify_component(process, pid, *self._last_status.get(name, (0, None)))
        pid_before, *before = self._states.get(name, (pid, "", ""))
        self._states[name] = (pid, state, words)
        if pid_before not in (0, pid) and before[0] != DOWN:  # the process died and was restarted between two polls
            self._publish(events.ComponentStateEvent(self._clock(), name, DOWN, "no such process"))
        if pid_before != pid or before != [state, words]:
            self._publish(events.ComponentStateEvent(self._clock(), name, state, words))

    def _responding_conductors(self) -> list[tuple[Group, Status]]:
        statuses = ((group, self._status(f"{group.name}/conductor")) for group in self._endpoints.groups)
        return [(group, status) for group, status in statuses if status is not None]

    async def _poll_voters(self) -> None:
        while True:
            await asyncio.sleep(STATUS_POLL_INTERVAL_S)
            groups = [group for group, _ in self._responding_conductors()]
            self._voters = await read_voters(self._target, groups) or self._voters

    def _update_leadership(self) -> None:
        """Publish a change of the leader or the quorum, once every conductor has been asked."""
        asked = (f"{group.name}/conductor" in self._last_status for group in self._endpoints.groups)
        if not self._voters or not all(asked):
            return
        at = self._clock()
        found = find_leadership(self._responding_conductors(), self._voters)
        if at - self._last_flashblock_at < STREAM_FRESH_S and (not found.group or 0 < found.epoch < self._epoch):
            if not self._owner:
                return
            found = Leadership(self._owner, self._epoch)
        self._guarantees.record_quorum(at, found.reason_to_stall)
        before = self._leadership
        if before is None or (before.group, before.epoch, before.quorum_problem) != found[:3]:
            self._leadership = events.LeadershipEvent(at, found.group, found.epoch, found.quorum_problem)
            self._publish(self._leadership)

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
                self._guarantees.record_internal_errors(internal - before)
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
    except psutil.Error, OSError:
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
