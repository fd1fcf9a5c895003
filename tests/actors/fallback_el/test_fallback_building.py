"""Fallback building: the fallback EL builds single flashblocks on top of those it has followed."""

import asyncio
from contextlib import suppress
from pathlib import Path

import msgpack
import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.conductor.proposals import seal_with_payload_command
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import load_genesis
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.flashblock_executor import FlashblockExecutor
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.replicated_state.commands import ENTRY_SIZE_BYTES_MAX, encode_command
from flashblocks.wire.assembly import assemble, attributes_from_flashblock
from flashblocks.wire.flashblock import Flashblock, decode_body
from flashblocks.wire.frames import FALLBACK_BUILD_PATH, PAYLOAD_PATH, FlashblockFrame, decode_frame
from flashblocks.wire.hexadecimal import to_bytes
from flashblocks.wire.payload_id import payload_id
from tests.actors.execution.execution_driver import Driver, running_fallback_el, with_slow_processor
from tests.builder.execution_faults import fail_after
from tests.execution.block_factory import BlockFactory
from tests.execution.bytecode import SPIN
from tests.support.extremes import calldata_block
from tests.support.virtual_clock import World, on_virtual_clock
from tests.support.waiting import until

FORGE = BlockFactory()


async def request_flashblock(driver: Driver, identifier: bytes, index: int) -> Flashblock:
    while True:
        try:
            frame = decode_frame(
                await driver.engine.post_binary(FALLBACK_BUILD_PATH, msgpack.packb((identifier, index)))
            )
            break
        except RpcRejected as rejected:
            if rejected.code != 202:  # 202: still building
                raise
    assert isinstance(frame, FlashblockFrame)
    assert (frame.payload_id, frame.index, frame.epoch) == (identifier, index, 0)
    return decode_body(frame.body)


def new_validator() -> FlashblockExecutor:
    spec, block, state = load_genesis(FORGE.genesis)
    return FlashblockExecutor(Chain(spec, ChainBlock(block.header, (), (), state)))


@on_virtual_clock
async def test_builds_a_block_flashblock_by_flashblock(world: World, tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (_, driver):
        head, attributes = await driver.next_attributes()
        started = await driver.forkchoice_updated(head, attributes)
        identifier = to_bytes(started["payloadId"])
        built = [await request_flashblock(driver, identifier, 0)]
        assert built[0].diff.transactions == attributes.transactions, "only the forced transactions"
        assert payload_id(head, attributes_from_flashblock(built[0])) == identifier
        await driver.send(FORGE.transfer(0, 0), FORGE.transfer(1, 0, tip=5 * 10**6))
        built.append(await request_flashblock(driver, identifier, 1))
        tips = [decode_transaction(raw).max_priority_fee_per_gas for raw in built[1].diff.transactions]
        assert len(tips) == 2
        assert tips == sorted(tips, reverse=True)
        built.append(await request_flashblock(driver, identifier, 2))
        assert built[2].diff.transactions == ()
        follower = new_validator()
        assert [follower.apply(one).status for one in built] == ["VALID"] * 3
        envelope = assemble(built)
        assert (await driver.new_payload(envelope))["status"] == "VALID"
        assert (await driver.forkchoice_updated(envelope.payload.block_hash))["payloadStatus"]["status"] == "VALID"


@on_virtual_clock
async def test_continues_after_foreign_flashblocks_and_recognizes_its_own_commit(
    world: World,
    tmp_path: Path,
) -> None:
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (_, driver):
        head, attributes = await driver.next_attributes()
        started = await driver.forkchoice_updated(head, attributes)
        identifier = to_bytes(started["payloadId"])
        foreign = FORGE.flashblocks(FORGE.block.header, FORGE.state, [[FORGE.transfer(0, 0)]])
        assert foreign[0].payload_id == identifier
        await driver.apply_all(foreign, head)
        await driver.send(FORGE.transfer(1, 0))
        own = await request_flashblock(driver, identifier, len(foreign))
        assert len(own.diff.transactions) == 1
        answer = await driver.apply(own, head, epoch=3)
        assert answer["status"] == "DUPLICATE"
        follower = new_validator()
        assert [follower.apply(one).status for one in (*foreign, own)] == ["VALID"] * (len(foreign) + 1)


@pytest.mark.parametrize("why", ["unknown payload", "not the next", "nonsense", "made already"])
@on_virtual_clock
async def test_rejects_invalid_request_without_changing_state(world: World, tmp_path: Path, why: str) -> None:
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (component, driver):
        head, attributes = await driver.next_attributes()
        started = await driver.forkchoice_updated(head, attributes)
        identifier = to_bytes(started["payloadId"])
        await request_flashblock(driver, identifier, 0)
        body = {
            "unknown payload": msgpack.packb((b"\x09" * 8, 0)),
            "not the next": msgpack.packb((identifier, 2)),
            "made already": msgpack.packb((identifier, 0)),
            "nonsense": b"\xc1",
        }[why]
        with pytest.raises(RpcRejected) as caught:
            await driver.engine.post_binary(FALLBACK_BUILD_PATH, body)
        assert caught.value.code == 404
        followed = component.client.live.executor.followed_block(identifier)
        assert followed is not None
        assert followed.last_index == 0


@on_virtual_clock
async def test_oversized_transaction_is_alone_and_the_rest_is_split_across_flashblocks(
    world: World, tmp_path: Path
) -> None:
    logs = "62030000" + "5fa0"  # LOG0 of 192 KiB
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (_, driver):
        large, *fitting = (create(account, logs * times) for account, times in enumerate((5, 1, 1, 1)))
        await driver.send(large, *fitting)
        head, attributes = await driver.next_attributes()
        identifier = to_bytes((await driver.forkchoice_updated(head, attributes))["payloadId"])
        built = [await request_flashblock(driver, identifier, index) for index in range(4)]
        assert [one.diff.transactions for one in built[1:]] == [(large,), tuple(fitting[:2]), (fitting[2],)]


@pytest.mark.extended
@on_virtual_clock
async def test_long_running_transaction_times_out_once_and_is_included_in_the_next_block(
    world: World, tmp_path: Path
) -> None:
    async with running_fallback_el(tmp_path, FORGE, platform=with_slow_processor(world.platform)) as (
        component,
        driver,
    ):
        long = create(0, SPIN, gas_limit=16_777_216, max_priority_fee_per_gas=10**9)
        await driver.send(long, FORGE.transfer(1, 0))
        pool = component.client.live.pool
        tx_hash = decode_transaction(long).hash
        head, attributes = await driver.next_attributes()
        identifier = to_bytes((await driver.forkchoice_updated(head, attributes))["payloadId"])
        built = [await request_flashblock(driver, identifier, index) for index in range(5)]
        assert pool.is_long_running(tx_hash), "the transaction timed out and was not retried in this block"
        assert [raw for one in built[1:] for raw in one.diff.transactions] == [FORGE.transfer(1, 0)]
        envelope = assemble(built)
        assert (await driver.new_payload(envelope))["status"] == "VALID"
        await driver.forkchoice_updated(envelope.payload.block_hash)
        head, attributes = await driver.next_attributes()
        identifier = to_bytes((await driver.forkchoice_updated(head, attributes))["payloadId"])
        built = [await request_flashblock(driver, identifier, index) for index in range(2)]
        assert built[1].diff.transactions == (long,)


@pytest.mark.extended
@on_virtual_clock
async def test_regular_block_includes_long_running_transaction(world: World, tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE, platform=with_slow_processor(world.platform)) as (_, driver):
        long = create(0, SPIN, gas_limit=16_777_216)
        await driver.send(long, FORGE.transfer(1, 0))
        blocks = [(await driver.build_block()).payload.transactions[1:] for _ in range(2)]
        assert blocks == [(), (long, FORGE.transfer(1, 0))], "it uses up the first block's time and starts the second"


@on_virtual_clock
async def test_regular_payload_respects_the_flashblock_size_limit(world: World, tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (component, driver):
        await driver.send(*(create(account, "62030000" + "5fa0") for account in range(3)))
        head, attributes = await driver.next_attributes()
        identifier = to_bytes((await driver.forkchoice_updated(head, attributes))["payloadId"])
        build = component.client.source._builds[identifier]
        await until(lambda: build.block.transaction_count == 4, "successive pool scans include all transactions")
        raw = await driver.engine.post_binary(PAYLOAD_PATH, identifier)
        frames = [decode_frame(frame) for frame in msgpack.unpackb(raw)]
        built = [decode_body(frame.body) for frame in frames if isinstance(frame, FlashblockFrame)]
        assert [len(one.diff.transactions) for one in built] == [1, 2, 1]
        assert (await driver.new_payload(assemble(built)))["status"] == "VALID"


@pytest.mark.release
@on_virtual_clock
async def test_regular_payload_fits_one_raft_entry_however_long_it_is_filled(world: World, tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (_, driver):
        await driver.send(*calldata_block(FORGE.spec.chain_id))
        head, attributes = await driver.next_attributes()
        identifier = to_bytes((await driver.forkchoice_updated(head, attributes))["payloadId"])
        await asyncio.sleep(10)
        frames = map(decode_frame, msgpack.unpackb(await driver.engine.post_binary(PAYLOAD_PATH, identifier)))
        envelope = assemble([decode_body(frame.body) for frame in frames])
        size_bytes = len(encode_command(seal_with_payload_command(envelope, 1, "node")))
        assert 0.9 * ENTRY_SIZE_BYTES_MAX < size_bytes <= ENTRY_SIZE_BYTES_MAX


def create(account: int, initcode: str, *, gas_limit: int = 20_000_000, max_priority_fee_per_gas: int = 10**6) -> bytes:
    return sign_transaction(
        TEST_ACCOUNTS[account].private_key,
        chain_id=FORGE.spec.chain_id,
        nonce=0,
        to=None,
        value=0,
        gas_limit=gas_limit,
        max_fee_per_gas=10**10,
        max_priority_fee_per_gas=max_priority_fee_per_gas,
        data=bytes.fromhex(initcode),
    )


@pytest.mark.extended
@pytest.mark.parametrize("method", ["append", "assemble"])
async def test_blocks_are_built_although_one_transaction_triggers_a_bug(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    crashing = FORGE.transfer(0, 0)
    other = FORGE.transfer(1, 0)
    fail_after(monkeypatch, method, decode_transaction(crashing), ZeroDivisionError("a bug"))
    async with running_fallback_el(tmp_path, FORGE) as (_, driver):
        await driver.send(crashing, other)
        included: list[bytes] = []
        for _ in range(4):  # at most two requests fail; op-node repeats them
            with suppress(RpcRejected):
                included += (await driver.build_block()).payload.transactions
        assert other in included
        with pytest.raises(RpcRejected, match="it crashed an execution client 2 times"):
            await driver.send(crashing)
