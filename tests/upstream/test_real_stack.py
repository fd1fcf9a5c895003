"""Longer runs that need the real programs: repeated kills, and the how-to's switch from op-conductor and back."""

import statistics

import pytest

from flashblocks.wire.hexadecimal import to_int
from tests.upstream.operations import bootstrap_op_conductor, kill_leaders, stop_the_chain
from tests.upstream.runner import REAL, on_stacks
from tests.upstream.stack import VERIFIER

KILLS = 10


@pytest.mark.parametrize("component", ["conductor", "op-node", "rollup-boost"])
@on_stacks(REAL)
async def test_ten_kills_lose_nothing(stack, component):
    await stack.start_conductors()
    gaps_ms = await kill_leaders(stack, component, KILLS)
    print(f"longest gap after each kill: median {statistics.median(gaps_ms)} ms of {gaps_ms}")
    await stack.assert_nothing_lost()
    assert not stack.rewinds


@on_stacks(REAL)
async def test_switch_from_op_conductor_and_back(stack):
    await bootstrap_op_conductor(stack)
    head = await stop_the_chain(stack)
    stack.op_conductor_flags = None
    stack.options.conductor["start_block"] = f"{head['number']}:{head['hash']}"
    await stack.start_conductors()
    await kill_leaders(stack, "conductor", 1)
    await stack.assert_nothing_lost()
    assert (await stack.block(VERIFIER, head["number"]))["hash"] == head["hash"]

    await stack.wait_until_steady()
    head = await stop_the_chain(stack)
    await bootstrap_op_conductor(stack)
    await kill_leaders(stack, "conductor", 1)
    last = await stack.block(await stack.leader(), "latest")

    async def has_verifier_followed():
        return (await stack.block(VERIFIER, last["number"]) or {}).get("hash") == last["hash"]

    await stack.until(has_verifier_followed, "the verifier has the same chain")
    assert to_int(last["number"]) > head["number"]
    assert (await stack.block(VERIFIER, head["number"]))["hash"] == head["hash"]
