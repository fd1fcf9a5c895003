"""An operator's switches at the conductor and the op-node survive restarts, and miner settings reach every group."""

from functools import partial
from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.conductor.switches import MinerCall
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.wire.hexadecimal import to_int
from tests.actors.group_under_test import Group, cluster
from tests.support.virtual_clock import World, on_virtual_clock
from tests.support.waiting import until


async def call(client: RpcClient, method: str, *params: Any) -> Any:
    try:
        return await client.call(method, *params, timeout_s=30)
    finally:
        await client.close()


def switches(group: Group) -> tuple[dict[str, Any], dict[str, Any]]:
    return group.conductor.component.status()["switches"], group.op_node.component.status()["switches"]


async def restart(group: Group) -> None:
    await group.kill_conductor()
    await group.kill_op_node()
    await group.start_op_node()
    await group.start_conductor()


async def wait_until_able_to_start(group: Group) -> None:
    """Wait for the state in which an active conductor would have started its sequencer."""
    control = group.conductor.component.control.core.control
    await until(lambda: control.claimed and control.health.readiness.name != "UNKNOWN", "it leads and knows its health")


@on_virtual_clock
async def test_a_halt_survives_restarts_until_the_conductor_is_resumed(world: World, tmp_path: Path) -> None:
    async with cluster(tmp_path, world=world) as deployment:
        group = await until(lambda: deployment.leader, "a leader")
        await call(group.rpc(), "conductor_pause")
        await call(group.op_node_rpc(), "admin_stopSequencer")
        await restart(group)
        await wait_until_able_to_start(group)
        assert group.conductor.component.control.core.control.operation_count == 0
        assert switches(group) == ({"paused": True}, {"sequencer": "stopped"})

        await call(group.rpc(), "conductor_resume")
        assert switches(group) == ({}, {})
        await restart(group)
        await until(lambda: group.is_sequencing, "the resumed conductor starts the sequencer after a restart")


@on_virtual_clock
async def test_a_stopped_conductor_stays_stopped_and_its_own_stop_of_the_sequencer_is_no_switch(
    world: World, tmp_path: Path
) -> None:
    async with cluster(tmp_path, world=world) as deployment:
        group = await until(lambda: deployment.leader, "a leader")
        await call(group.rpc(), "conductor_stop")
        await until(lambda: not group.is_sequencing, "the conductor stops the sequencer")
        with pytest.raises(RpcRejected, match="cannot resume a stopped conductor"):
            await call(group.rpc(), "conductor_resume")
        await restart(group)
        await wait_until_able_to_start(group)
        assert group.conductor.component.control.core.control.operation_count == 0
        assert switches(group) == ({"stopped": True}, {})

        await call(group.rpc(), "conductor_resume")
        await until(lambda: group.is_sequencing, "the chain continues")
        assert switches(group) == ({}, {})


@on_virtual_clock
async def test_leader_overrides_are_shown_and_end_with_their_process(world: World, tmp_path: Path) -> None:
    async with cluster(tmp_path, world=world) as deployment:
        group = await until(lambda: deployment.leader, "a leader")
        await call(group.rpc(), "conductor_overrideLeader", True)
        await call(group.op_node_rpc(), "admin_overrideLeader")
        assert switches(group) == ({"leader_overridden": True}, {"leader_overridden": True})
        await restart(group)
        assert switches(group) == ({}, {})


@on_virtual_clock
async def test_the_latest_throttle_reaches_every_group_even_if_its_conductor_was_down(
    world: World, tmp_path: Path
) -> None:
    async with cluster(tmp_path, 3, world=world) as deployment:
        first, second, third = deployment.groups
        limits: dict[Group, tuple[int, ...]] = {}

        async def set_limits(group: Group, *sizes: str) -> bool:
            limits[group] = tuple(to_int(size, "size") for size in sizes)
            return True

        for group in deployment.groups:
            group.boost.server.methods["miner_setMaxDASize"] = partial(set_limits, group)
        await call(third.rpc(), "miner_setMaxDASize", "0x1", "0x2")
        await third.kill_conductor()
        assert await call(first.rpc(), "miner_setMaxDASize", "0x12c", "0x3e8") is True
        assert limits.get(first) == (300, 1000)
        await until(lambda: limits.get(second) == (300, 1000), "the second group is throttled")

        await first.kill_conductor()
        await second.kill_conductor()
        await second.start_conductor()
        await third.start_conductor()
        await until(lambda: limits.get(third) == (300, 1000), "the third group learns it from the second")

        with pytest.raises(RpcRejected):
            await call(third.rpc(), "miner_setMaxDASize", "much", "0x0")
        assert third.conductor.component.switches.current.miner["miner_setMaxDASize"].params == ["0x12c", "0x3e8"]
        await call(third.rpc(), "miner_setMaxDASize", "0x0", "0x0")
        await first.start_conductor()
        await until(lambda: all(limits.get(each) == (0, 0) for each in deployment.groups), "the throttle is lifted")


def test_conductors_agree_on_the_order_of_simultaneous_miner_calls() -> None:
    calls = [MinerCall([], 1.0, "b"), MinerCall([], 2.0, "a"), MinerCall([], 2.0, "b")]
    for position, call in enumerate(calls):
        assert [other for other in calls if call.supersedes(other)] == calls[:position]
