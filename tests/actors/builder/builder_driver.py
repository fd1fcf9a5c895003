"""A builder with a scripted op-node and a subscriber, on the virtual clock or on real sockets."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from flashblocks.actors.builder.actor import Builder, Settings
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient
from flashblocks.actors.links.platform import Platform
from flashblocks.builder.core import JobPhase
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.claimed_results import build_flashblock
from flashblocks.execution.block.genesis import load_genesis
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.flashblock_executor import FlashblockExecutor
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.engine import Envelope, ForkchoiceState, PayloadAttributes
from flashblocks.wire.flashblock import Flashblock, decode_body, encode_body
from flashblocks.wire.frames import FlashblockFrame, Frame, HealthFrame, build_frame, encode_frame
from flashblocks.wire.payload_id import payload_id
from tests.actors.rollup_boost.boost_harness import ChainFiles, quiet_log
from tests.support.waiting import until

ZERO_HASH = bytes(32)


class Driver:
    """A builder with an op-node's calls to it and a binary-frame subscriber. Blocks take one second by default."""

    def __init__(self, directory: Path, platform: Platform, **settings: Any) -> None:
        self.files = files = ChainFiles(directory, platform)
        self.platform = platform
        fields = {"engine_port": 0, "rpc_port": 0, "ws_port": 0, "block_time_s": 1, **settings}
        self.builder = Builder(
            Settings(genesis_path=files.genesis, jwt_secret_path=files.jwt, **fields), quiet_log(), platform
        )
        self.spec, genesis, self.state = load_genesis(files.document)
        self.head = genesis.header
        self.frames: list[Flashblock] = []
        self.arrivals_s: list[float] = []  # of `frames`, on the event loop's clock
        self.health: list[HealthFrame] = []
        self.nonces = dict.fromkeys(range(10), 0)

    async def start(self) -> None:
        await self.builder.start()
        self.running = asyncio.create_task(self.builder.run())
        self.ws_url = f"ws://127.0.0.1:{self.builder.stream.port}"
        self.link = self.platform.frame_client(self.ws_url, self._on_frame)
        await self.link.start()
        client = self.builder.client
        self.rpc = self.platform.rpc_client(client.rpc_server.url)
        self.authenticated = self.platform.rpc_client(client.engine_server.url, jwt_secret=self.files.secret)
        self.engine = EngineClient(self.authenticated)
        await until(lambda: self.builder.stream.peers, "the subscriber is connected")

    async def close(self) -> None:
        assert not self.running.done(), self.running.exception()
        self.running.cancel()
        await asyncio.wait([self.running])
        await self.link.close()
        await self.rpc.close()
        await self.authenticated.close()
        await self.builder.close()

    def _on_frame(self, frame: Frame) -> None:
        if isinstance(frame, HealthFrame):
            self.health.append(frame)
            return
        assert isinstance(frame, FlashblockFrame)
        self.frames.append(decode_body(frame.body))
        self.arrivals_s.append(asyncio.get_running_loop().time())

    @property
    def indexes(self) -> list[int]:
        return [one.index for one in self.frames]

    def positions(self, raw: bytes) -> list[tuple[int, int]]:
        """Return the block number and index of each streamed flashblock that contains a transaction."""
        return [(one.number, one.index) for one in self.frames if raw in one.diff.transactions]

    async def streamed(self, count: int) -> None:
        await until(lambda: len(self.frames) >= count, f"{count} flashblocks are streamed")

    async def start_block(self, **changes: Any) -> bytes:
        """Start building at the next whole second, and return the payload id."""
        return await self.build(await self.on_time_attributes(**changes))

    async def finish_block(self, identifier: bytes) -> Envelope:
        """Wait for the last flashblock, and make the block the head."""
        await until(lambda: self.builder.source.core.phase is JobPhase.COMPLETE, "the last trigger has passed")
        envelope = await self.engine.get_payload(identifier)
        await self.set_head(envelope)
        return envelope

    async def build_block(self, **changes: Any) -> Envelope:
        return await self.finish_block(await self.start_block(**changes))

    async def set_head(self, envelope: Envelope) -> None:
        await self.engine.new_payload(envelope)
        await self.engine.set_head(ForkchoiceState(envelope.payload.block_hash, ZERO_HASH, ZERO_HASH))

    async def send_bundle(self, raw: bytes, **fields: Any) -> str:
        response = await self.rpc.call("eth_sendBundle", {"txs": ["0x" + raw.hex()], **fields})
        assert set(response) == {"bundleHash"}
        return response["bundleHash"]

    def attributes(self, **changes: Any) -> PayloadAttributes:
        fields: dict[str, Any] = {
            "timestamp": int(self.platform.schedule_time()) + self.builder.settings.block_time_s,
            "prev_randao": bytes(32),
            "fee_recipient": bytes(20),
            "parent_beacon_block_root": bytes(32),
            "gas_limit": self.head.gas_limit,
            "eip1559_params": (250).to_bytes(4, "big") + (6).to_bytes(4, "big"),
            **changes,
        }
        return PayloadAttributes(**fields)

    async def build(self, attributes: PayloadAttributes | None = None) -> bytes:
        state = ForkchoiceState(self.builder.client.live.chain.head.hash, ZERO_HASH, ZERO_HASH)
        return await self.engine.start_build(state, attributes or self.attributes())

    async def on_time_attributes(self, **changes: Any) -> PayloadAttributes:
        """Wait for the next whole second and return the attributes of a block that starts then."""
        now = self.platform.schedule_time()
        await asyncio.sleep(int(now) + 1 - now)
        return self.attributes(timestamp=int(now) + 1 + self.builder.settings.block_time_s, **changes)

    def transfer(self, account: int, *, tip: int = 10**6, **fields: Any) -> bytes:
        nonce = self.nonces[account]
        self.nonces[account] += 1
        return sign_transaction(
            TEST_ACCOUNTS[account].private_key,
            nonce=nonce,
            max_priority_fee_per_gas=tip,
            **{"chain_id": self.spec.chain_id, "to": b"\x99" * 20, "value": 1, "max_fee_per_gas": 10**10, **fields},
        )

    async def send(self, account: int, **how: Any) -> bytes:
        raw = self.transfer(account, **how)
        await self.rpc.call("eth_sendRawTransaction", "0x" + raw.hex())
        return raw

    def validator(self) -> FlashblockExecutor:
        return FlashblockExecutor(Chain(self.spec, ChainBlock(self.head, (), (), self.state)))

    def foreign_frames(self, attributes: PayloadAttributes, *pieces: list[bytes]) -> list[FlashblockFrame]:
        """Return committed frames of the same payload, as another leader's builder would have built them."""
        block = OpenBlock.start(self.spec, self.head, self.state, attributes)
        identifier = payload_id(self.head.hash, attributes)
        frames = []
        for index, piece in enumerate((list(attributes.transactions), *pieces)):
            before = block.transaction_count
            for raw in piece:
                block.append(raw)
            built = build_flashblock(identifier, index, block.assemble(), block.new_account_balances(), before)
            frames.append(build_frame(built, encode_body(built), self.head.hash, epoch=3))
        return frames

    async def apply(self, frame: FlashblockFrame) -> None:
        await self.authenticated.post_binary("/flashblocks/v1/apply", encode_frame(frame))


@asynccontextmanager
async def running_builder(directory: Path, platform: Platform, **settings: Any) -> AsyncIterator[Driver]:
    driver = Driver(directory, platform, **settings)
    await driver.start()
    try:
        yield driver
    finally:
        await driver.close()
