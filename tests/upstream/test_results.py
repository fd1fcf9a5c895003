"""Behind upstream's rollup-boost, a sealed block has the published results, or subscribers are told of a rewind."""

import asyncio

import pytest
from msgspec.structs import replace

from flashblocks.actors.component import fault_points
from flashblocks.chaos.simulation.upstream_client import FORKCHOICE
from flashblocks.conductor.sealing import WRONG_RESULTS_REASON
from flashblocks.execution.block.genesis import DEFAULT_CHAIN_ID
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.hexadecimal import data
from tests.upstream.operations import wait_for_blocks
from tests.upstream.runner import DOUBLES, on_stacks, run_on_doubles, usual_options
from tests.upstream.stack import SPARE_ACCOUNT, VERIFIER, transfer

pytestmark = pytest.mark.extended

READ_BALANCE = b"\x73" + fault_points.DIVERGED_ACCOUNT + b"\x31"
CONTRACTS = {
    "status": READ_BALANCE + bytes.fromhex("601c575f5ffd5b00"),  # reverts if the balance is zero
    "logs": READ_BALANCE + bytes.fromhex("5f5fa100"),  # logs it as a topic
    "gas": READ_BALANCE + bytes.fromhex("5f5500"),  # stores it
}
"""Creation code with another result on a diverged builder."""


@pytest.fixture
def diverge(monkeypatch):
    """Return a switch that gives every builder's state one more wei, as the drill `builder-diverges` does."""

    def switch(is_on):
        def alter(mint):
            if is_on:
                mint(fault_points.DIVERGED_ACCOUNT, 1)

        monkeypatch.setattr(fault_points, "diverge_if_armed", alter)

    return switch


async def send(stack, result):
    fields = {"max_fee_per_gas": 10**10, "max_priority_fee_per_gas": 10**6, "gas_limit": 100_000, "to": None}
    raw = sign_transaction(
        SPARE_ACCOUNT.private_key, chain_id=DEFAULT_CHAIN_ID, nonce=0, data=CONTRACTS[result], **fields
    )
    for group in stack.groups:
        sent = await stack.call(f"{group}/rollup-boost", "eth_sendRawTransaction", data(raw))
    return sent


async def publish_wrong_receipt(stack, leader, diverge, result="status"):
    """Return the transaction once it is published. Later builds are right."""
    await stack.wait_for_open_block(leader)
    diverge(True)
    await asyncio.sleep(0.25)
    sent = await send(stack, result)

    async def is_published():
        return any(sent in receipts for receipts in stack.receipts.values())

    await stack.until(is_published, "the transaction is published")
    diverge(False)
    return sent


async def assert_withdrawn(stack, sent):
    """Assert that one rewind has withdrawn the wrong receipt, and that nothing else excuses it."""
    await stack.until(lambda: stack.call(f"{VERIFIER}/client", "eth_getTransactionReceipt", sent), "it is sealed")
    await stack.assert_nothing_lost()
    (rewind,) = stack.rewinds.values()
    assert rewind.reason == WRONG_RESULTS_REASON
    stack.rewinds.clear()
    assert sent in (await stack.broken_preconfirmations())[1]


def add_builder_transaction(stack, nonce):
    """Put a transaction behind the committed ones of a resumed build, as op-rbuilder does if it has a key."""

    async def intercept(group, method, params, call):
        if method == FORKCHOICE and params[1] and not params[1]["noTxPool"]:
            params[1]["transactions"].append(transfer(SPARE_ACCOUNT, nonce))
        return await call()

    stack.intercept = intercept


@pytest.mark.parametrize("result", CONTRACTS)
@on_stacks(DOUBLES, client="op-reth", groups="a", has_state_roots=False)
async def test_block_that_the_client_rebuilds_for_its_state_root_is_rewound_if_a_result_differs(stack, diverge, result):
    await stack.start_conductors()
    await assert_withdrawn(stack, await publish_wrong_receipt(stack, "a", diverge, result))


@on_stacks(DOUBLES, groups="a")
async def test_committed_prefix_is_rewound_if_a_result_differs(stack, diverge):
    await stack.start_conductors()
    await assert_withdrawn(stack, await publish_wrong_receipt(stack, "a", diverge))


@pytest.mark.parametrize("has_key", [False, True])
@on_stacks(DOUBLES, client="op-reth")
async def test_successor_does_not_build_on_the_wrong_results_of_an_earlier_leader(stack, diverge, has_key):
    leader = await stack.start_conductors()
    sent = await publish_wrong_receipt(stack, leader, diverge)
    if has_key:
        add_builder_transaction(stack, nonce=1)
    await stack.call(f"{leader}/conductor", "conductor_transferLeader")
    await assert_withdrawn(stack, sent)


@on_stacks(DOUBLES, client="op-reth")
async def test_successor_behind_our_rollup_boost_does_not_seal_them_either(stack, diverge):
    leader = await stack.start_conductors()
    successor = next(group for group in stack.groups if group != leader)
    stack.options = replace(stack.options, has_own_rollup_boost=True)
    await stack.kill(f"{successor}/rollup-boost")
    await stack.start(f"{successor}/rollup-boost")
    assert await stack.wait_until_steady() == leader
    sent = await publish_wrong_receipt(stack, leader, diverge)
    await stack.call(f"{leader}/conductor", "conductor_transferLeaderToServer", successor, "")
    await assert_withdrawn(stack, sent)


@on_stacks(DOUBLES, client="op-reth", has_state_roots=False)
async def test_healthy_block_goes_on_behind_the_successors_own_transaction(stack):
    leader = await stack.start_conductors()
    number = await stack.wait_for_open_block(leader)
    before = (await stack.status(leader))["epoch"]
    add_builder_transaction(stack, nonce=0)
    await stack.call(f"{leader}/conductor", "conductor_transferLeader")
    await stack.assert_nothing_lost()
    assert sum((epoch, each) == (before + 1, number) for epoch, each, _, _ in stack.flashblocks) > 2
    assert not stack.rewinds


@pytest.mark.parametrize("groups", ["a", "abc"])
def test_chain_goes_on_while_every_builder_stays_diverged(tmp_path, diverge, groups):
    async def test(stack):
        await stack.start_conductors()
        diverge(True)
        sent = await send(stack, "status")
        await wait_for_blocks(stack, 8)
        assert await stack.call(f"{VERIFIER}/client", "eth_getTransactionReceipt", sent)
        assert 1 <= len(stack.rewinds) <= len(groups)
        assert any("contradicted" in each for each in (await stack.status(await stack.leader()))["problems"])
        diverge(False)
        await wait_for_blocks(stack, 2)
        await stack.wait_for_open_block(await stack.wait_until_steady([await stack.leader()]))
        await stack.assert_nothing_lost()

    run_on_doubles(test, tmp_path, replace(usual_options("op-reth"), groups=groups))
