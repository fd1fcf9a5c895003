"""The conductor's parts on a log that starts after block 0. Whole stacks are in tests/upstream/test_start_block.py."""

import pytest
import structlog
from msgspec.structs import replace

from flashblocks.actors.conductor import start_block
from flashblocks.actors.conductor.builder_watch import BuilderWatch
from flashblocks.actors.conductor.problems import LASTING_S, describe_group
from flashblocks.replicated_state.state_machine import Claim, StateMachine
from flashblocks.wire.hexadecimal import data, to_int
from tests.actors.group_under_test import Group, cluster
from tests.conductor.chain_builder import NODE
from tests.conductor.core_harness import CoreHarness
from tests.support.stubs import responding
from tests.support.virtual_clock import LOCALHOST, on_virtual_clock
from tests.support.waiting import until

FIRST = 100


def hash_of(number):
    return number.to_bytes(32)


def harness_with_blocks(count):
    harness = CoreHarness(blocks=0)
    harness.chain.state_machine = StateMachine(FIRST, hash_of(FIRST))
    harness.chain.state_machine.apply(Claim(harness.chain.epoch, NODE))
    harness.chain.add_blocks(count)
    return harness


@on_virtual_clock
async def test_builder_with_a_discarded_chain_catches_up_from_the_genesis_block(world):
    async def get_block(tag, full):
        number = to_int(tag)
        return {"hash": data(hash_of(FIRST if number == FIRST else 1))} if number >= FIRST else None

    methods = {"eth_blockNumber": responding(hex(FIRST + 5)), "eth_getBlockByNumber": get_block}
    builder = await world.start(world.platform.rpc_server(LOCALHOST, 0, methods))
    control = harness_with_blocks(6)
    control.run(0.5)
    control.read_block = responding(None)
    watch = BuilderWatch(builder.url, None, control, world.platform, structlog.get_logger())
    world.process.spawn(watch.run())
    assert f"block {FIRST + 1} cannot be read" in await until(lambda: watch.problem, "the builder is checked")


@pytest.mark.parametrize(("safe_number", "cause"), [(FIRST - 5, "it is catching up"), (FIRST + 1, "derived other")])
def test_safe_head_is_blamed_for_a_lag_only_if_it_differs_from_a_known_block(safe_number, cause):
    harness = harness_with_blocks(6)
    harness.op_node_head = FIRST + 2, harness.chain.state_machine.state.hash_at(FIRST + 2)
    harness.op_node_fields = {"safe_number": safe_number, "safe_hash": hash_of(1), "is_upstream": True}
    harness.run(3)
    (problem,) = describe_group(harness.core, LASTING_S, "", None)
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
