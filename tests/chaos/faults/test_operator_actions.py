"""Tests that operator faults work on real conductors and are undone however the drill ends."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from flashblocks.chaos.faults import operator_actions
from flashblocks.chaos.faults.operator_actions import PauseConductors, TransferToPaused
from flashblocks.chaos.target import DrillError, DrillTarget
from tests.actors.group_under_test import Cluster, Group, cluster
from tests.support.endpoints import make_group
from tests.support.idle_clock import IdleClock
from tests.support.waiting import until


@asynccontextmanager
async def closing(target: DrillTarget) -> AsyncIterator[None]:
    """Close the cluster client's connections on exit."""
    try:
        yield
    finally:
        await target.close()


def endpoints_entry(running: Cluster, group: Group):
    """Return the group's entry as it would appear in endpoints.json."""
    url = f"http://127.0.0.1:{running.rpc_ports[group.index]}"
    return make_group(group.name, conductor={"rpc": url, "pid": os.getpid()})


async def test_last_of_two_pauses_resumes_the_conductor(tmp_path: Path, target: DrillTarget) -> None:
    async with closing(target), cluster(tmp_path) as running:
        (group,) = running.groups
        fault = PauseConductors(target, [endpoints_entry(running, group)])
        shorter = PauseConductors(target, [endpoints_entry(running, group)])
        await fault.prepare()
        await shorter.prepare()
        await shorter.lift()
        assert group.conductor.component.control.core.control.paused
        await asyncio.to_thread(fault.abandon)  # abandon blocks, and the conductor runs on this test's event loop
        assert not group.conductor.component.control.core.control.paused
        await asyncio.to_thread(fault.abandon)


@pytest.mark.extended
async def test_paused_conductor_passes_on_transferred_leadership(
    idle_clock: IdleClock, tmp_path: Path, target: DrillTarget
) -> None:
    async with closing(target), cluster(tmp_path, 3, platform=idle_clock.platform) as running:
        leader = await until(lambda: running.leader, "a leader")
        successor = next(group for group in running.groups if group is not leader)
        epoch = leader.conductor.component.raft.replicated_state.epoch
        fault = TransferToPaused(target, endpoints_entry(running, leader), endpoints_entry(running, successor))
        await fault.prepare()
        await fault.inject()
        await until(
            lambda: running.leader not in (None, successor) and running.leader.conductor, "an unpaused conductor leads"
        )
        assert running.leader.conductor.component.raft.replicated_state.epoch >= epoch + 2, (
            "the paused conductor led in between"
        )
        await asyncio.to_thread(fault.abandon)


@pytest.mark.extended
async def test_rejected_operator_call_raises(idle_clock: IdleClock, tmp_path: Path, target: DrillTarget) -> None:
    async with closing(target), cluster(tmp_path, 3, platform=idle_clock.platform) as running:
        leader = await until(lambda: running.leader, "a leader")
        follower = next(group for group in running.groups if group is not leader)
        fault = TransferToPaused(target, endpoints_entry(running, follower), endpoints_entry(running, leader))
        with pytest.raises(DrillError, match=f"{follower.name} did not transfer leadership: node"):
            await fault.inject()


def test_undo_is_repeated_until_a_restarting_process_responds(target: DrillTarget, monkeypatch) -> None:
    responses = [False, False, True, True]
    monkeypatch.setattr(operator_actions, "post_best_effort", lambda *_: responses.pop(0))
    monkeypatch.setattr(operator_actions, "UNDO_RETRY_S", 0.0)
    fault = PauseConductors(target, target.groups()[:1])
    fault.register_undo("unused", "conductor_resume")
    fault.abandon()
    assert responses == [True]
