"""Tests that the drill runner tracks a growing history and undoes its fault however the drill ends."""

import asyncio
import random

import pytest

from flashblocks.chaos.catalogue import CATALOGUE
from flashblocks.chaos.faults import Fault
from flashblocks.chaos.history import DrillAborted, DrillStarted, FaultInjected, FaultLifted, ObservationEnded
from flashblocks.chaos.runner import DrillOptions, DrillRunner, StreamProgress
from flashblocks.chaos.target import DrillError, DrillTarget
from tests.chaos.histories import seen


def test_stream_progress_tracks_newest_flashblock_and_epoch():
    history = []
    stream = StreamProgress(history)
    stream.update()
    assert (stream.newest_seen_at, stream.epoch) == (0.0, 0)
    history += [seen(1.0, 1, 0, "text", 0), seen(1.1, 1, 0, "frames", 3), seen(1.2, 9, 9, "conductor", 7, edge=False)]
    stream.update()
    assert (stream.newest_seen_at, stream.epoch, stream.epoch_at) == (1.0, 3, 1.1)
    history += [seen(2.0, 1, 1, "frames", 4), seen(2.1, 1, 0, "late", 3)]
    stream.update()
    stream.update()
    assert (stream.newest_seen_at, stream.epoch, stream.epoch_at) == (2.0, 4, 2.0)
    assert stream.counts == {"text": 1, "frames": 2, "late": 1}


class RecordingFault(Fault):
    """A fault without victims that records the calls made to it."""

    kind = "noted"

    def __init__(self, hold_s=0.0):
        self.victims = []
        self.hold_s = hold_s
        self.calls = []

    async def prepare(self):
        self.calls.append("prepare")

    async def inject(self):
        self.calls.append("inject")

    def abandon(self):
        self.calls.append("abandon")


class FakeCluster:
    """A fake cluster client with three groups and a fixed leader."""

    def __init__(self, runner_history):
        self.history = runner_history
        self.index = 0

    def groups(self):
        return [{"name": f"sequencer-{number}", "actors": {}} for number in range(3)]

    async def leader(self):
        return self.groups()[0], {"epoch": 1}

    async def wait_for_leader(self, timeout_s):
        return self.groups()[0], {"epoch": 1}


def runner_with(fault, drill="kill-conductor"):
    runner = DrillRunner(None, CATALOGUE[drill], DrillOptions(count=1), lambda text: None)
    runner._target = FakeCluster(runner.history)
    runner._drill = type(runner._drill)(
        name="noted", title="", row="", fault=lambda scene: fault, expect=CATALOGUE[drill].expect
    )
    runner._random = random.Random(1)
    return runner


async def test_fault_is_prepared_injected_lifted_and_recorded():
    fault = RecordingFault()
    runner = runner_with(fault)
    runner.history.append(DrillStarted(at=0.0, drill="noted", count=1, seed=1, tps=0))

    async def stream():
        while True:
            await asyncio.sleep(0.01)
            runner.history.append(seen(asyncio.get_running_loop().time() + 4e9, 2, len(runner.history), "frames", 2))

    streaming = asyncio.create_task(stream())
    try:
        await asyncio.wait_for(runner._run_fault(1, 0), 30)
    finally:
        streaming.cancel()
    assert fault.calls == ["prepare", "inject", "abandon", "abandon"]
    kinds = [type(event) for event in runner.history]
    assert kinds.index(FaultInjected) < kinds.index(ObservationEnded) < kinds.index(FaultLifted)


async def test_cancelled_drill_undoes_its_fault():
    fault = RecordingFault(hold_s=600.0)
    runner = runner_with(fault, "kill-follower-group")
    task = asyncio.create_task(runner._run_fault(1, 0))
    while "inject" not in fault.calls:  # noqa: ASYNC110 – set by the task
        await asyncio.sleep(0.01)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert fault.calls == ["prepare", "inject", "abandon"]


async def test_aborted_drill_is_recorded_in_history(target):
    runner = DrillRunner(target, CATALOGUE["kill-conductor"], DrillOptions(), lambda text: None)
    gone = target.endpoints_path.with_name("gone.json")
    target.endpoints_path.rename(gone)
    with pytest.raises(DrillError, match="no running cluster"):
        await runner.run(lambda record: asyncio.sleep(0))
    assert [type(event) for event in runner.history][-1] is DrillAborted


class StartingCluster(DrillTarget):
    """A fake cluster whose last group is in sync only after a number of polls."""

    def __init__(self, polls):
        self.polls = polls

    def groups(self):
        return [{"name": "sequencer-0"}, {"name": "sequencer-1"}]

    async def _is_in_sync(self, group):
        self.polls -= group["name"] == "sequencer-1"
        return group["name"] == "sequencer-0" or self.polls <= 0


async def test_the_first_fault_waits_until_every_group_is_up():
    starting = StartingCluster(polls=3)
    await starting.wait_for_groups(30)
    assert starting.polls == 0
    with pytest.raises(DrillError, match="sequencer-1: not in sync after 0 s"):
        await StartingCluster(polls=3).wait_for_groups(0)
