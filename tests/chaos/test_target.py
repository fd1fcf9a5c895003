"""Tests of when a drill considers a group to be in sync."""

import json
import os

import msgspec
import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.chaos.target import DrillError, DrillTarget
from flashblocks.wire.jsonrpc import METHOD_NOT_FOUND
from tests.support.endpoints import make_group, record_components

HEAD = 1000


class ScriptedTarget(DrillTarget):
    """A cluster whose second group's builder is `behind_s` behind the head; None means that it does not respond."""

    def __init__(self, endpoints_path, block_time_s, behind_s, health, branch="0xaa", has_method=True):
        super().__init__(endpoints_path)
        self._block_time_s = block_time_s
        self._behind_s = behind_s
        self._health = health
        self._branch = branch
        self._has_method = has_method

    def client(self, url):
        target = self
        is_scripted = url == self.groups()[1].actors["builder"].rpc
        behind_s, branch = (self._behind_s, self._branch) if is_scripted else (0, "0xaa")

        class Client:
            async def call(self, method, *params, timeout_s=None):
                if method == "flashblocks_status":
                    return {"health": target._health, "sealed": HEAD}
                if method == "flashblocks_blockStatus":
                    if not target._has_method:
                        raise RpcRejected(METHOD_NOT_FOUND, "method not found")
                    return "committed" if params[1] == "0xaa" else "not_committed"
                if behind_s is None:
                    return None
                number = HEAD - round(behind_s / target._block_time_s)
                block = {"number": hex(number), "timestamp": hex(int(number * target._block_time_s)), "hash": branch}
                return block["number"] if method == "eth_blockNumber" else block

        return Client()


@pytest.mark.parametrize("block_time_s", [0.2, 1, 2])
@pytest.mark.parametrize(
    ("behind_s", "health", "in_sync"),
    [
        (0, "healthy", True),
        (2, "healthy", True),
        (4, "healthy", False),
        (None, "healthy", False),
        (0, "lagging", False),
    ],
)
async def test_in_sync_is_measured_in_time(target, block_time_s, behind_s, health, in_sync):
    scripted = ScriptedTarget(target.endpoints_path, block_time_s, behind_s, health)
    assert await scripted.is_in_sync(scripted.groups()[1]) is in_sync


@pytest.mark.parametrize("has_method", [True, False])
@pytest.mark.parametrize("behind_s", [0, -400])
async def test_only_the_group_on_a_discarded_branch_is_not_in_sync(target, behind_s, has_method):
    scripted = ScriptedTarget(target.endpoints_path, 2, behind_s, "healthy", "0xbb", has_method)
    assert [await scripted.is_in_sync(group) for group in scripted.groups()[:2]] == [True, False]


@pytest.mark.parametrize(
    ("behind_s", "health", "problem"),
    [
        (4, "healthy", "sequencer-1 is not in sync"),
        (0, "connection_down", r"sequencer-1 is unhealthy .connection"),
    ],
)
async def test_group_that_is_behind_or_lacks_a_component_is_not_healthy(target, behind_s, health, problem):
    scripted = ScriptedTarget(target.endpoints_path, 2, behind_s, health)
    with pytest.raises(DrillError, match=problem):
        await scripted.wait_until_healthy(0)


class StartingCluster(DrillTarget):
    """A fake cluster whose last group is in sync only after a number of polls."""

    def __init__(self, polls):
        self.polls = polls

    def groups(self):
        return [make_group("sequencer-0"), make_group("sequencer-1")]

    async def is_in_sync(self, group):
        self.polls -= group.name == "sequencer-1"
        return group.name == "sequencer-0" or self.polls <= 0


async def test_the_first_fault_waits_until_every_group_is_up():
    starting = StartingCluster(polls=3)
    await starting.wait_for_groups(30)
    assert starting.polls == 0
    with pytest.raises(DrillError, match="sequencer-1: not in sync after 0 s"):
        await StartingCluster(polls=3).wait_for_groups(0)


async def test_restarting_actor_has_no_process_to_signal(target):
    known = msgspec.to_builtins(target.endpoints())
    actors = known["groups"][0]["actors"]
    actors["conductor"]["pid"] = os.getpid()
    record_components(target.endpoints_path, os.getpid())
    actors["op-node"]["pid"] = 0
    target.endpoints_path.write_text(json.dumps(known))
    (found,) = await target.wait_for_processes(["sequencer-0/conductor"], 0)
    assert found.process.pid == os.getpid()
    for actor in ("op-node", "builder"):  # no pid yet, and the pid of a process that has exited
        with pytest.raises(DrillError, match=f"sequencer-0/{actor} is not running"):
            await target.wait_for_processes(["sequencer-0/conductor", f"sequencer-0/{actor}"], 0)
