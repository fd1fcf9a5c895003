"""Random faults in a stack of test doubles: nothing that was published is lost, and the chain recovers."""

import asyncio
import contextlib
import random

import pytest

from flashblocks.conductor.orphaned_origins import ORPHANED_ORIGIN_REASON
from tests.upstream.runner import run_on_doubles
from tests.upstream.stack import RPC_ERRORS, Options

FAULTS = 6
KILLED = ("conductor", "op-node", "rollup-boost", "builder", "client")


async def inject(stack, choose):
    """Inject one fault, most often into the leader's group, and end it. Return its kind."""
    leader = await stack.leader()
    group = choose.choice([leader, leader, *stack.groups])
    kind = choose.choice([*KILLED, "hang", "transfer", "reset", "reorg", "mode", "recover"])
    lasts_s = choose.uniform(0.1, 6)
    print(f"{stack.now():.2f} {kind} in {group} for {lasts_s:.1f} s; {leader} leads")
    if kind in KILLED:
        await stack.kill(f"{group}/{kind}")  # a client restarts without its blocks
        await asyncio.sleep(lasts_s)
        await stack.start(f"{group}/{kind}")
    elif kind == "hang":
        await stack.hang(f"{group}/{choose.choice(KILLED)}", lasts_s)
    elif kind == "transfer":
        await stack.call(f"{leader}/conductor", "conductor_transferLeader")
    elif kind == "reset":
        await stack.call(f"{group}/op-node", "admin_resetDerivationPipeline")
    elif kind == "reorg":
        await stack.reorganise_l1(choose.randint(1, 7))
    elif kind == "mode":
        await stack.set_execution_mode(choose.choice(["dry_run", "disabled"]))
        await asyncio.sleep(lasts_s)
        await stack.set_execution_mode("enabled")
    else:
        await stack.set_recover_mode(True)
        await asyncio.sleep(lasts_s)
        await stack.set_recover_mode(False)
    return kind


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.long if seed else pytest.mark.extended) for seed in range(24)]
)
def test_random_faults(seed, tmp_path):
    choose = random.Random(seed)
    options = Options(client=choose.choice(["op-geth", "op-reth"]), reset_s=choose.choice([0.05, 0.05, 1.0, 7.0]))

    async def run(stack):
        await stack.start_conductors()
        await asyncio.sleep(20)  # for L1 to have blocks to reorganise
        kinds = []
        for _ in range(FAULTS):
            with contextlib.suppress(*RPC_ERRORS):
                kinds.append(await inject(stack, choose))
            await asyncio.sleep(choose.uniform(0, 4))
        await asyncio.sleep(10)
        await stack.wait_until_steady()
        await stack.assert_nothing_lost()
        assert {each.reason for each in stack.rewinds.values()} <= {ORPHANED_ORIGIN_REASON}
        assert "reorg" in kinds or not stack.rewinds

    run_on_doubles(run, tmp_path, options, seed)
