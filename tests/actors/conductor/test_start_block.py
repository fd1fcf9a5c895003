"""The conductor's parts on a log that starts after block 0. Whole stacks are in tests/upstream/test_start_block.py."""

from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from flashblocks.actors.conductor import start_block
from flashblocks.actors.conductor.builder_watch import BuilderWatch
from flashblocks.actors.conductor.problems import LASTING_S, describe_group
from flashblocks.conductor.health import UnhealthyReason
from flashblocks.replicated_state.state_machine import Claim, SealWithPayload, StateMachine
from flashblocks.wire.hexadecimal import data, to_int
from tests.actors.group_under_test import Group, cluster
from tests.waiting import until

FIRST = 1000


def hash_of(number):
    return number.to_bytes(32)


def core_with_blocks(count):
    machine = StateMachine(FIRST, hash_of(FIRST))
    machine.apply(Claim(1, "a"))
    for number in range(FIRST + 1, FIRST + count + 1):
        hashes = {"parent_hash": hash_of(number - 1), "block_hash": hash_of(number)}
        machine.apply(SealWithPayload(epoch=1, node="a", number=number, payload=b"block", **hashes))
    core = Mock()
    core.context.raft_status.replicated_state = machine.state
    return core


async def test_search_on_a_builder_with_a_discarded_chain_ends_at_the_genesis_block():
    def respond(method, number=None, full=False):
        if method == "eth_blockNumber":
            return hex(FIRST + 5)
        return {"hash": data(hash_of(FIRST if to_int(number) == FIRST else 1))} if to_int(number) >= FIRST else None

    platform = Mock()
    platform.rpc_client.return_value.call = AsyncMock(side_effect=respond)
    watch = BuilderWatch("", None, Mock(core=core_with_blocks(6)), platform, Mock())
    assert await watch._common_ancestor(FIRST + 6) == FIRST


@pytest.mark.parametrize(("safe_number", "cause"), [(FIRST - 5, "it is catching up"), (FIRST + 1, "derived other")])
def test_safe_head_is_blamed_for_a_lag_only_if_it_differs_from_a_known_block(safe_number, cause):
    core = core_with_blocks(6)
    core.control.health.unhealthy_reason = UnhealthyReason.LAGGING
    core.observed.op_node_resetting = False
    core.op_node_head = FIRST + 2, hash_of(FIRST + 2)
    core.derived_head = safe_number, hash_of(1)
    (problem,) = describe_group(core, LASTING_S, "", None)
    assert cause in problem


@pytest.mark.extended
async def test_op_node_of_another_chain_is_a_problem_until_it_is_replaced(tmp_path, monkeypatch):
    monkeypatch.setattr(start_block, "CHECK_INTERVAL_S", 0.01)
    settings_of = Group.op_node_settings.fget
    other = data(hash_of(2))
    monkeypatch.setattr(
        Group, "op_node_settings", property(lambda group: replace(settings_of(group), genesis_hash=other))
    )
    async with cluster(tmp_path) as deployment:
        (group,) = deployment.groups
        status = group.conductor.component.status
        await until(lambda: any(other in each and "--genesis-path" in each for each in status()["problems"]), "named")
        monkeypatch.setattr(Group, "op_node_settings", property(settings_of))
        await group.kill_op_node()
        await group.start_op_node()
        await until(lambda: group.is_sequencing and not status()["problems"], "the problem ends")
