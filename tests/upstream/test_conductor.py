"""Our conductor between upstream's op-node, rollup-boost and execution client."""

import asyncio

import pytest
from msgspec.structs import replace

from flashblocks.actors.conductor.op_node_repair import sibling_attributes
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient
from flashblocks.chaos.simulation.upstream_client import forkchoice
from flashblocks.conductor.reorgs import FORCED_REORG_REASON, ORPHANED_ORIGIN_REASON
from flashblocks.replicated_state import state_machine
from flashblocks.wire.hexadecimal import quantity, to_bytes, to_int
from tests.upstream.double_stack import DoubleStack
from tests.upstream.operations import stop_the_chain, wait_for_blocks
from tests.upstream.runner import DOUBLES, REAL, on_stacks
from tests.upstream.stack import BLOCK_TIME_S, L1_BLOCK_TIME_S, VERIFIER

pytestmark = pytest.mark.extended

WITHOUT_DEBUG = ("eth", "miner")


async def epoch(stack):
    return (await stack.status(await stack.leader()))["epoch"]


@pytest.mark.parametrize("component", ["conductor", "op-node", "rollup-boost", "builder"])
@on_stacks()
async def test_kill_in_an_open_block_loses_nothing(stack, component):
    leader = await stack.start_conductors()
    await stack.wait_for_open_block(leader)
    await stack.kill(f"{leader}/{component}")
    assert await stack.wait_until_steady([each for each in stack.groups if each != leader]) != leader
    await stack.start(f"{leader}/{component}")
    await stack.assert_nothing_lost()
    assert not stack.rewinds


@pytest.mark.parametrize("component", ["conductor", "op-node", "rollup-boost"])
@on_stacks(DOUBLES)
async def test_stream_goes_on_in_the_block_after_a_failover_too(stack, component):
    leader = await stack.start_conductors()
    for offset_s in (0.3, 1.0, 1.7):
        await asyncio.sleep(offset_s)
        killed_at = stack.now()
        await stack.kill(name := f"{leader}/{component}")
        await asyncio.sleep(3 * BLOCK_TIME_S)
        assert stack.longest_gap_s(killed_at) < 0.45
        await stack.start(name)
        leader = await stack.wait_until_steady()


@on_stacks(DOUBLES, groups="a")
async def test_check_of_preconfirmations_fails_for_a_reordered_block(stack):
    await stack.start_conductors()
    epoch, number, index, hashes = flashblock = next(each for each in stack.flashblocks if len(each[3]) > 1)
    stack.flashblocks[epoch, number, index, hashes[::-1]] = stack.flashblocks.pop(flashblock)
    assert (await stack.broken_preconfirmations())[1] == [
        each for each, was in zip(hashes[::-1], hashes, strict=True) if each != was
    ]


async def follow_l1_reorg(stack):
    await stack.start_conductors()

    async def has_a_late_origin():
        return (await stack.head(await stack.leader()))["l1origin"]["number"] >= 6

    await stack.until(has_a_late_origin, "several L1 origins have been used")
    before = await stack.head(await stack.leader())
    await stack.reorganise_l1(7)
    kept = await stack.last_block_with_canonical_origin(before["number"])

    async def is_rewound():
        return stack.rewinds

    await stack.until(is_rewound, "a rewind is announced", 30)
    await stack.wait_until_steady()
    await stack.assert_nothing_lost()
    (rewind,) = stack.rewinds.values()
    assert rewind.reason == ORPHANED_ORIGIN_REASON and rewind.number == kept < before["number"]
    assert (await stack.block(VERIFIER, before["number"]))["hash"] != before["hash"]


@on_stacks()
async def test_l1_reorg_rewinds_the_blocks_of_orphaned_origins(stack):
    await follow_l1_reorg(stack)


@on_stacks(DOUBLES, client="op-reth", client_apis=WITHOUT_DEBUG, reset_s=8.0, conductor={"peer_urls": None})
async def test_l1_reorg_needs_no_flag_and_waits_for_slow_resets(stack):
    await follow_l1_reorg(stack)


async def rewind_two_blocks(stack):
    leader = await stack.start_conductors()
    await wait_for_blocks(stack, 2)
    discarded = await stack.block(leader, "latest")
    target = to_int(discarded["number"]) - 2
    await stack.set_recover_mode(True)  # otherwise the clients may build the same blocks again
    await stack.call(f"{leader}/conductor", "conductor_rewind", quantity(target), None, "test")
    await stack.wait_until_steady()
    await wait_for_blocks(stack, 2)
    for group in stack.groups:
        assert (await stack.block(group, target + 2))["hash"] != discarded["hash"]
    assert [each.number for each in stack.rewinds.values()] == [target]


@on_stacks()
async def test_rewind_with_the_debug_api(stack):
    await rewind_two_blocks(stack)


@on_stacks(client_apis=WITHOUT_DEBUG)
async def test_rewind_without_the_debug_api(stack):
    await rewind_two_blocks(stack)


@on_stacks(DOUBLES, client="op-reth", reset_s=20.0)
async def test_rewind_on_op_reth_with_slow_resets(stack):
    await rewind_two_blocks(stack)


@on_stacks(DOUBLES, client="op-geth")
async def test_op_reth_follows_a_rewind_to_the_genesis_block_with_the_new_chain(stack):
    stack.options = replace(stack.options, client="op-reth")
    await stack.kill("c/client")
    await stack.start("c/client")
    leader = await stack.start_conductors()
    await wait_for_blocks(stack, 2)
    discarded = await stack.block("c", "latest")
    await stack.set_recover_mode(True)
    await stack.call(f"{leader}/conductor", "conductor_rewind", "0x0", None, "test")
    await stack.wait_until_steady()
    await wait_for_blocks(stack, 2)
    rebuilt = {(await stack.block(group, discarded["number"]))["hash"] for group in stack.groups}
    assert len(rebuilt) == 1 and discarded["hash"] not in rebuilt


@on_stacks(DOUBLES, client="op-reth")
async def test_rewind_causes_no_failover(stack):
    leader = await stack.start_conductors()
    for _ in range(4):
        before = await epoch(stack)
        await asyncio.sleep(0.7)
        await stack.call(
            f"{leader}/conductor", "conductor_rewind", hex((await stack.status(leader))["sealed"] - 1), None, "x"
        )
        assert (await stack.wait_until_steady(), await epoch(stack)) == (leader, before + 1)


async def rewind_a_block_that_reaches_l1_afterwards(stack):
    leader = await stack.start_conductors()
    number = (await stack.head(leader))["number"]
    discarded = await stack.payload(leader, number)
    await stack.set_recover_mode(True)  # so that another block takes its place
    await stack.call(f"{leader}/conductor", "conductor_rewind", quantity(number - 1), None, "test")
    await stack.wait_until_steady()
    await stack.set_recover_mode(False)
    stack.send_to_l1(discarded)
    return discarded.payload


@on_stacks(DOUBLES, conductor={"reorg_recovery_enabled": True})
async def test_discarded_block_that_reaches_l1_is_adopted_and_cannot_be_rewound_again(stack):
    block = await rewind_a_block_that_reaches_l1_afterwards(stack)
    await asyncio.sleep(L1_BLOCK_TIME_S)
    leader = await stack.wait_until_steady()
    assert [each.reason for each in stack.rewinds.values()] == ["test", FORCED_REORG_REASON]
    assert to_bytes((await stack.block(leader, block.block_number))["hash"]) == block.block_hash
    await stack.assert_nothing_lost()
    with pytest.raises(RpcRejected, match=f"from L1 again; the oldest possible block is {block.block_number}"):
        await stack.call(f"{leader}/conductor", "conductor_rewind", quantity(block.block_number - 1), None, "test")


@on_stacks(DOUBLES, client="op-reth")
async def test_discarded_block_that_reaches_l1_is_named_without_reorg_recovery(stack):
    await rewind_a_block_that_reaches_l1_afterwards(stack)

    async def is_named():
        return "--reorg-recovery-enabled" in "".join((await stack.status("a"))["problems"])

    await stack.until(is_named, "the conflict is listed")


@on_stacks(groups="a")
async def test_chain_continues_if_the_conductor_dies_while_the_client_is_on_the_sibling(stack):
    await stack.start_conductors()
    await wait_for_blocks(stack, 2)
    target = (await stack.status("a"))["sealed"] - 2
    await stack.call("a/conductor", "conductor_pause")
    await stack.call("a/op-node", "admin_stopSequencer")
    await stack.call("a/conductor", "conductor_rewind", quantity(target), None, "test")
    await stack.kill("a/conductor")
    block = await stack.payload("a", target)
    engine = EngineClient(stack.client("a/rollup-boost"))
    payload_id = await engine.start_build(forkchoice(block.payload.parent_hash), sibling_attributes(block))
    version = stack.config.payload_version(block.payload.timestamp)
    await engine.new_payload(sibling := await engine.get_payload(payload_id, version=version))

    async def is_on_sibling():
        await engine.set_head(forkchoice(sibling.payload.block_hash))
        await stack.call("a/op-node", "admin_resetDerivationPipeline")
        await asyncio.sleep(2 * L1_BLOCK_TIME_S)
        return to_bytes((await stack.head("a"))["hash"]) == sibling.payload.block_hash

    await stack.until(is_on_sibling, "the op-node is on the sibling")
    await stack.start("a/conductor")
    await stack.call("a/conductor", "conductor_resume")
    await stack.wait_until_steady()
    assert to_bytes((await stack.block("a", target))["hash"]) == block.payload.block_hash


@on_stacks()
async def test_open_block_is_sealed_when_an_operator_stops_the_chain(stack):
    number = await stack.wait_for_open_block(await stack.start_conductors())
    head = await stop_the_chain(stack)
    published = {each for _, height, _, hashes in stack.flashblocks if height >= number for each in hashes}
    sealed = [await stack.block("a", each) for each in range(number, head["number"] + 1)]
    assert published == {each for block in sealed for each in block["transactions"]}
    assert not stack.rewinds


@on_stacks(DOUBLES)
async def test_hung_execution_client_is_not_taken_for_the_builder(stack):
    leader = await stack.start_conductors()
    await stack.wait_for_open_block(leader)
    stack.hang(f"{leader}/client")
    successor = await stack.wait_until_steady([each for each in stack.groups if each != leader])
    assert (await stack.status(successor))["last_failover"]["failed_component"] == "fallback-el"


@on_stacks(client_apis=WITHOUT_DEBUG)
async def test_rewind_that_the_clients_cannot_perform_is_refused(stack):
    leader = await stack.start_conductors()
    with pytest.raises(RpcRejected, match=r"add debug to --http\.api"):
        await stack.call(f"{leader}/conductor", "conductor_rewind", "0x0", None, "test")
    await wait_for_blocks(stack, 2)
    assert not stack.rewinds


@on_stacks(groups="a")
async def test_blocks_built_under_an_override_are_read_through_rollup_boost(stack):
    await stack.start_sequencer_without_conductor("a")
    await stack.wait_for_head("a", 3)
    built = await stack.block("a", 3)
    await stack.kill("a/op-node")
    await stack.start("a/op-node")
    await stack.start_conductors()
    assert (await stack.block("a", 3))["hash"] == built["hash"]
    await stack.assert_nothing_lost()


@on_stacks()
async def test_op_node_imports_the_blocks_that_arrived_while_its_engine_was_down(stack):
    leader = await stack.start_conductors()
    away = next(each for each in stack.groups if each != leader)
    await stack.kill(f"{away}/rollup-boost")
    await wait_for_blocks(stack, 2)
    await stack.call(f"{leader}/conductor", "conductor_pause")
    await stack.call(f"{leader}/op-node", "admin_stopSequencer")
    await asyncio.sleep(BLOCK_TIME_S)
    await stack.start(f"{away}/rollup-boost")
    await stack.wait_for_head(away, (await stack.head(leader))["number"])
    assert stack.resets_requested(away) == 0


async def return_after(stack, blocks):
    leader = await stack.start_conductors()
    away = next(each for each in stack.groups if each != leader)
    names = [f"{away}/{component}" for component in ("rollup-boost", "op-node", "conductor")]
    for name in reversed(names):
        await stack.kill(name)
    await wait_for_blocks(stack, blocks)
    for name in names:
        await stack.start(name)
    returned_at = stack.now()
    await stack.wait_until_steady()
    print(f"healthy and steady {stack.now() - returned_at:.1f} s after its return")
    await stack.assert_nothing_lost()
    assert stack.resets_requested(away) == 0


@on_stacks(REAL)
async def test_follower_returns_after_five_minutes(stack):
    await return_after(stack, 300 // BLOCK_TIME_S)


@on_stacks(conductor={"peer_execution_urls": None})
@pytest.mark.release
async def test_follower_beyond_the_retained_blocks_catches_up_from_its_own_peers(stack, monkeypatch):
    if isinstance(stack, DoubleStack):
        monkeypatch.setattr(state_machine, "SEALED_BLOCKS_MAX", 32)
    await return_after(stack, state_machine.SEALED_BLOCKS_MAX + 10)


@on_stacks()
async def test_verifier_gets_the_block_that_a_conductor_sealed(stack):
    leader = await stack.start_conductors()
    number = await stack.wait_for_open_block(leader)
    await stack.kill(f"{leader}/conductor")
    killed_at = stack.now()
    await stack.wait_for_head(VERIFIER, number)
    print(f"the verifier had the block {stack.now() - killed_at:.1f} s after the kill")
    await stack.start(f"{leader}/conductor")
    await stack.assert_nothing_lost()


async def is_sealed(stack, tx_hash):
    return await stack.call(f"{VERIFIER}/client", "eth_getTransactionReceipt", tx_hash) is not None


async def assert_builder_is_left_out(stack, nonce, first_epoch):
    tx_hash = await stack.send_to_builders(nonce)
    await wait_for_blocks(stack, 6)
    assert not await is_sealed(stack, tx_hash)
    assert not any(tx_hash in hashes for *_, hashes in stack.flashblocks)
    assert await epoch(stack) == first_epoch
    (problem,) = [each for each in (await stack.status(await stack.leader()))["problems"] if "only sealed" in each]
    await stack.set_execution_mode("enabled")
    await stack.until(lambda: is_sealed(stack, tx_hash), "the builder's transaction is sealed")
    await stack.wait_until_steady()
    await stack.wait_for_open_block(await stack.leader())
    await stack.assert_nothing_lost()
    return problem


@pytest.mark.parametrize("mode", ["dry_run", "disabled"])
@on_stacks()
async def test_execution_mode_is_obeyed_without_a_failover(stack, mode):
    await stack.start_conductors()
    before = await epoch(stack)
    await stack.set_execution_mode(mode)
    await wait_for_blocks(stack, 2)
    assert mode in await assert_builder_is_left_out(stack, 0, before)


@on_stacks(conductor={"rollup_boost_debug_url": None})
@pytest.mark.release
async def test_dry_run_is_noticed_after_one_block_without_the_debug_url(stack):
    leader = await stack.start_conductors()
    before = await epoch(stack)
    await stack.set_execution_mode("dry_run")
    await stack.wait_for_open_block(leader)
    await stack.send_to_builders(0)
    await wait_for_blocks(stack, 2)
    assert "--block-selection-policy" in await assert_builder_is_left_out(stack, 1, before)


@on_stacks()
async def test_blocks_without_the_pool_cause_no_failover(stack):
    await stack.start_conductors()
    before = await epoch(stack)
    for is_on in (True, False):
        await stack.set_recover_mode(is_on)
        await wait_for_blocks(stack, 8)
    await stack.assert_nothing_lost()
    assert await epoch(stack) == before


@on_stacks(conductor={"peer_urls": None})
async def test_stale_health_after_a_standstill_is_not_held_against_a_group(stack):
    await asyncio.sleep(12)
    for group in stack.groups:  # the first health check finds an old head, and the next is a minute later
        await stack.kill(f"{group}/rollup-boost")
        await stack.start(f"{group}/rollup-boost")
    restarted_at = stack.now()
    leader = await stack.start_conductors()
    follower = next(each for each in stack.groups if each != leader)
    assert (await stack.client(f"{follower}/rollup-boost").get("/healthz"))[0] == 503
    await stack.call(f"{leader}/conductor", "conductor_transferLeader")
    assert await stack.wait_until_steady() != leader
    assert stack.now() - restarted_at < 60


@on_stacks(DOUBLES, reset_s=1.5)
async def test_reset_of_the_leaders_op_node_causes_no_failover(stack):
    leader = await stack.start_conductors()
    before = await epoch(stack)
    for _ in range(3):
        await stack.call(f"{leader}/op-node", "admin_resetDerivationPipeline")
        await asyncio.sleep(4 * L1_BLOCK_TIME_S)
    await stack.assert_nothing_lost()
    assert (await epoch(stack), stack.rewinds) == (before, {})
