"""A scripted cluster, for the tests of the chaos API and of the pytest plugin that need no Ray."""

import asyncio
import collections
import contextlib
import functools
import itertools
import math

import msgspec

from flashblocks.actors.cluster.status import Status
from flashblocks.actors.component import real_time as time
from flashblocks.chaos import fault_lifecycle, recorder, runner
from flashblocks.chaos import target as target_module
from flashblocks.chaos.api import Chain
from flashblocks.chaos.faults.process import Fault
from flashblocks.chaos.history import ConnectionChanged, FlashblockSeen, ObservedBlock, TransactionAcknowledged
from flashblocks.chaos.target import DrillTarget

TICK_S = 0.001


class NotedSpans(list):
    """Takes the place of a `FaultReporter`."""

    report = list.append

    def guard(self, fault):
        pass

    async def flush(self):
        pass


class ScriptedCluster(DrillTarget):
    """A cluster that streams one flashblock per block, each with one transaction of the load, unless it is silent."""

    epoch = 1
    silent_until = 0.0
    accepts_load = True
    observers_failure = ""
    load_is_running = False

    @functools.cached_property
    def fault_reporter(self):
        return NotedSpans()

    async def active_leader(self):
        return self.groups()[0], Status(epoch=self.epoch)

    async def is_in_sync(self, group):
        return True

    async def _problems(self):
        return ["silent"] if time.time() < self.silent_until else []

    async def head(self, url):
        return 2**60

    async def read_blocks(self, source, url, first, last):
        return [ObservedBlock(source, n, f"h{n}", f"h{n - 1}", (f"t{n}",)) for n in range(first, last + 1)]

    async def pause(self, seconds):
        self.silent_until = time.time() + seconds

    async def stream(self, record):
        for n in itertools.count(1):
            await asyncio.sleep(TICK_S)
            while time.time() < self.silent_until:  # noqa: ASYNC110 – the test may extend the silence
                await asyncio.sleep(TICK_S)
            block = f"id{n}", f"h{n - 1}", f"h{n}", (f"t{n}",)
            record(FlashblockSeen(time.time(), "proxy", n, 0, *block, self.epoch, deposits=0))

    async def load(self, endpoints, tps, record):
        self.load_is_running = True
        try:
            if self.accepts_load:
                record(TransactionAcknowledged(time.time(), "t1"))
            await asyncio.Event().wait()
        finally:
            self.load_is_running = False


class ScriptedObservers:
    """Takes the place of an `ObserverProcess`, with tasks that run a scripted cluster's stream and load."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._events = collections.deque()
        self._tasks = []

    def begin(self, plan):
        msgspec.json.encode(plan)
        record = self._events.append
        for source in (*plan.conductor_sources(), *(node.name for node in plan.endpoints.rpc_nodes)):
            record(ConnectionChanged(time.time(), source, True))
        work = self._cluster.stream(record), self._cluster.load(plan.endpoints, plan.tps, record)
        self._tasks = list(map(asyncio.create_task, work))

    def schedule(self, lift):
        msgspec.json.encode(lift)

    def read(self):
        return [self._events.popleft() for _ in range(len(self._events))]

    def failure(self):
        return self._cluster.observers_failure

    def stop(self):
        for task in self._tasks:
            task.cancel()


class NotedFault(Fault):
    """A fault without victims that notes whether it is in effect."""

    kind = "noted"

    def __init__(self, hold_s=math.inf):
        self.victims = []
        self.hold_s = hold_s
        self.in_effect = False

    async def inject(self):
        self.in_effect = True

    def abandon(self):
        self.in_effect = False


@contextlib.contextmanager
def scripted_chain(endpoints_path, monkeypatch, chain_observers=()):
    cluster = ScriptedCluster(endpoints_path)

    monkeypatch.setattr(recorder, "ObserverProcess", lambda: ScriptedObservers(cluster))
    monkeypatch.setattr(recorder.Plan, "proxy_sources", lambda plan: ["proxy"])
    monkeypatch.setattr("flashblocks.chaos.chain.STAKE_INDEX_MIN", 0)  # its blocks have no other
    for module, names in {
        recorder: ("POLL_S", "LEADER_RETAINED_S"),
        fault_lifecycle: ("OBSERVE_S",),
        runner: ("PAUSE_S_MIN", "PAUSE_S_MAX"),
        target_module: ("HEALTHY_S_MIN", "HEALTH_POLL_S"),
    }.items():
        for name in names:
            monkeypatch.setattr(module, name, TICK_S)
    endpoints = msgspec.to_builtins(cluster.endpoints())
    endpoints["accounts"] *= 2
    with contextlib.closing(Chain("test", endpoints, cluster, chain_observers)) as chain:
        yield chain
