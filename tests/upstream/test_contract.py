"""What the conductor relies on in upstream's programs. The doubles must behave as the real programs do."""

import asyncio
from contextlib import suppress

import pytest
from msgspec.structs import replace

from flashblocks.actors.conductor.op_node_repair import sibling_attributes
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient, EngineRejected
from flashblocks.actors.links.jsonrpc.execution_peers import call_batch
from flashblocks.chaos.simulation.upstream_client import forkchoice
from flashblocks.execution.block.payloads import envelope_from_block
from flashblocks.execution.primitives.header import Block
from flashblocks.wire.flashblock_json import decode_json
from flashblocks.wire.frames import APPLY_PATH
from flashblocks.wire.hexadecimal import data, quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import METHOD_NOT_FOUND
from flashblocks.wire.payload_id import payload_id as expected_id
from tests.upstream.runner import on_stacks
from tests.upstream.stack import BLOCK_TIME_S, L1_BLOCK_TIME_S, VERIFIER

pytestmark = pytest.mark.extended

OP_NODE = "a/op-node"
BOOST = "a/rollup-boost"


async def error_of(call):
    with pytest.raises(RpcRejected) as rejected:
        await call
    return rejected.value


async def stop_sequencer(stack):
    """Stop inside a block. Between two blocks, op-node may still start a build that it has already scheduled."""

    async def is_inside_block():
        timestamp = (await stack.head("a"))["timestamp"]
        return BLOCK_TIME_S / 4 < stack.now() - timestamp < BLOCK_TIME_S / 2

    await stack.until(is_inside_block, "the sequencer is inside a block")
    await stack.call(OP_NODE, "admin_stopSequencer")
    await stack.wait_for_head(VERIFIER, number := (await stack.head("a"))["number"])
    return number


async def read_block(stack, number):
    return Block.from_rlp(to_bytes(await stack.call("a/client", "debug_getRawBlock", quantity(number))))


async def build(stack, parent_hash, attributes):
    engine = EngineClient(stack.client(BOOST))
    payload_id = await engine.start_build(forkchoice(parent_hash), attributes)
    return await engine.get_payload(payload_id, version=stack.config.payload_version(attributes.timestamp))


async def build_child(stack, parent):
    attributes = replace(sibling_attributes(parent), timestamp=parent.payload.timestamp + BLOCK_TIME_S)
    return await build(stack, parent.payload.block_hash, attributes)


async def health(stack):
    return (await stack.client(BOOST).get("/healthz"))[0]


async def client_head(stack):
    return to_int((await stack.block("a", "latest"))["number"])


@on_stacks(groups="ab")
async def test_op_node_refuses_to_start_or_stop_with_these_errors(stack):
    leader = await stack.start_conductors()
    (follower,) = set(stack.groups) - {leader}
    other_hash = data(b"\1" * 32)
    for group, method, params, text in [
        (follower, "admin_startSequencer", [other_hash], "sequencer is not the leader"),
        (follower, "admin_stopSequencer", [], "sequencer not running"),
        (leader, "admin_startSequencer", [other_hash], "sequencer already running"),
    ]:
        assert text in (await error_of(stack.call(f"{group}/op-node", method, *params))).message
    await stack.call(f"{follower}/op-node", "admin_overrideLeader")
    error = await error_of(stack.call(f"{follower}/op-node", "admin_startSequencer", other_hash))
    assert "block hash does not match" in error.message
    assert (await error_of(stack.call(OP_NODE, "flashblocks_status"))).code == METHOD_NOT_FOUND
    assert [await stack.call(f"{each}/op-node", "admin_conductorEnabled") for each in ("a", VERIFIER)] == [True, False]


@on_stacks(groups="a")
async def test_op_node_acts_on_a_start_only_at_its_next_event(stack):
    async def has_built_after_start(wakes):
        number = await stop_sequencer(stack)
        await asyncio.sleep(2.7)  # the next block is overdue
        await stack.call(OP_NODE, "admin_startSequencer", (await stack.head("a"))["hash"])
        if wakes:
            await stack.call(OP_NODE, "optimism_outputAtBlock", quantity(number))
        await asyncio.sleep(0.7)
        has_built = (await stack.head("a"))["number"] > number
        await stack.wait_for_head("a", number + 2)
        return has_built

    await stack.start_sequencer_without_conductor("a")
    await stack.wait_for_head("a", 2)
    unwoken, woken = [sum([await has_built_after_start(wakes) for _ in range(5)]) for wakes in (False, True)]
    assert unwoken < woken


@on_stacks(groups="a")
async def test_op_node_imports_a_posted_block_without_gossiping_it(stack):
    await stack.start_sequencer_without_conductor("a")
    await stack.wait_for_head("a", 3)
    number = await stop_sequencer(stack)
    last = envelope_from_block(await read_block(stack, number))
    sibling = await build(stack, last.payload.parent_hash, sibling_attributes(last))
    child = await build_child(stack, last)
    await stack.call(OP_NODE, "admin_postUnsafePayload", sibling.to_json())
    await asyncio.sleep(1)
    assert (await stack.head("a"))["hash"] == data(last.payload.block_hash), "a block at its height is dropped silently"
    await stack.call(OP_NODE, "admin_postUnsafePayload", child.to_json())
    await stack.wait_for_head("a", number + 1)
    await asyncio.sleep(2)
    assert (await stack.head(VERIFIER))["number"] == number


@on_stacks(client="op-reth", groups="a")
async def test_op_node_makes_a_block_beyond_a_gap_its_head_even_on_another_branch(stack):
    await stack.start_sequencer_without_conductor("a")
    await stack.wait_for_head("a", 2)
    number = await stop_sequencer(stack)
    last = await stack.payload("a", number)
    await stack.kill(OP_NODE)  # its next forkchoice update would take the other branch from the verifier's only peer
    block = await build(stack, last.payload.parent_hash, sibling_attributes(last))
    for _ in range(2):
        await EngineClient(stack.client(BOOST)).new_payload(block)
        block = await build_child(stack, block)
    await stack.call(f"{VERIFIER}/op-node", "admin_postUnsafePayload", block.to_json())
    await stack.wait_for_head(VERIFIER, number + 2)
    assert (await stack.block(VERIFIER, "latest"))["hash"] == data(block.payload.block_hash)


@on_stacks(groups="a")
async def test_op_node_retries_a_failed_import_only_when_it_gets_another_block(stack):
    await stack.start_sequencer_without_conductor("a")
    await stack.wait_for_head("a", 3)
    number = await stop_sequencer(stack)
    last = envelope_from_block(await read_block(stack, number))
    child = await build_child(stack, last)
    await stack.kill(BOOST)
    await stack.call(OP_NODE, "admin_postUnsafePayload", child.to_json())
    await asyncio.sleep(1)
    await stack.start(BOOST)
    await stack.call(OP_NODE, "admin_postUnsafePayload", child.to_json())
    await asyncio.sleep(2 * L1_BLOCK_TIME_S)
    assert (await stack.head("a"))["number"] == number
    await stack.call(OP_NODE, "admin_postUnsafePayload", last.to_json())
    await stack.wait_for_head("a", number + 1)


@on_stacks(groups="a")
async def test_op_node_needs_a_second_start_if_its_own_insertion_failed_and_the_block_was_posted(stack):
    submitted = []

    async def leads():
        return not is_stopping  # a leader's op-node would not stop before it has inserted the block

    async def commit(envelope):
        submitted.append(envelope)
        if len(submitted) == number:
            await stack.kill(BOOST)

    async def has_sealed():
        return len(submitted) == number

    async def start():
        await stack.call(OP_NODE, "admin_startSequencer", (await stack.head("a"))["hash"])
        with suppress(RpcRejected):  # the block need not exist to wake the op-node
            await stack.call(OP_NODE, "optimism_outputAtBlock", quantity(number))
        return True

    is_stopping, number = False, 3
    await stack.serve("a/conductor", {"conductor_leader": leads, "conductor_commitUnsafePayload": commit})
    await stack.until(start, "the sequencer starts")
    await stack.until(has_sealed, "the third block is sealed")
    await asyncio.sleep(1)
    is_stopping = True
    await stack.call(OP_NODE, "admin_stopSequencer")
    is_stopping = False
    await stack.start(BOOST)
    await stack.call(OP_NODE, "admin_postUnsafePayload", submitted[-1])
    await stack.wait_for_head("a", number)
    await start()
    await asyncio.sleep(3 * L1_BLOCK_TIME_S)
    assert await stack.call(OP_NODE, "admin_sequencerActive") and (await stack.head("a"))["number"] == number
    await stack.call(OP_NODE, "admin_stopSequencer")
    await start()
    await stack.wait_for_head("a", number + 1)


@on_stacks(groups="a")
async def test_op_node_moves_back_after_an_l1_reorg_and_its_client_does_not(stack):
    await stack.start_sequencer_without_conductor("a")

    async def has_a_late_origin():
        return (await stack.head("a"))["l1origin"]["number"] >= 6

    async def has_moved_back():
        head = await stack.head("a")
        return 0 < head["number"] < number and head

    await stack.until(has_a_late_origin, "several L1 origins have been used")
    number = await stop_sequencer(stack)
    await stack.reorganise_l1(7)
    head = await stack.until(has_moved_back, "the op-node has moved back")
    assert await client_head(stack) == number
    orphan = envelope_from_block(await read_block(stack, head["number"] + 1))
    await stack.call(OP_NODE, "admin_postUnsafePayload", orphan.to_json())
    await stack.wait_for_head("a", head["number"] + 1)


@on_stacks(groups="a")
async def test_client_moves_its_head_back_only_for_set_head_or_another_branch(stack):
    await stack.start_sequencer_without_conductor("a")
    await stack.wait_for_head("a", 4)
    number = await stop_sequencer(stack)
    engine = EngineClient(stack.client("a/client", "engine"))
    target = envelope_from_block(await read_block(stack, number - 1))
    await engine.set_head(forkchoice(target.payload.block_hash))
    sibling = await build(stack, target.payload.parent_hash, sibling_attributes(target))
    assert await client_head(stack) == number
    await engine.new_payload(sibling)
    await engine.set_head(forkchoice(sibling.payload.block_hash))
    assert (await stack.block("a", "latest"))["hash"] == data(sibling.payload.block_hash)

    async def is_back():
        await engine.set_head(forkchoice(target.payload.block_hash))
        return (await stack.block("a", "latest"))["hash"] == data(target.payload.block_hash)

    is_reth = stack.options.client == "op-reth"  # which may accept the update, and not move until it is repeated
    assert await (stack.until(is_back, "the client is back at the target") if is_reth else is_back())
    on_other_branch = await stack.call(BOOST, "eth_getBlockByHash", data(sibling.payload.block_hash), False)
    assert (on_other_branch is None) == is_reth
    await stack.call(BOOST, "debug_setHead", quantity(number - 2))
    lowest = number - 1 if is_reth else number - 2
    assert await client_head(stack) == lowest
    assert await stack.call(BOOST, "eth_getBlockByHash", data(sibling.payload.block_hash), False) is None
    if not is_reth:
        assert await stack.call(BOOST, "debug_getRawBlock", quantity(number)) == "0x"

    assert (await stack.head("a"))["number"] == number, "the op-node does not notice"
    await stack.call(OP_NODE, "admin_resetDerivationPipeline")

    async def has_followed():
        return (await stack.head("a"))["number"] == lowest

    await stack.until(has_followed, "the op-node has reread the head", 10 * L1_BLOCK_TIME_S)


@on_stacks(groups="a", client_apis=("eth",))
async def test_rollup_boost_forwards_only_single_calls_to_the_clients_engine_port(stack):
    assert await stack.call(BOOST, "eth_blockNumber") == "0x0"
    with pytest.raises(RpcNoResponse):
        await call_batch(stack.client(BOOST), [("eth_blockNumber", ())] * 2)
    for method, params in [("debug_getRawBlock", ["0x0"]), ("engine_getPayloadBodiesByHashV1", [[]])]:
        assert (await error_of(stack.call(BOOST, method, *params))).code == METHOD_NOT_FOUND


@on_stacks(groups="a")
async def test_rollup_boost_reports_an_invalid_payload_as_error_13(stack):
    await stack.start_sequencer_without_conductor("a")
    await stack.wait_for_head("a", 2)
    block = await read_block(stack, 2)
    invalid = envelope_from_block(Block(replace(block.header, state_root=b"\1" * 32), block.transactions))
    with pytest.raises(EngineRejected) as rejected:
        await EngineClient(stack.client(BOOST)).new_payload(invalid)
    assert (rejected.value.code, rejected.value.invalid) == (13, True)


@on_stacks(groups="a")
async def test_rollup_boost_health_and_payload_follow_the_mode_and_no_tx_pool(stack):
    async def settle():
        await stack.wait_for_head("a", (await stack.head("a"))["number"] + 3)

    async def is_sealed():
        return await stack.call("a/client", "eth_getTransactionReceipt", tx_hash) is not None

    await stack.start_sequencer_without_conductor("a")
    await stack.wait_for_head("a", 8)
    await stack.set_execution_mode("dry_run")
    assert await stack.client(BOOST, "debug").call("debug_getExecutionMode") == {"execution_mode": "dry_run"}
    tx_hash = await stack.send_to_builders(0)
    await settle()
    assert (await health(stack), await is_sealed()) == (200, False)
    await stack.set_execution_mode("enabled")
    await stack.until(is_sealed, "the builder's transaction is sealed")
    await stack.call(OP_NODE, "admin_setRecoverMode", True)
    await settle()
    assert await health(stack) == 206
    await stack.set_execution_mode("disabled")
    await settle()
    assert await health(stack) == 200


@on_stacks(client="op-reth", groups="a")
async def test_reth_refuses_our_paths_with_415_and_has_no_nonces_on_its_engine_port(stack):
    for name in ("a/client", "a/builder"):
        engine = stack.client(name, "engine")
        assert (await error_of(engine.post_binary(APPLY_PATH, b"\0"))).code == 415
        assert (await error_of(engine.call("eth_getTransactionCount", data(bytes(20))))).code == METHOD_NOT_FOUND


@on_stacks(client="op-reth", groups="a")
async def test_op_rbuilder_starts_at_index_0_with_the_forced_transactions_and_fetches_no_block(stack):
    await stack.start_sequencer_without_conductor("a")
    await stack.wait_for_head("a", 3)
    await stack.kill("a/builder")
    await stack.wait_for_head("a", 6)
    await stack.start("a/builder")
    await stack.wait_for_head("a", (await stack.head("a"))["number"] + 3)
    await stop_sequencer(stack)
    number = to_int(await stack.call("a/builder", "eth_blockNumber"))
    assert number < 6

    messages = []
    stream = stack.platform.frame_client(stack.url("a/builder", "ws", "ws"), None, on_foreign=messages.append)
    await stream.start()
    stack.cleanup.push_async_callback(stream.close)
    await asyncio.sleep(1)
    block = envelope_from_block(await read_block(stack, number + 1))
    attributes = replace(sibling_attributes(block), no_tx_pool=False)
    engine = EngineClient(stack.client("a/builder", "engine"))
    payload_id = await engine.start_build(forkchoice(block.payload.parent_hash), attributes)

    async def first_flashblock():
        return messages and decode_json(messages[0])

    first = await stack.until(first_flashblock, "the builder streams")
    assert (first.payload_id, first.index, first.diff.transactions) == (payload_id, 0, attributes.transactions)
    assert payload_id == expected_id(block.payload.parent_hash, attributes)
