"""The builder on real sockets, driven through the Engine API and observed by binary and JSON subscribers."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from websockets.asyncio.client import connect

from flashblocks.actors.builder.actor import Builder, Settings
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient, EngineRejected
from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.claimed_results import build_flashblock
from flashblocks.execution.block.genesis import load_genesis
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.follower import PayloadFollower
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.assembly import assemble
from flashblocks.wire.engine import ForkchoiceState, PayloadAttributes
from flashblocks.wire.flashblock import Flashblock, decode_body, encode_body
from flashblocks.wire.flashblock_json import decode_json
from flashblocks.wire.frames import FlashblockFrame, Frame, build_frame, encode_frame
from flashblocks.wire.payload_id import payload_id
from tests.actors.rollup_boost.boost_harness import ChainFiles, quiet_log
from tests.waiting import until

ZERO_HASH = bytes(32)


class Driver:
    """A builder with an op-node's calls to it, a binary-frame subscriber and a JSON subscriber."""

    def __init__(self, files: ChainFiles, **settings: Any) -> None:
        self.files = files
        fields = {"engine_port": 0, "rpc_port": 0, "ws_port": 0, "block_time_s": 1, **settings}
        self.builder = Builder(Settings(genesis_path=files.genesis, jwt_secret_path=files.jwt, **fields), quiet_log())
        self.spec, genesis, self.state = load_genesis(files.document)
        self.head = genesis.header
        self.frames: list[Flashblock] = []
        self.text: list[Flashblock] = []
        self.nonces = dict.fromkeys(range(10), 0)

    async def start(self) -> None:
        await self.builder.start()
        self.running = asyncio.create_task(self.builder.run())
        self.ws_url = f"ws://127.0.0.1:{self.builder.stream.port}"
        self.link = FrameClient(self.ws_url, self._frame)
        await self.link.start()
        self._reader = asyncio.create_task(self._read_text())
        self.engine = EngineClient(RpcClient(self.builder.client.engine_server.url, jwt_secret=self.files.secret))
        self.rpc = RpcClient(self.builder.client.rpc_server.url)
        self.authenticated = RpcClient(self.builder.client.engine_server.url, jwt_secret=self.files.secret)
        await until(lambda: len(self.builder.stream.peers) == 2, "both subscribers are connected")

    async def close(self) -> None:
        for task in (self._reader, self.running):
            task.cancel()
        await asyncio.wait([self._reader, self.running])
        await self.link.close()
        await self.engine.close()
        await self.rpc.close()
        await self.authenticated.close()
        await self.builder.close()

    def _frame(self, frame: Frame) -> None:
        assert isinstance(frame, FlashblockFrame)
        self.frames.append(decode_body(frame.body))

    async def _read_text(self) -> None:
        async with connect(self.ws_url) as subscriber:
            async for message in subscriber:
                self.text.append(decode_json(message))

    def attributes(self, **changes: Any) -> PayloadAttributes:
        fields: dict[str, Any] = {
            "timestamp": int(time.time()) + 1,
            "prev_randao": bytes(32),
            "fee_recipient": bytes(20),
            "parent_beacon_block_root": bytes(32),
            "gas_limit": self.head.gas_limit,
            "eip1559_params": (250).to_bytes(4, "big") + (6).to_bytes(4, "big"),
            **changes,
        }
        return PayloadAttributes(**fields)

    async def build(self, attributes: PayloadAttributes | None = None) -> bytes:
        state = ForkchoiceState(self.head.hash, ZERO_HASH, ZERO_HASH)
        return await self.engine.start_build(state, attributes or self.attributes())

    async def on_time_attributes(self) -> PayloadAttributes:
        """Wait for the next whole second and return the attributes of a block that starts then."""
        now = time.time()
        await asyncio.sleep(int(now) + 1 - now)
        return self.attributes(timestamp=round(time.time()) + 1)

    def transfer(self, account: int, *, tip: int = 10**6, to: bytes = b"\x99" * 20) -> bytes:
        nonce = self.nonces[account]
        self.nonces[account] += 1
        return sign_transaction(
            TEST_ACCOUNTS[account].private_key,
            chain_id=self.spec.chain_id,
            nonce=nonce,
            to=to,
            value=1,
            max_fee_per_gas=10**10,
            max_priority_fee_per_gas=tip,
        )

    async def send(self, account: int, **how: Any) -> bytes:
        raw = self.transfer(account, **how)
        await self.rpc.call("eth_sendRawTransaction", "0x" + raw.hex())
        return raw

    def validator(self) -> PayloadFollower:
        return PayloadFollower(Chain(self.spec, ChainBlock(self.head, (), (), self.state)))

    def foreign_frames(self, attributes: PayloadAttributes, *pieces: list[bytes]) -> list[FlashblockFrame]:
        """Return committed frames of the same payload, as another leader's builder would have built them."""
        block = OpenBlock.start(self.spec, self.head, self.state, attributes)
        identifier = payload_id(self.head.hash, attributes)
        frames = []
        for index, piece in enumerate((list(attributes.transactions), *pieces)):
            before = block.transaction_count
            for raw in piece:
                block.append(raw)
            built = build_flashblock(identifier, index, block.seal(), block.new_account_balances(), before)
            frames.append(build_frame(built, encode_body(built), self.head.hash, epoch=3))
        return frames

    async def apply(self, frame: FlashblockFrame) -> None:
        await self.authenticated.post_binary("/flashblocks/v1/apply", encode_frame(frame))


@asynccontextmanager
async def running_builder(directory: Path, **settings: Any) -> AsyncIterator[Driver]:
    driver = Driver(ChainFiles(directory), **settings)
    await driver.start()
    try:
        yield driver
    finally:
        await driver.close()


async def test_every_streamed_prefix_is_a_valid_block(tmp_path: Path) -> None:
    async with running_builder(tmp_path) as driver:
        raw = await driver.send(0)
        identifier = await driver.build(await driver.on_time_attributes())
        await until(lambda: len(driver.frames) >= 3, "three flashblocks are streamed")
        late = await driver.send(1)
        await until(
            lambda: any(late in one.diff.transactions for one in driver.frames), "the later transaction is streamed"
        )
        envelope = await driver.engine.get_payload(identifier)
        await until(lambda: len(driver.text) == len(driver.frames), "both subscribers have the same flashblocks")
        assert driver.text == driver.frames
        assert driver.frames[0].diff.transactions == ()
        assert raw in driver.frames[1].diff.transactions
        validator = driver.validator()
        assert {validator.apply(one).status for one in driver.frames} == {"VALID"}
        assert envelope == assemble(driver.frames), "getPayload returns exactly the streamed flashblocks"


@pytest.mark.parametrize(("flashblock_time_ms", "expected"), [(200, 5), (250, 4)])
async def test_an_on_time_block_has_its_full_number_of_flashblocks(
    tmp_path: Path, flashblock_time_ms: int, expected: int
) -> None:
    async with running_builder(tmp_path, flashblock_time_ms=flashblock_time_ms) as driver:
        await driver.build(await driver.on_time_attributes())
        await until(lambda: driver.builder.source.core.phase.value == "complete", "the last trigger has passed")
        job = driver.builder.source.core
        # A busy machine may skip triggers; none may be added, and the last share is always used.
        assert len(job.triggers) == job.used_triggers == expected
        assert 1 < len(driver.frames) <= expected + 1
        assert [one.index for one in driver.frames] == list(range(len(driver.frames)))


async def test_flashblocks_continue_when_the_wall_clock_jumps_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_builder(tmp_path, block_time_s=2) as driver:
        await driver.build(driver.attributes(timestamp=round(time.time()) + 2))
        await until(lambda: len(driver.frames) >= 3, "three flashblocks are streamed")
        wall = time.time
        monkeypatch.setattr("flashblocks.actors.component.clock.JUMP_S_MAX", 1_000)
        monkeypatch.setattr(time, "time", lambda: wall() - 600)
        streamed = len(driver.frames)
        await until(lambda: len(driver.frames) > streamed + 1, "two more flashblocks follow the clock jump")


async def test_get_payload_ends_the_stream_and_repeated_update_does_not_restart_it(tmp_path: Path) -> None:
    async with running_builder(tmp_path) as driver:
        attributes = await driver.on_time_attributes()
        identifier = await driver.build(attributes)
        await until(lambda: len(driver.frames) >= 2, "two flashblocks are streamed")
        assert await driver.build(attributes) == identifier
        envelope = await driver.engine.get_payload(identifier)
        streamed = len(driver.frames)
        assert await driver.build(attributes) == identifier
        assert driver.builder.source.core.phase.value == "idle"
        assert await driver.engine.get_payload(identifier) == envelope
        assert len(driver.frames) == streamed


async def test_a_new_update_cancels_the_old_job(tmp_path: Path) -> None:
    async with running_builder(tmp_path) as driver:
        attributes = await driver.on_time_attributes()
        first = await driver.build(attributes)
        other = driver.attributes(timestamp=attributes.timestamp, prev_randao=b"\1" * 32)
        second = await driver.build(other)
        await until(
            lambda: [one.index for one in driver.frames if one.payload_id == second] >= [0, 1],
            "the new payload is streamed",
        )
        streamed = [one.payload_id for one in driver.frames]
        assert streamed[0] == first
        assert first not in streamed[streamed.index(second) :]
        assert driver.builder.metrics.value("payload_job_cancellation_new_fcu") == 1


async def test_no_tx_pool_streams_nothing_and_ignores_the_pool(tmp_path: Path) -> None:
    async with running_builder(tmp_path) as driver:
        await driver.send(0)
        identifier = await driver.build(driver.attributes(no_tx_pool=True))
        envelope = await driver.engine.get_payload(identifier)
        assert envelope.payload.transactions == ()
        assert driver.frames == []


async def test_rejects_invalid_attributes_without_changing_state(tmp_path: Path) -> None:
    async with running_builder(tmp_path) as driver:
        with pytest.raises(EngineRejected, match="-38003"):
            await driver.build(driver.attributes(transactions=(b"\x05\x05",)))
        assert driver.builder.source.core.phase.value == "idle"
        await driver.build()
        await until(lambda: driver.frames, "the next build works")


async def test_committed_flashblocks_of_another_builder_are_continued_not_repeated(tmp_path: Path) -> None:
    async with running_builder(tmp_path, block_time_s=30) as driver:  # a block that outlasts any stall of this process
        attributes = driver.attributes(timestamp=int(time.time()) + 30)
        frames = driver.foreign_frames(attributes, [driver.transfer(0)], [driver.transfer(1)])
        for frame in frames:
            await driver.apply(frame)
        ours = await driver.send(2)
        identifier = await driver.build(attributes)
        await until(lambda: any(one.diff.transactions for one in driver.frames), "a transaction is streamed")
        envelope = await driver.engine.get_payload(identifier)
        await until(lambda: driver.frames[-1].diff.block_hash == envelope.payload.block_hash, "the stream is complete")
        assert driver.frames[0].index == 3
        assert [raw for one in driver.frames for raw in one.diff.transactions] == [ours]
        assert envelope == assemble([*(decode_body(frame.body) for frame in frames), *driver.frames])


async def test_running_job_continues_after_foreign_commit(tmp_path: Path) -> None:
    async with running_builder(tmp_path) as driver:
        attributes = await driver.on_time_attributes()
        identifier = await driver.build(attributes)
        frames = driver.foreign_frames(attributes, [driver.transfer(0)], [driver.transfer(1)])
        for frame in frames:
            await driver.apply(frame)
        before = len(driver.frames)
        await until(lambda: len(driver.frames) > before, "the job continues")
        assert driver.frames[before].index == 3
        envelope = await driver.engine.get_payload(identifier)
        committed = [decode_body(frame.body) for frame in frames]
        assert envelope == assemble([*committed, *driver.frames[before:]])


async def test_foreign_block_at_the_same_height_ends_the_job(tmp_path: Path) -> None:
    async with running_builder(tmp_path) as driver:
        attributes = await driver.on_time_attributes()
        await driver.build(attributes)
        frames = driver.foreign_frames(driver.attributes(timestamp=attributes.timestamp, prev_randao=b"\5" * 32))
        envelope = assemble([decode_body(frame.body) for frame in frames])
        await driver.engine.new_payload(envelope)
        await driver.engine.set_head(ForkchoiceState(envelope.payload.block_hash, ZERO_HASH, ZERO_HASH))
        assert driver.builder.source.core.phase.value == "idle"
        assert driver.builder.client.live.chain.head.hash == envelope.payload.block_hash


async def test_announces_building_unless_the_previous_block_was_foreign(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_builder(tmp_path) as driver:
        announced: list[bytes] = []
        source = driver.builder.source
        port = driver.builder.client.forwarding
        monkeypatch.setattr(port, "notify_building", lambda: announced.append(source.core.payload_id))
        attributes = await driver.on_time_attributes()
        first = await driver.build(attributes)
        frames = driver.foreign_frames(driver.attributes(timestamp=attributes.timestamp, prev_randao=b"\5" * 32))
        envelope = assemble([decode_body(frame.body) for frame in frames])
        await driver.engine.new_payload(envelope)
        state = ForkchoiceState(envelope.payload.block_hash, ZERO_HASH, ZERO_HASH)
        await driver.engine.start_build(state, driver.attributes(timestamp=attributes.timestamp + 1))
        assert announced == [first]


async def test_builder_survives_the_chain_passing_the_block_being_built(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_builder(tmp_path) as driver:
        attributes = await driver.on_time_attributes()
        first = await driver.build(attributes)
        await until(lambda: [one.index for one in driver.frames] >= [0, 1], "the job runs")
        publisher = driver.builder.source.publisher
        adopted = list[bool]()
        adopt = publisher.adopt
        monkeypatch.setattr(publisher, "adopt", lambda built: adopted.append(adopt(built)) or adopted[-1])
        driver.builder.client.live.follower.prune_below(100)  # as when blocks derived from L1 become the head
        streamed = len(publisher.published)
        await until(lambda: adopted, "another flashblock is built")
        assert (adopted, len(publisher.published)) == ([False], streamed)
        second = await driver.build(driver.attributes(timestamp=attributes.timestamp, prev_randao=b"\1" * 32))
        await until(lambda: driver.frames[-1].payload_id == second != first, "the next payload is built")
        assert not driver.running.done()


async def test_late_subscriber_receives_the_open_block(tmp_path: Path) -> None:
    async with running_builder(tmp_path) as driver:
        await driver.build(await driver.on_time_attributes())
        await until(lambda: len(driver.frames) >= 2, "two flashblocks are streamed")
        missed: list[int] = []
        link = FrameClient(driver.ws_url, lambda frame: missed.append(frame.index))  # type: ignore[union-attr]
        await link.start()
        await until(
            lambda: len(missed) >= len(driver.frames) >= 3, "the subscriber has the missed and the later flashblocks"
        )
        await link.close()
        assert missed == list(range(len(missed)))


async def test_operator_limits_throttle_filling(tmp_path: Path) -> None:
    async with running_builder(tmp_path) as driver:
        await driver.authenticated.call("miner_setGasLimit", hex(5 * 21_000))
        for account in range(8):
            await driver.send(account)
        await driver.build(await driver.on_time_attributes())
        await until(lambda: driver.builder.source.core.phase.value == "complete", "the block is full")
        included = [len(one.diff.transactions) for one in driver.frames]
        # On a busy machine a flashblock may be cut short, but it never exceeds its share.
        assert 1 <= sum(included) <= 5
        assert included[1] <= 1, "a fifth of the limit in the first flashblock"
        assert driver.frames[0].base is not None
        assert driver.frames[0].base.gas_limit == driver.head.gas_limit, "the header keeps the attributes' limit"


async def test_max_gas_per_transaction_and_block_size(tmp_path: Path) -> None:
    async with running_builder(tmp_path, max_gas_per_txn=20_000) as driver:
        await driver.send(0)
        await driver.build(await driver.on_time_attributes())
        await until(lambda: driver.builder.source.core.phase.value == "complete", "the block is complete")
        assert sum(len(one.diff.transactions) for one in driver.frames) == 0
        assert len(driver.builder.client.live.pool) == 0


async def test_bundles_are_included_in_their_range_or_reported_as_dropped(tmp_path: Path) -> None:
    async with running_builder(tmp_path) as driver:
        lands = driver.transfer(0)
        never = driver.transfer(1)
        answer = await driver.rpc.call("eth_sendBundle", {"txs": ["0x" + lands.hex()], "minFlashblockNumber": "0x2"})
        hash_of_never = (
            await driver.rpc.call(
                "eth_sendBundle", {"txs": ["0x" + never.hex()], "minBlockNumber": "0x2", "maxBlockNumber": "0x2"}
            )
        )["bundleHash"]
        assert set(answer) == {"bundleHash"}
        with pytest.raises(RpcRejected) as rejected:
            await driver.rpc.call("eth_sendBundle", {"txs": []})
        assert rejected.value.code == -32602
        identifier = await driver.build(await driver.on_time_attributes())
        await until(lambda: any(lands in one.diff.transactions for one in driver.frames), "the bundle is included")
        assert min(one.index for one in driver.frames if lands in one.diff.transactions) >= 2
        await driver.engine.new_payload(envelope := await driver.engine.get_payload(identifier))
        await driver.engine.set_head(ForkchoiceState(envelope.payload.block_hash, ZERO_HASH, ZERO_HASH))
        assert len(driver.builder.bundles) == 1
        assert await driver.rpc.call("eth_getTransactionReceipt", hash_of_never) is None
        assert driver.builder.bundles.expire(2) == [bytes.fromhex(hash_of_never[2:])]
        with pytest.raises(RpcRejected, match="dropped from the pool"):
            await driver.rpc.call("eth_getTransactionReceipt", hash_of_never)


async def test_metrics_use_op_rbuilder_names(tmp_path: Path) -> None:
    async with running_builder(tmp_path) as driver:
        await driver.build(await driver.on_time_attributes())
        await until(lambda: len(driver.frames) >= 2, "two flashblocks are streamed")
        text = (await driver.rpc.get("/metrics"))[1] + (await driver.authenticated.get("/metrics"))[1]
        for name in (
            b"op_rbuilder_messages_sent_count ",
            b"op_rbuilder_flashblock_build_duration_count",
            b"op_rbuilder_flashblock_byte_size_histogram_sum",
            b'op_rbuilder_flashblock_publish_timing_milliseconds{flashblock_index="1",quantile="0.5"}',
            b"op_rbuilder_state_root_calculation_duration_sum",
            b"op_rbuilder_fcu_arrival_delay",
        ):
            assert name in text
