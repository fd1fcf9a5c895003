"""What an operator does to a stack: repeated kills, and the steps of docs/how-to/replace-op-conductor.md."""

import asyncio
import random
import re
import shutil

from flashblocks.wire.hexadecimal import to_int
from tests.upstream.stack import BLOCK_TIME_S


async def wait_for_blocks(stack, count):
    target = (await stack.head(await stack.leader()))["number"] + count

    async def is_reached():
        return (await stack.head(await stack.leader()))["number"] >= target

    await stack.until(is_reached, f"block {target} is sealed", 60 + count * BLOCK_TIME_S)


async def kill_leaders(stack, component, count):
    """Kill the leader's component at random moments of a block, and return the longest gap after each, in ms."""
    moments = random.Random(component)
    gaps_ms = []
    for _ in range(count):
        leader = await stack.wait_until_steady()
        await asyncio.sleep(moments.uniform(0, BLOCK_TIME_S))
        killed_at = stack.now()
        await stack.kill(name := f"{leader}/{component}")
        assert await stack.wait_until_steady([each for each in stack.groups if each != leader]) != leader
        gaps_ms.append(round(1000 * stack.longest_gap_s(killed_at)))
        await stack.start(name)
    return gaps_ms


async def lose_power(stack):
    """Kill and restart the groups and the verifier, and return the block numbers at which the clients restarted."""
    clients, *others = map(stack.names_of, ("client", "builder", "rollup-boost", "op-node", "conductor"))
    await asyncio.gather(*(stack.kill(name) for names in (clients, *others) for name in names))
    await asyncio.gather(*map(stack.start, clients))
    heads = [to_int(await stack.call(name, "eth_blockNumber")) for name in clients]
    print(f"block {max(number for _, number, *_ in stack.flashblocks)} was open, and the clients restarted at {heads}")
    for names in others:
        await asyncio.gather(*map(stack.start, names))
    return heads


async def stop_the_chain(stack, *, is_op_conductor=False):
    """Follow the how-to's first steps, of the switch or of the way back. Stop the conductors, and return the head."""
    leader = await stack.leader()
    for group in stack.groups:
        await stack.call(f"{group}/conductor", "conductor_pause")
    if is_op_conductor:
        await stack.call(f"{leader}/op-node", "admin_setRecoverMode", True)
        await stack.wait_for_head(leader, (await stack.head(leader))["number"] + 2)
    await stack.call(f"{leader}/op-node", "admin_stopSequencer")
    await stack.call(f"{leader}/op-node", "admin_setRecoverMode", False)

    async def agree():
        status = None if is_op_conductor else await stack.status(leader)
        heads = [await stack.head(group) for group in stack.groups]
        is_sealed = status is None or (status["index"], status["sealed"]) == (None, heads[0]["number"])
        return is_sealed and len({head["hash"] for head in heads}) == 1 and heads[0]

    head = await stack.until(agree, "every op-node has the same head")
    for group in stack.groups:
        await stack.kill(f"{group}/conductor")
        shutil.rmtree(stack.directory / group / "conductor")
    if not is_op_conductor:
        await asyncio.sleep(BLOCK_TIME_S)  # op-conductor would publish the rest of the builder's stream
    return head


async def bootstrap_op_conductor(stack, flags=""):
    """Follow the steps of the way back from the start of op-conductor on."""
    stack.op_conductor_flags = f"--paused {flags}"
    first, *others = stack.groups
    await asyncio.gather(*(stack.start(f"{group}/conductor") for group in stack.groups))
    assert await stack.leader() == first
    for group in others:
        address = stack.address(f"{group}/conductor", "raft")
        await stack.call(f"{first}/conductor", "conductor_addServerAsVoter", group, address, 0)

    async def start():
        await stack.call(f"{first}/op-node", "admin_startSequencer", (await stack.head(first))["hash"])
        return True

    await stack.until(start, "the sequencer starts")
    await stack.wait_until_steady()
    for group in stack.groups:
        await stack.call(f"{group}/conductor", "conductor_resume")
    stack.op_conductor_flags = flags


async def wait_for_problem(stack, group, pattern, seconds=10):
    async def find():
        return re.search(pattern, "\n".join((await stack.status(group))["problems"]))

    return await stack.until(find, f"{group} reports {pattern!r}", seconds)


async def assert_recovers(stack):
    await stack.wait_until_steady()
    await stack.assert_nothing_lost()
    assert not [each for group in stack.groups for each in (await stack.status(group))["problems"]]
