"""Records a history: what the observers and the load report from their process, and the waits that depend on that.

`flashblocks.chaos.checking.evaluation` derives the result from that history alone.
"""

import asyncio
import math
import random
import threading
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from flashblocks.actors.cluster.endpoints import AccountEntry, Group, RpcUrls
from flashblocks.actors.cluster.status import Failover
from flashblocks.actors.component import real_time as time
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.checking.evaluation import INCLUSION_DEADLINE_S, check_load_observed
from flashblocks.chaos.checking.failover_causes import TRACE_S_MAX, to_traced_event, untraced_failover
from flashblocks.chaos.checking.leader_faults import OpenBlock
from flashblocks.chaos.checking.rewinds import KEPT, RewindIndex
from flashblocks.chaos.clients.node import find_public_url
from flashblocks.chaos.clients.receipts import with_receipts
from flashblocks.chaos.history import (
    ConnectionChanged,
    DrillStarted,
    EvidenceMissing,
    FlashblockSeen,
    HistoryEvent,
    InstancesDown,
    LeaderObserved,
    ObservedBlock,
    ProcessReplaced,
    RecordingEnded,
    RewindAnnounced,
    TransactionAcknowledged,
    TransactionIncluded,
    TransactionSent,
    TransactionSuperseded,
    instance_of,
)
from flashblocks.chaos.observer_process import ObserverProcess, Plan, ScheduledLift
from flashblocks.chaos.target import DrillError, DrillTarget
from flashblocks.wire.hexadecimal import WireError

STEADY_FLASHBLOCKS = 8
STEADY_S_MAX = 90.0
NEXT_FLASHBLOCK_S_MAX = 60.0
LEADER_RETAINED_S = 3.0
"""A leader whose flashblocks still arrive this long after a fault has survived it.

This exceeds the block time, because a component that flashblocks do not need may only be missed when the block is
sealed.
"""
LOAD_S_MAX = 60.0
STAKE_S_MAX = 6.5
"""Three ordinary blocks. A thin load gets the time for two more sends, up to `LOAD_S_MAX`."""
STAKE_INDEX_MIN = 2
"""A new leader that wrongly restarts the block may rebuild flashblocks 0 and 1 as they were, which shows no loss."""
STAKE_LEAD_S = 1.0
"""How much of a block's time must remain, or else half of it, so that a fault that follows comes before the seal."""
SEAL_MARGIN_S = 0.3
"""A fault that is applied this close to a block's end may come after the seal."""
SETTLE_S_MAX = 60.0
ABORTED_SETTLE_S_MAX = 15.0
"""How long an aborted run waits for the seal of what it has seen. It allows for a failover or a restart."""
POLL_S = 0.01
BACKLOG_POLL_S = 0.5


class StreamProgress:
    """Tracks the newest flashblock and epoch seen at any proxy by reading a growing history incrementally."""

    def __init__(self, history: list[HistoryEvent], refresh: Callable[[], None] = lambda: None) -> None:
        self._history = history
        self._refresh = refresh
        self._position = 0
        self._newest = (-1, -1)
        self.epoch = 0
        self.newest_seen_at = 0.0
        """Unix time at which the newest flashblock was first seen."""
        self.epoch_at = 0.0
        """Unix time at which the newest epoch was first seen."""
        self.counts: dict[str, int] = {}
        self.open_block = OpenBlock()
        self.scheduled_start_at = math.inf
        """Unix time at which the newest block would have begun on time. One that begins late is shorter."""
        self._highest_index = 0
        self._clock_offset_s = math.inf  # from a punctual block's timestamp to its start; a development chain's moves

    def index_with_stake(self, index_min: int) -> int | None:
        """Return the newest flashblock's index if its block is unsealed, with a transaction from `index_min` on."""
        number, index = self._newest
        index_min = min(index_min, self._highest_index)  # blocks may be shorter than that
        has_stake = any(index_min <= each <= index for each in self.open_block.unsealed.values())
        return index if number == self.open_block.number and has_stake else None

    def update(self) -> None:
        """Process the events appended to the history since the last update."""
        self._refresh()
        events = self._history[self._position :]
        self._position += len(events)
        for event in events:
            self.open_block.record(event)
            if isinstance(event, RewindAnnounced):  # each subscriber's comes after its last discarded flashblock
                self._newest = min(self._newest, (event.number + 1, -1))
                self._clock_offset_s = math.inf
            if not isinstance(event, FlashblockSeen) or not event.edge:
                continue
            self._highest_index = max(self._highest_index, event.index)
            self.counts[event.source] = self.counts.get(event.source, 0) + 1
            if (event.number, event.index) > self._newest:
                self._newest = (event.number, event.index)
                self.newest_seen_at = event.at
                if event.timestamp:
                    self._clock_offset_s = min(self._clock_offset_s, event.at - event.timestamp)
                    self.scheduled_start_at = event.timestamp + self._clock_offset_s
            if event.epoch > self.epoch:
                self.epoch = event.epoch
                self.epoch_at = event.at


async def wait_for_backlog(history: Sequence[HistoryEvent], stall_s: float = INCLUSION_DEADLINE_S) -> None:
    """Wait while the transactions that an outage has delayed are being streamed. A slow machine needs longer for them.

    Those that were sent during the run are late too, because the service levels need the end of their waits.
    The wait ends when none is late, or when none of the late ones has been streamed for `stall_s`.
    """
    late: set[str] = set()
    ended_at = next((each.at for each in history if isinstance(each, RecordingEnded)), 0.0)
    deadline = time.monotonic() + SETTLE_S_MAX
    progressed_at = time.monotonic()
    while time.monotonic() < min(deadline, progressed_at + stall_s):
        streamed = {each for event in history if isinstance(event, FlashblockSeen) for each in event.transactions}
        if late & streamed:
            progressed_at = time.monotonic()
        since = time.time() - INCLUSION_DEADLINE_S / 2
        late = {each.transaction for each in history if isinstance(each, TransactionAcknowledged) and each.at < since}
        late |= {
            each.transaction for each in history if isinstance(each, TransactionSent) and (each.due_at or 0) < ended_at
        }
        ended = (each for each in history if isinstance(each, TransactionIncluded | TransactionSuperseded))
        late -= streamed | {each.transaction for each in ended}
        if not late:
            return
        await asyncio.sleep(BACKLOG_POLL_S)


class Recorder:
    """Sends load to a cluster and records in `history` what independent observers see.

    If it `checks_traces`, it assigns each failover to a fault, which subjects the failover to `check_failovers`.
    """

    def __init__(self, target: DrillTarget, header: DrillStarted, *, checks_traces: bool = False) -> None:
        self.header = header
        self.history: list[HistoryEvent] = [header]
        self.failovers: list[Failover] = []
        """The conductors' summaries so far. A drill with a `count` adds those of each fault to the history itself."""
        self._target = target
        self._stream = StreamProgress(self.history, self.record)
        self._background: list[asyncio.Task[Any]] = []
        self._observers: ObserverProcess | None = None
        self._failure = ""
        self._lock = threading.Lock()
        self._sources: list[str] = []
        self._observed: list[str] = []  # the conductors and rpc-nodes
        self._public_urls: dict[str, str] = {}  # by each rpc-node's own URL
        self._checks_traces = checks_traces
        self._has_faulted_leader = False
        self._repeat_stake_wait: Callable[[], Awaitable[None]] | None = None  # until the next fault of the leader
        self._blamed_run = 0  # the last fault of the leader, or else the last fault
        self._down: set[str] = set()

    def record(self, *events: HistoryEvent) -> None:
        """Append to the history what the observers have seen until now, and then `events`. Any thread may call it.

        The history ends when the observers fail, because the time after that would look like an outage.
        """
        with self._lock:
            if self._failure:
                return
            if self._observers is not None:
                self._failure = self._observers.failure()
                self.history.extend(self._observers.read())
            self.history.extend([EvidenceMissing(time.time(), self._failure)] if self._failure else events)

    def check_observers(self) -> None:
        """Raise DrillError if the observers or the load have failed."""
        self.record()
        if self._failure:
            raise DrillError(self._failure)

    def schedule(self, lift: ScheduledLift) -> None:
        """Have the observers' process lift a fault if this one does not in time. It replaces the fault's last."""
        if self._observers is not None:
            self._observers.schedule(lift)

    def prepare(self) -> None:
        """Launch the observers' process, which takes a moment. `start` or `stop` must follow."""
        self._observers = ObserverProcess()

    async def start(self, accounts: Sequence[AccountEntry]) -> None:
        """Start the observers, and the load from `accounts`."""
        assert self._observers is not None
        if self.header.tps and not accounts:
            raise DrillError("there is no funded account to send the load from; pass `accounts`, or set tps to 0")
        await self.note_down()
        endpoints = msgspec.structs.replace(self._target.endpoints(), accounts=list(accounts))
        if self.header.tps and endpoints.rpc_nodes and endpoints.rpc_nodes[0].name in self._down:
            if (node := next((each for each in endpoints.rpc_nodes if each.name not in self._down), None)) is None:
                raise DrillError("every rpc-node is down, so the load cannot be sent; set tps to 0")
            endpoints = msgspec.structs.replace(endpoints, rpc=RpcUrls(node.http, node.ws))
        urls = [node.http for node in endpoints.rpc_nodes]
        self._public_urls = dict(zip(urls, await asyncio.gather(*map(find_public_url, urls)), strict=True))
        plan = Plan(endpoints, self._public_urls, float(self.header.tps))
        self._sources = list(plan.proxy_sources())
        self._observed = [*plan.conductor_sources(), *(node.name for node in endpoints.rpc_nodes)]
        self._observers.begin(plan)
        self._background = [asyncio.create_task(self._follow_observers())]
        self._background.append(asyncio.create_task(self._record_failovers()))
        if not self.header.count:
            self._background.append(asyncio.create_task(self._record_replaced_processes()))

    async def note_down(self) -> None:
        """Record which instances are down, and from now on wait for none of them."""
        if (down := await self._target.find_down()) != self._down:
            self._down = down
            self.record(InstancesDown(time.time(), self._target.hosts_of(down)))

    async def stop(self) -> None:
        """Stop the load and the observers. One that is still making its first attempt is recorded as disconnected."""
        if self._observers is not None:
            self._observers.stop()
        background, self._background = self._background, []
        for task in background:
            task.cancel()
        await asyncio.gather(*background, return_exceptions=True)
        self.record()
        recorded = {event.source for event in self.history if isinstance(event, ConnectionChanged)}
        self.record(*(ConnectionChanged(time.time(), each, False) for each in self._observed if each not in recorded))

    async def finish(self) -> None:
        """Wait until everything streamed is sealed, stop, and record the chain of every node that is not down."""
        await wait_for_backlog(self.history)
        first, last = await self._wait_until_sealed()
        await self.stop()
        self._raise_background_error()
        await self._read_chains(self._nodes(), first, last)

    async def finish_aborted(self) -> None:
        """Record the chains of the nodes that respond, so that an aborted run is checked as far as possible."""
        if self._failure or not any(isinstance(event, FlashblockSeen) and event.edge for event in self.history):
            return
        if not any(isinstance(event, RecordingEnded) for event in self.history):
            self.record(RecordingEnded(time.time()))
        first, last = self._streamed_blocks()
        with suppress(DrillError, TimeoutError):
            async with asyncio.timeout(ABORTED_SETTLE_S_MAX):
                await self.note_down()
                await self.wait_until_steady()
                first, last = self._streamed_blocks()
                while min((await self._read_heads()).values(), default=last) < last:  # noqa: ASYNC110
                    await asyncio.sleep(10 * POLL_S)
        await self.stop()
        with suppress(DrillError):  # the flashblocks then count as unchecked
            heads = await self._read_heads()
            last = min(last, max(heads.values(), default=-1))
            # A node that is behind may still have a branch that a rewind has discarded.
            nodes = [(source, url) for source, url in self._nodes() if heads.get(source, -1) >= last]
            if unread := [source for source, url in self._nodes() if (source, url) not in nodes]:
                self.record(EvidenceMissing(time.time(), f"the chain of {', '.join(unread)} was not read"))
            await self._read_chains(nodes, first, last)

    async def _read_chains(self, nodes: Sequence[tuple[str, str]], first: int, last: int) -> None:
        unread = {event.number for event in self.history if isinstance(event, FlashblockSeen) and event.receipts}
        for source, url in nodes:
            blocks = await self._target.read_blocks(source, url, first, last)
            self.history.extend([await self._add_receipts(url, block, unread) for block in blocks])
        if unread := {number for number in unread if first <= number <= last}:
            reason = f"no node served the receipts of block {min(unread)}, so the published ones were not checked"
            self.record(EvidenceMissing(time.time(), reason))

    async def _add_receipts(self, url: str, block: ObservedBlock, unread: set[int]) -> ObservedBlock:
        """Read the receipts of a block that is in `unread`, and remove it from there. One node's are enough."""
        if block.number in unread:
            with suppress(RpcRejected, RpcNoResponse, WireError):
                block = await with_receipts(self._target.client(url), block)
                unread.remove(block.number)
        return block

    def epoch(self) -> int:
        """Return the newest epoch seen at any proxy."""
        self._stream.update()
        return self._stream.epoch

    async def _follow_observers(self) -> None:
        while True:
            self.record()
            await asyncio.sleep(5 * POLL_S)

    async def _record_replaced_processes(self) -> None:
        """Record every restart, because a user's code can kill actors by its own means, such as `ray.kill`."""
        known: dict[str, int] = {}
        while True:
            for name, pid in self._target.endpoints().pids().items():
                if known.get(name, pid) != pid:
                    self.record(ProcessReplaced(time.time(), name, known[name]))
                known[name] = pid
            await asyncio.sleep(5 * POLL_S)

    async def _record_failovers(self) -> None:
        """Record the failover before each new epoch of the stream, at once, because its leader may be killed next."""
        epoch = 0
        async with asyncio.TaskGroup() as queries:  # a hung conductor does not delay the others
            while True:
                previous = epoch
                epoch = self.epoch()
                if 0 < previous < epoch:
                    for group in self._target.groups():
                        queries.create_task(self._record_failover(group, range(previous + 1, epoch + 1)))
                await asyncio.sleep(5 * POLL_S)

    async def _record_failover(self, group: Group, epochs: range) -> None:
        """Record the failover with which `group` took over in one of `epochs`, if there is one."""
        has_window = not self.header.count
        run = self._blamed_run if self._checks_traces and has_window else 0
        positions = set()
        deadline = time.monotonic() + TRACE_S_MAX
        while time.monotonic() < deadline and (status := await self._target.conductor_status(group)) is not None:
            if status.last_failover is not None and status.last_failover.epoch in epochs:
                self.failovers.append(status.last_failover)
                if has_window:
                    self.record(to_traced_event(run, status.last_failover))
                return
            if status.owner != group.name:  # a leader republishes in its epoch before its own first flashblock
                return
            if status.publishing and status.epoch in epochs and status.index is not None:
                positions.add((status.number, status.index))
            if len(positions) > 1:  # it has committed a flashblock
                if run and not any(isinstance(each, RewindAnnounced) and each.epoch in epochs for each in self.history):
                    self.record(untraced_failover(run))
                return
            await asyncio.sleep(10 * POLL_S)

    async def wait_for_next_flashblock(self, since: float, epoch_before: int) -> None:
        """Wait until the stream resumes after `since`, either in a new epoch or lastingly in the old one."""
        stream = self._stream
        deadline = time.monotonic() + NEXT_FLASHBLOCK_S_MAX
        while time.monotonic() < deadline:
            self._raise_background_error()
            stream.update()
            if stream.epoch > epoch_before and stream.epoch_at > since:
                return
            if stream.newest_seen_at - since > LEADER_RETAINED_S and await self._target.active_leader() is not None:
                return
            await asyncio.sleep(POLL_S)
        raise DrillError(f"no flashblock within {NEXT_FLASHBLOCK_S_MAX:.0f} s")

    async def wait_until_steady(self) -> None:
        """Wait until every proxy subscriber has received new flashblocks."""
        stream = self._stream
        deadline = time.monotonic() + STEADY_S_MAX
        stream.update()
        stream.counts = dict.fromkeys(self._sources, 0)
        if not (sources := [each for each in self._sources if instance_of(each) not in self._down]):
            raise DrillError("every proxy is down, so the stream cannot be observed")
        while True:
            self._raise_background_error()
            stream.update()
            if min(stream.counts[each] for each in sources) >= STEADY_FLASHBLOCKS:
                break
            if time.monotonic() > deadline:
                raise DrillError(
                    f"the stream is not steady; flashblocks per subscriber in {STEADY_S_MAX:.0f} s: {stream.counts}"
                )
            await asyncio.sleep(5 * POLL_S)

    async def wait_for_load(self) -> None:
        """Wait until a transaction of the load has been streamed, so that the history cannot pass without any."""
        deadline = time.monotonic() + LOAD_S_MAX
        while untested := check_load_observed(self.history):
            self._raise_background_error()
            if time.monotonic() > deadline:
                raise DrillError(f"{untested[0]}; check that the load's accounts are funded and not otherwise in use")
            await asyncio.sleep(10 * POLL_S)

    async def wait_for_stake(self, phase: random.Random, index_min: int = 0) -> None:
        """Wait until a fault would put a preconfirmation at stake: early in an open block that has one.

        Return at once if there is no load, or if every block is a single flashblock. The wait ends at a random moment
        between two flashblocks, because the silence that a fault causes depends on that moment.
        """
        self._repeat_stake_wait = partial(self.wait_for_stake, phase, index_min)
        endpoints = self._target.endpoints()
        block_s = endpoints.block_time_s
        interval_s = endpoints.interval_ms / 1000
        timeout_s = self._stake_timeout_s()
        started_at = time.monotonic()
        while (waited_s := time.monotonic() - started_at) < timeout_s:
            # A thin load may always reach the second half of a block first.
            is_selective = waited_s < STAKE_S_MAX / 2
            lead_s = min(block_s / 2, STAKE_LEAD_S if is_selective else 3 * interval_s)
            is_index_in_time = index_min * interval_s < block_s - lead_s
            self._raise_background_error()
            if self._stake_age_s(index_min if is_selective and is_index_in_time else 0, interval_s) < block_s - lead_s:
                await asyncio.sleep(phase.uniform(0, interval_s))
                return
            await asyncio.sleep(POLL_S)

    def _stake_age_s(self, index_min: int, interval_s: float) -> float:
        """Return how much of the block's time is over, or infinity unless it has a transaction from `index_min` on."""
        stream = self._stream
        stream.update()
        if (index := stream.index_with_stake(index_min)) is None:
            return math.inf
        return time.time() - min(stream.newest_seen_at - index * interval_s, stream.scheduled_start_at)

    async def renew_stake(self, kind: str, groups: set[str], timeout_s: float) -> None:
        """Repeat the last `wait_for_stake` if the setup of a fault of the leader has lasted until the block's end."""
        self._stream.update()
        block = self._stream.open_block
        if self._repeat_stake_wait is None or not block.is_leader_hit(kind, groups) or not self._stake_timeout_s():
            return
        number = block.number
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s if timeout_s < math.inf else None):
                while self._is_seal_near() and block.number == number:  # noqa: ASYNC110
                    await asyncio.sleep(POLL_S)
                if block.number != number or not block.unsealed:
                    await self._repeat_stake_wait()

    def _is_seal_near(self) -> bool:
        """Return whether a block with a stake is about to end. One that is long overdue has stalled instead."""
        endpoints = self._target.endpoints()
        return abs(self._stake_age_s(0, endpoints.interval_ms / 1000) - endpoints.block_time_s) < SEAL_MARGIN_S

    async def wait_before_fault(self, kind: str, groups: set[str], timeout_s: float = math.inf) -> None:
        """Wait until a preconfirmed transaction is unsealed, if this would be the user's first fault of the leader.

        Never wait while one is unsealed, because the user may be testing that very transaction.
        """
        self._stream.update()
        block = self._stream.open_block
        is_first = not self._has_faulted_leader and not block.has_restarted_leader
        if self.header.count or not is_first or not block.is_leader_hit(kind, groups):
            return
        deadline = time.monotonic() + min(timeout_s, self._stake_timeout_s())
        while not block.unsealed and time.monotonic() < deadline:
            await asyncio.sleep(POLL_S)
            self._stream.update()

    def note_fault(self, run: int, kind: str, groups: set[str]) -> None:
        """Note a fault that is being injected. After one of the leader, no fault waits unless the caller asks again."""
        if is_leader_hit := self._stream.open_block.is_leader_hit(kind, groups):
            self._has_faulted_leader = True
            self._repeat_stake_wait = None
        if is_leader_hit or not self._has_faulted_leader:
            self._blamed_run = run

    def record_streamed_leader(self, run: int) -> None:
        """Record the group that has published last as the leader before a fault."""
        self._stream.update()
        if (block := self._stream.open_block).leader:
            self.record(LeaderObserved(time.time(), run, block.leader, block.epoch, False))

    def _stake_timeout_s(self) -> float:
        """Return how long the load may need to put something at stake, or 0 if it cannot."""
        endpoints = self._target.endpoints()
        if not self.header.tps or endpoints.block_time_s <= endpoints.interval_ms / 1000:
            return 0.0
        return STAKE_S_MAX + min(2 / self.header.tps, LOAD_S_MAX)

    def _raise_background_error(self) -> None:
        """Raise DrillError if the observers or the load have failed, or the exception of a crashed task."""
        self.check_observers()
        for task in self._background:
            if task.done():
                task.result()

    def _streamed_blocks(self) -> tuple[int, int]:
        """Return the first and the last block to read."""
        streamed = [event for event in self.history if isinstance(event, FlashblockSeen) and event.edge]
        numbers = [event.number for event in RewindIndex(self.history).by_discarding_rewind(streamed)[KEPT]]
        rebuilt = [event.number + 1 for event in self.history if isinstance(event, RewindAnnounced)]
        return min(numbers + rebuilt), max(numbers, default=-1)

    async def _read_heads(self) -> dict[str, int]:
        """Return the head of each node that responds."""
        nodes = dict(self._nodes())
        heads = await asyncio.gather(*map(self._target.head, nodes.values()))
        return {source: head for source, head in zip(nodes, heads, strict=True) if head is not None}

    async def _wait_until_sealed(self) -> tuple[int, int]:
        """Wait until every node has sealed the last streamed block, and return the range of blocks to read."""
        first, last = self._streamed_blocks()
        deadline = time.monotonic() + SETTLE_S_MAX
        heads: dict[str, int | None] = {}
        while time.monotonic() < deadline:
            found = await self._read_heads()
            heads = {source: found.get(source) for source, _ in self._nodes()}
            if heads and all(head is not None and head >= last for head in heads.values()):
                return first, last
            if None in heads.values():
                await self.note_down()
            await asyncio.sleep(10 * POLL_S)
        raise DrillError(f"not every node has block {last} after {SETTLE_S_MAX:.0f} s; heads: {heads}")

    def _nodes(self) -> list[tuple[str, str]]:
        endpoints = self._target.without(self._down).endpoints()
        nodes = [
            (f"{group.name}/{actor}", group.actors[actor].rpc)
            for group in endpoints.groups
            for actor in ("fallback-el", "builder")
        ]
        return nodes + [(node.name, self._public_urls.get(node.http, node.http)) for node in endpoints.rpc_nodes]
