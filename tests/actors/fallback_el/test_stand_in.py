"""The fallback EL makes single flashblocks, on whatever it has followed."""

from pathlib import Path

import msgpack
import pytest

from flashblocks.actors.links.rpc_client import RpcRefused
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import load_genesis
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.follower import PayloadFollower
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.wire.assembly import assemble, attributes_from_flashblock
from flashblocks.wire.flashblock import Flashblock, decode_body
from flashblocks.wire.frames import FALLBACK_BUILD_PATH, PAYLOAD_PATH, FlashblockFrame, decode_frame
from flashblocks.wire.hexadecimal import to_bytes
from flashblocks.wire.payload_id import payload_id
from tests.actors.execution.execution_driver import Driver, running_fallback_el
from tests.execution.block_factory import BlockFactory
from tests.waiting import until

FORGE = BlockFactory()
SPIN = "5b6120005f20505f56"  # 8 KiB hashed again and again: what takes the engine longest without a precompile


async def make(driver: Driver, identifier: bytes, index: int) -> Flashblock:
    while True:
        try:
            frame = decode_frame(
                await driver.engine.post_binary(FALLBACK_BUILD_PATH, msgpack.packb((identifier, index)))
            )
            break
        except RpcRefused as refused:
            if refused.code != 202:  # it is still at it
                raise
    assert isinstance(frame, FlashblockFrame)
    assert (frame.payload_id, frame.index, frame.epoch) == (identifier, index, 0)
    return decode_body(frame.body)


def judge() -> PayloadFollower:
    spec, block, state = load_genesis(FORGE.genesis)
    return PayloadFollower(Chain(spec, ChainBlock(block.header, (), (), state)))


async def test_a_whole_block_flashblock_by_flashblock(tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (_, driver):
        head, attributes = await driver.next_attributes()
        begun = await driver.forkchoice_updated(head, attributes)
        identifier = to_bytes(begun["payloadId"])
        made = [await make(driver, identifier, 0)]
        assert made[0].diff.transactions == attributes.transactions, "the forced ones and nothing else"
        assert payload_id(head, attributes_from_flashblock(made[0])) == identifier
        await driver.send(FORGE.transfer(0, 0), FORGE.transfer(1, 0, tip=5 * 10**6))
        made.append(await make(driver, identifier, 1))
        tips = [decode_transaction(raw).max_priority_fee_per_gas for raw in made[1].diff.transactions]
        assert len(tips) == 2
        assert tips == sorted(tips, reverse=True)
        made.append(await make(driver, identifier, 2))
        assert made[2].diff.transactions == ()
        follower = judge()
        assert [follower.apply(one).status for one in made] == ["VALID"] * 3
        envelope = assemble(made)
        assert (await driver.new_payload(envelope))["status"] == "VALID"
        assert (await driver.forkchoice_updated(envelope.payload.block_hash))["payloadStatus"]["status"] == "VALID"


async def test_it_goes_on_behind_another_s_flashblocks_and_knows_its_own_when_they_are_committed(
    tmp_path: Path,
) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (_, driver):
        head, attributes = await driver.next_attributes()
        begun = await driver.forkchoice_updated(head, attributes)
        identifier = to_bytes(begun["payloadId"])
        theirs = FORGE.flashblocks(FORGE.block.header, FORGE.state, [[FORGE.transfer(0, 0)]])
        assert theirs[0].payload_id == identifier
        await driver.apply_all(theirs, head)
        await driver.send(FORGE.transfer(1, 0))
        own = await make(driver, identifier, len(theirs))
        assert len(own.diff.transactions) == 1
        answer = await driver.apply(own, head, epoch=3)
        assert answer["status"] == "DUPLICATE"
        follower = judge()
        assert [follower.apply(one).status for one in (*theirs, own)] == ["VALID"] * (len(theirs) + 1)


@pytest.mark.parametrize("why", ["unknown payload", "not the next", "nonsense", "made already"])
async def test_what_cannot_be_made_is_refused_and_changes_nothing(tmp_path: Path, why: str) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (component, driver):
        head, attributes = await driver.next_attributes()
        begun = await driver.forkchoice_updated(head, attributes)
        identifier = to_bytes(begun["payloadId"])
        await make(driver, identifier, 0)
        body = {
            "unknown payload": msgpack.packb((b"\x09" * 8, 0)),
            "not the next": msgpack.packb((identifier, 2)),
            "made already": msgpack.packb((identifier, 0)),
            "nonsense": b"\xc1",
        }[why]
        with pytest.raises(RpcRefused) as caught:
            await driver.engine.post_binary(FALLBACK_BUILD_PATH, body)
        assert caught.value.code == 404
        followed = component.client.live.follower.followed_block(identifier)
        assert followed is not None
        assert followed.last_index == 0


async def test_what_alone_is_too_large_is_left_out_and_the_rest_comes_in_pieces(tmp_path: Path) -> None:
    logs = "62030000" + "5fa0"  # LOG0 of 192 KiB
    async with running_fallback_el(tmp_path, FORGE) as (component, driver):
        large, *fitting = (create(account, logs * times) for account, times in enumerate((5, 1, 1, 1)))
        await driver.send(large, *fitting)
        head, attributes = await driver.next_attributes()
        identifier = to_bytes((await driver.forkchoice_updated(head, attributes))["payloadId"])
        made: list[int] = []
        while sum(made) < 1 + len(fitting):
            made.append(len((await make(driver, identifier, len(made))).diff.transactions))
        assert made[0] == 1 and max(made[1:]) <= 2, "two fit into one; on a busy machine one may stay empty"
        assert decode_transaction(large).hash not in component.client.live.pool
        with pytest.raises(RpcRefused, match="transaction dropped: its result has 98"):
            await driver.send(large)


async def test_what_takes_longer_than_a_flashblock_is_tried_once_and_then_given_the_time(tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (component, driver):
        long = create(0, SPIN, gas_limit=16_777_216, max_priority_fee_per_gas=10**9)
        await driver.send(long, FORGE.transfer(1, 0))
        pool, tx_hash = component.client.live.pool, decode_transaction(long).hash
        head, attributes = await driver.next_attributes()
        identifier = to_bytes((await driver.forkchoice_updated(head, attributes))["payloadId"])
        made = [await make(driver, identifier, index) for index in range(5)]
        assert pool.is_long_running(tx_hash), "it was stopped, and not begun again in this block"
        assert [raw for one in made[1:] for raw in one.diff.transactions] == [FORGE.transfer(1, 0)]
        envelope = assemble(made)
        assert (await driver.new_payload(envelope))["status"] == "VALID"
        await driver.forkchoice_updated(envelope.payload.block_hash)
        head, attributes = await driver.next_attributes()
        identifier = to_bytes((await driver.forkchoice_updated(head, attributes))["payloadId"])
        made = [await make(driver, identifier, index) for index in range(2)]
        assert made[1].diff.transactions == (long,)


async def test_a_plain_block_has_what_takes_longer_than_a_flashblock_too(tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (_, driver):
        long = create(0, SPIN, gas_limit=16_777_216)
        await driver.send(long, FORGE.transfer(1, 0))
        found = set[bytes]()
        for _ in range(4):  # twice at most it is stopped
            found.update((await driver.build_block()).payload.transactions)
        assert found >= {long, FORGE.transfer(1, 0)}


async def test_a_plain_payload_is_flashblocks_of_the_same_size(tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (component, driver):
        await driver.send(*(create(account, "62030000" + "5fa0") for account in range(3)))
        head, attributes = await driver.next_attributes()
        identifier = to_bytes((await driver.forkchoice_updated(head, attributes))["payloadId"])
        build = component.client.source._builds[identifier]
        await until(lambda: build.block.transaction_count == 4, "one look after another")
        raw = await driver.engine.post_binary(PAYLOAD_PATH, identifier)
        frames = [decode_frame(frame) for frame in msgpack.unpackb(raw)]
        made = [decode_body(frame.body) for frame in frames if isinstance(frame, FlashblockFrame)]
        assert [len(one.diff.transactions) for one in made] == [1, 2, 1]
        assert (await driver.new_payload(assemble(made)))["status"] == "VALID"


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
