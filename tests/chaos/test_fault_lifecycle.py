"""Which faults wait for a stake before they are injected."""

import asyncio
import contextlib
import math
import time
from types import SimpleNamespace

import pytest

from flashblocks.actors.component.fault_points import BEFORE_SEAL
from flashblocks.chaos.fault_lifecycle import FaultLifecycle
from flashblocks.chaos.faults.fault_points import crash_at
from flashblocks.chaos.faults.on_hosts import DelegatedFault, HostFault
from flashblocks.chaos.faults.process import ACTORS, HANG, SignalFault, Victim, select_victims
from flashblocks.chaos.history import ConnectionChanged, LeaderObserved, ProcessReplaced, SealAnnounced
from flashblocks.chaos.recorder import STAKE_INDEX_MIN, Recorder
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

    async def start(self, kind, *groups, fault=None):
        fault = fault or NotedFault()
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
    monkeypatch.setattr("flashblocks.chaos.recorder.SEAL_MARGIN_S", 600)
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


def flashblock(number, index):
    """Return the events of a flashblock with a transaction, which has just been published."""
    return seen(time.time(), number, index, LEADER, 1, edge=False), seen(time.time(), number, index, "proxy", 1)


class SlowSetup:
    """Asks for a stake, and then injects faults on the hosts, during whose setup the block goes on."""

    BLOCK_S = 1e6
    END = 5 * int(BLOCK_S)

    def __init__(self, stack, **options):
        self._injector = Injector(stack, block_time_s=self.BLOCK_S, **options)
        self.recorder = self._injector.recorder
        self.recorder.record(*flashblock(2, 2))

    async def ask_for_stake(self):
        await self.recorder.wait_for_stake(SimpleNamespace(uniform=min), STAKE_INDEX_MIN)

    async def waits(self, events, group=0):
        """Return whether a fault was held back until a later block had a stake."""
        fault = NotedFault()
        fault.has_slow_setup = HostFault.has_slow_setup

        async def prepare():
            self.recorder.record(*events)

        fault.prepare = prepare
        starting = asyncio.create_task(self._injector.start("partition", group, fault=fault))
        await asyncio.sleep(0)
        if is_waiting := not starting.done():
            self.recorder.record(*flashblock(9, 2))
        await starting
        return is_waiting


@pytest.mark.parametrize("count", [0, 1], ids=["a test", "a built-in drill"])
@pytest.mark.parametrize(
    ("events", "group", "waits"),
    [
        (lambda: flashblock(2, 7), 0, False),
        (lambda: flashblock(2, SlowSetup.END), 0, True),
        (lambda: flashblock(2, 2 * SlowSetup.END), 0, False),
        (lambda: [SealAnnounced(0, LEADER, 1, 2)], 0, True),
        (lambda: [SealAnnounced(0, LEADER, 1, 2)], 1, False),
    ],
    ids=["time is left", "the seal is near", "the block has stalled", "sealed", "a follower"],
)
async def test_fault_of_the_leader_waits_again_if_its_setup_has_outlasted_the_stake(stack, count, events, group, waits):
    setup = SlowSetup(stack, count=count)
    await setup.ask_for_stake()
    assert await setup.waits(events(), group) == waits


async def test_later_fault_with_a_slow_setup_waits_only_if_the_caller_has_asked_for_a_stake_again(stack):
    setup = SlowSetup(stack)
    await setup.ask_for_stake()
    assert not await setup.waits([])
    assert not await setup.waits([SealAnnounced(0, LEADER, 1, 2)])
    setup.recorder.record(*flashblock(3, 2))
    await setup.ask_for_stake()
    assert await setup.waits([SealAnnounced(0, LEADER, 1, 3)])


async def test_no_fault_with_a_slow_setup_waits_without_load(stack):
    setup = SlowSetup(stack, tps=0)
    await setup.ask_for_stake()
    assert not await setup.waits(flashblock(2, SlowSetup.END))


def test_delegated_fault_that_chooses_its_own_moment_does_not_wait_for_another(target):
    leader = target.groups()[0]
    faults = SignalFault(target, HANG, select_victims([leader], ACTORS)), crash_at(target, leader, BEFORE_SEAL)
    assert [DelegatedFault(target, fault, "drill").has_slow_setup for fault in faults] == [True, False]
