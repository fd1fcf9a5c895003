"""Which faults wait for a stake before they are injected."""

import asyncio
import contextlib
import math
from types import SimpleNamespace

import pytest

from flashblocks.chaos.fault_lifecycle import FaultLifecycle
from flashblocks.chaos.faults.process import Victim
from flashblocks.chaos.history import ConnectionChanged, LeaderObserved, ProcessReplaced, SealAnnounced
from flashblocks.chaos.recorder import Recorder
from tests.chaos.histories import drill_started, seen
from tests.chaos.scripted_cluster import NotedFault, NotedSpans

LEADER = "sequencer-0/conductor"
SEALED = [seen(0, 1, 1, LEADER, 1, edge=False), SealAnnounced(0, LEADER, 1, 1)]
PRECONFIRMED = seen(0, 2, 9, LEADER, 1, edge=False)  # at the end of its block, and no proxy has delivered it yet


class Injector:
    def __init__(self, stack, *, count=0, tps=10, block_time_s=2):
        endpoints = SimpleNamespace(block_time_s=block_time_s, interval_ms=200)
        self._target = SimpleNamespace(endpoints=lambda: endpoints, fault_reporter=NotedSpans())
        self._stack = stack
        self._faults = []
        self.recorder = Recorder(self._target, drill_started(count=count, tps=tps))
        self.recorder.record(*(ConnectionChanged(0, f"sequencer-{n}/conductor", True) for n in range(3)), *SEALED)

    async def start(self, kind, *groups):
        fault = NotedFault()
        fault.kind = kind
        fault.victims = [Victim(f"sequencer-{number}", "conductor", 0) for number in groups]
        lifecycle = FaultLifecycle(self._target, fault, len(self._faults) + 1, self.recorder, len, self._faults)
        await lifecycle.start(alone=False)
        self._faults.append(lifecycle)
        self._stack.push_async_callback(lifecycle.abandon)
        return lifecycle

    async def waits(self, kind, *groups):
        """Inject a fault, and return whether it was held back until a transaction was preconfirmed."""
        starting = asyncio.create_task(self.start(kind, *groups))
        await asyncio.sleep(0)
        if is_waiting := not starting.done():
            self.recorder.record(PRECONFIRMED)
        await starting
        return is_waiting


@pytest.fixture
async def stack(monkeypatch):
    monkeypatch.setattr("flashblocks.chaos.recorder.STAKE_S_MAX", math.inf)
    async with contextlib.AsyncExitStack() as stack:
        yield stack


@pytest.mark.parametrize(
    ("fault", "options", "waits"),
    [
        (("kill", 0), {}, True),
        (("transfer", 0), {}, True),
        (("partition", 1, 2), {}, True),
        (("partition", 1), {}, False),
        (("hang", 1, 2), {}, False),
        (("kill", 0), {"count": 1}, False),
        (("kill", 0), {"tps": 0}, False),
        (("kill", 0), {"block_time_s": 0.2}, False),
    ],
)
async def test_only_a_users_fault_of_the_leader_waits_and_only_if_there_can_be_a_stake(stack, fault, options, waits):
    assert await Injector(stack, **options).waits(*fault) == waits


async def test_no_fault_waits_while_a_preconfirmed_transaction_is_unsealed(stack):
    injector = Injector(stack)
    injector.recorder.record(PRECONFIRMED)
    assert not await injector.waits("kill", 0)


async def test_only_the_first_fault_of_the_leader_waits(stack):
    injector = Injector(stack)
    assert [await injector.waits("kill", 1), await injector.waits("hang", 0)] == [False, True]
    injector.recorder.record(SealAnnounced(0, LEADER, 1, 2))
    assert not await injector.waits("kill", 0)


async def test_no_fault_waits_after_the_leader_was_killed_by_other_means(stack):
    injector = Injector(stack)
    injector.recorder.record(ProcessReplaced(0, "sequencer-0/builder", 7))
    assert not await injector.waits("kill", 0)


async def test_a_timed_fault_limits_the_wait_so_that_the_two_still_overlap(stack):
    injector = Injector(stack)
    other = await injector.start("hang", 1)
    other.remaining_s = lambda: 0.02
    assert (await injector.start("kill", 0)).waited_s >= 0.009


async def test_fault_that_overlaps_another_takes_the_leader_from_the_stream(stack):
    injector = Injector(stack)
    await injector.start("hang", 1)
    (observed,) = (event for event in injector.recorder.history if isinstance(event, LeaderObserved))
    assert (observed.run, observed.group, observed.after) == (1, "sequencer-0", False)
