"""Harness that runs rollup-boost on any platform, with a real fallback EL, a builder and a fake conductor.

The builder is either the real one or a client whose flashblocks a script modifies before they are streamed.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import orjson
import structlog
from websockets.asyncio.client import connect

from flashblocks.actors.builder.actor import Builder
from flashblocks.actors.builder.actor import Settings as BuilderSettings
from flashblocks.actors.execution.client import ClientRole, ExecutionClient
from flashblocks.actors.execution.engine_api.payload_source import UnknownPayload
from flashblocks.actors.execution.live_chain import LiveChain
from flashblocks.actors.execution.settings import ExecutionSettings
from flashblocks.actors.fallback_el.actor import FallbackEl
from flashblocks.actors.fallback_el.actor import Settings as ElSettings
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.actors.rollup_boost.actor import RollupBoost
from flashblocks.actors.rollup_boost.actor import Settings as BoostSettings
from flashblocks.builder.budget import BlockLimits, flashblock_budget
from flashblocks.builder.bundles import BundlePool
from flashblocks.builder.flashblock_builder import BuiltFlashblock, FlashblockBuilder, build_base_flashblock
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.primitives.transaction import encode_deposit
from flashblocks.rollup_boost.events import EngineTarget
from flashblocks.wire.assembly import assemble
from flashblocks.wire.engine import Envelope, ForkchoiceState, PayloadAttributes
from flashblocks.wire.flashblock import Flashblock, decode_body, encode_body
from flashblocks.wire.flashblock_json import decode_json
from flashblocks.wire.frames import (
    CommittedFrame,
    FlashblockFrame,
    Frame,
    HealthFrame,
    LeadershipFrame,
    RejectedFrame,
    SealedFrame,
    build_frame,
)
from tests.support.waiting import until

BLOCK_TIME_S = 1
FLASHBLOCKS_PER_BLOCK = 5
GAS_LIMIT = 140_000_000
CHAIN_ID = 901

Script = Callable[[list[FlashblockFrame]], list[Frame]]


def quiet_log() -> Any:
    """Return a logger that discards its output."""
    return structlog.wrap_logger(structlog.ReturnLogger())


def rebuild_frame(frame: FlashblockFrame, change: Callable[[Flashblock], Flashblock]) -> FlashblockFrame:
    """Return a self-consistent frame for the flashblock after applying `change` to it."""
    changed = change(decode_body(frame.body))
    return build_frame(changed, encode_body(changed), frame.parent_hash)


class FakeConductor:
    """A single-node stub of the conductor on rollup-boost's stream. Commits every flashblock that is in order."""

    def __init__(self, url: str, secret: bytes, platform: Platform) -> None:
        self.epoch = 1
        self.leading = True
        self.auto_commit = True
        self.committed: list[FlashblockFrame] = []
        self.submissions: list[FlashblockFrame] = []
        self.health: list[int] = []
        self.link = platform.frame_client(url, self._receive, self._on_connection, secret=secret)

    def _on_connection(self, up: bool) -> None:
        if up:
            self.set_leading(self.leading)
            for frame in self.committed:
                self.link.send(CommittedFrame(frame))

    def set_leading(self, leading: bool) -> None:
        self.leading = leading
        self.link.send(LeadershipFrame(self.epoch, leading))

    def commit(self, frame: FlashblockFrame) -> None:
        committed = FlashblockFrame(
            self.epoch,
            frame.number,
            frame.index,
            frame.payload_id,
            frame.parent_hash,
            frame.block_hash,
            frame.digest,
            frame.traceparent,
            frame.body,
        )
        self.committed.append(committed)
        self.link.send(CommittedFrame(committed))

    def seal(self, envelope: Envelope) -> None:
        self.committed.clear()
        self.link.send(SealedFrame(envelope.payload.block_number, envelope.payload.block_hash))

    def _receive(self, frame: Frame) -> None:
        if isinstance(frame, HealthFrame):
            self.health.append(frame.status)
        if isinstance(frame, FlashblockFrame):
            self.submissions.append(frame)
            if not self.auto_commit:
                return
            if any(frame.digest == known.digest for known in self.committed):
                self.link.send(CommittedFrame(frame))
            elif frame.index == len(self.committed) and (
                not self.committed or frame.payload_id == self.committed[0].payload_id
            ):
                self.commit(frame)
            else:
                self.link.send(RejectedFrame(frame.number, frame.index, frame.payload_id, "out of order"))


class SimulatedSubscriber:
    """A subscriber of the JSON stream, as a peer of the simulated frame server, which has no JSON clients."""

    frames = False

    def __init__(self, received: list[Flashblock]) -> None:
        self._received = received

    def to_client(self, frame: FlashblockFrame) -> None:
        self._received.append(decode_body(frame.body))


class ScriptedSource:
    """Builds a block's real flashblocks at once, streams the script's version of them, and serves getPayload."""

    def __init__(self, live: LiveChain, stream: FrameServer, platform: Platform) -> None:
        self.platform = platform
        self.live = live
        self.stream = stream
        self.script: Script = list
        self.built: list[FlashblockFrame] = []
        self.requested_ids: list[bytes] = []
        self.returns_payload = False

    def start(self, payload_id: bytes, parent: Header, attributes: PayloadAttributes) -> None:
        found = self.live.executor.header_and_state(parent.hash)
        assert found is not None
        block = OpenBlock.start(self.live.spec, *found, attributes)
        built: list[BuiltFlashblock] = [build_base_flashblock(block, payload_id, attributes.transactions)]
        everything = flashblock_budget(BlockLimits(gas_limit=21_000 * 3 * 5), 1, 1)
        for index in range(1, FLASHBLOCKS_PER_BLOCK + 1):
            block = built[-1].working or block
            share = flashblock_budget(everything.limits, index, FLASHBLOCKS_PER_BLOCK)
            building = FlashblockBuilder(
                payload_id, index, block.copy(), self.live.pool, BundlePool(), share, self.platform.schedule_time
            )
            building.refresh_transactions()
            building.run(float("inf"), float("inf"))
            built.append(building.assemble())
        self.built = [build_frame(one.flashblock, encode_body(one.flashblock), parent.hash) for one in built]
        for frame in self.script(self.built):
            self.stream.publish(frame)

    async def get(self, payload_id: bytes) -> Envelope:
        self.requested_ids.append(payload_id)
        if self.returns_payload:
            return assemble([decode_body(frame.body) for frame in self.built])
        raise UnknownPayload(payload_id.hex())

    async def close(self) -> None:
        pass


class ScriptedBuilder:
    """A builder that executes correctly but streams the frames that its script returns."""

    def __init__(self, files: ChainFiles, platform: Platform) -> None:
        self.stream = platform.frame_server("127.0.0.1", 0, None)
        self.client = ExecutionClient(
            ClientRole("builder"),
            ExecutionSettings(
                name="scripted", engine_port=0, rpc_port=0, genesis_path=files.genesis, jwt_secret_path=files.jwt
            ),
            quiet_log(),
            lambda live: ScriptedSource(live, self.stream, platform),
            platform=platform,
        )

    @property
    def source(self) -> ScriptedSource:
        source = self.client.source
        assert isinstance(source, ScriptedSource)
        return source

    async def start(self) -> None:
        await self.stream.start()
        await self.client.start()

    async def run(self) -> None:
        await self.client.run()

    async def close(self) -> None:
        await self.client.close()
        await self.stream.close()


class ChainFiles:
    """Genesis file and JWT secret of a test chain whose first block is due about now."""

    def __init__(self, directory: Path, platform: Platform = REAL_PLATFORM, **forks: int) -> None:
        self.genesis = str(directory / "genesis.json")
        self.jwt = str(directory / "jwt.hex")
        self.document = default_genesis(timestamp=int(platform.schedule_time()) - 1, **forks)
        Path(self.genesis).write_bytes(orjson.dumps(self.document))
        self.secret = secrets.token_bytes(32)
        Path(self.jwt).write_text(self.secret.hex())


class BoostHarness:
    """The components of one test, plus helpers that make op-node's calls."""

    def __init__(
        self,
        directory: Path,
        platform: Platform,
        *,
        scripted: bool,
        files: ChainFiles | None,
        block_time_s: int,
        boost: dict[str, Any],
    ) -> None:
        self.platform = platform
        self.block_time_s = block_time_s
        self.files = files or ChainFiles(directory, platform)
        _, genesis, _ = load_genesis(self.files.document)
        self.head: Header = genesis.header
        self.timestamp = genesis.header.timestamp
        self.el = FallbackEl(
            ElSettings(
                name="el", genesis_path=self.files.genesis, jwt_secret_path=self.files.jwt, engine_port=0, rpc_port=0
            ),
            quiet_log(),
            self.platform,
        )
        self.builder: Builder | ScriptedBuilder
        self.builder = ScriptedBuilder(self.files, platform) if scripted else self._new_builder(0, 0)
        self._boost_settings = boost
        self._running: dict[Any, asyncio.Task[None]] = {}
        self.streamed: list[Flashblock] = []

    async def start(self) -> None:

        await self._start_component(self.el)
        await self._start_component(self.builder)
        self.boost = self._new_boost()
        await self._start_component(self.boost)
        ws_url = f"ws://127.0.0.1:{self.boost.stream.port}"
        self.conductor = FakeConductor(ws_url, self.files.secret, self.platform)
        await self.conductor.link.start()
        self._reader = asyncio.create_task(self._read_stream(ws_url))
        self.engine = EngineClient(self.platform.rpc_client(self.boost.engine_server.url, jwt_secret=self.files.secret))
        self.rpc = self.platform.rpc_client(self.boost.engine_server.url, jwt_secret=self.files.secret)
        await until(lambda: len(self.boost.stream.peers) == 2, "the subscribers are connected")
        targets_by_setting = {"l2_url": EngineTarget.FALLBACK_EL, "builder_ws_url": EngineTarget.BUILDER}
        expected = [target for url, target in targets_by_setting.items() if url not in self._boost_settings]
        await until(lambda: all(self.boost.core.peer(each).connected for each in expected), "the links are up")

    def _new_builder(self, engine_port: int, ws_port: int) -> Builder:
        return Builder(
            BuilderSettings(
                genesis_path=self.files.genesis,
                jwt_secret_path=self.files.jwt,
                engine_port=engine_port,
                rpc_port=0,
                ws_port=ws_port,
                block_time_s=self.block_time_s,
            ),
            quiet_log(),
            self.platform,
        )

    async def restart_builder(self) -> None:
        """Stop the real builder and start a new one, without its state, on the same ports."""
        ports = self.builder.client.engine_server.port, self.builder.stream.port
        await self.stop_component(self.builder)
        await until(lambda: self.boost.core.health.status == 206, "the builder's exit is detected")
        self.builder = self._new_builder(*ports)
        await self._start_component(self.builder)

    def _new_boost(self) -> RollupBoost:
        return RollupBoost(
            BoostSettings(
                **{
                    "jwt_secret_path": self.files.jwt,
                    "engine_port": 0,
                    "debug_port": 0,
                    "ws_port": 0,
                    "l2_url": self.el.client.engine_server.url,
                    "builder_url": self.builder.client.engine_server.url,
                    "builder_ws_url": f"ws://127.0.0.1:{self.builder.stream.port}",
                    "health_check_interval_s": 0.2,
                    "l2_timeout_ms": 20_000,
                    "builder_timeout_ms": 20_000,
                    **self._boost_settings,
                }
            ),
            quiet_log(),
            self.platform,
        )

    async def restart_boost(self) -> None:
        """Stop rollup-boost as if killed and start a new one, without its state, on the same ports."""
        ports = {"engine_port": self.boost.engine_server.port, "ws_port": self.boost.stream.port}
        self._boost_settings = {**self._boost_settings, **ports}
        await self.stop_component(self.boost)
        self.boost = self._new_boost()
        await self._start_component(self.boost)

    async def _start_component(self, component: Any) -> None:
        await component.start()
        self._running[component] = asyncio.create_task(component.run())

    async def stop_component(self, component: Any) -> None:
        """Stop a component and close its sockets, as if its process had died."""
        task = self._running.pop(component, None)
        if task is not None:
            task.cancel()
            await asyncio.wait([task])
        await component.close()

    async def close(self) -> None:
        self._reader.cancel()
        await asyncio.wait([self._reader])
        await self.conductor.link.close()
        await self.engine.close()
        await self.rpc.close()
        bugs = [task.exception() for task in self._running.values() if task.done() and not task.cancelled()]
        for component in (self.boost, self.builder, self.el):
            await self.stop_component(component)
        assert not any(bugs), bugs

    async def _read_stream(self, url: str) -> None:
        if self.platform.simulated:
            self.boost.stream.peers.append(SimulatedSubscriber(self.streamed))
            return
        async with connect(url) as subscriber:
            async for message in subscriber:
                self.streamed.append(decode_json(message))

    # Calls that op-node would make

    def attributes(self, **changes: Any) -> PayloadAttributes:
        deposit = encode_deposit(
            source_hash=(self.head.number + 1).to_bytes(32, "big"),
            sender=bytes.fromhex("deaddeaddeaddeaddeaddeaddeaddeaddead0001"),
            to=bytes.fromhex("4200000000000000000000000000000000000015"),
            mint=0,
            value=0,
            gas_limit=1_000_000,
            data=b"",
        )
        fields: dict[str, Any] = {
            "timestamp": self.timestamp,
            "prev_randao": b"\7" * 32,
            "fee_recipient": bytes.fromhex("4200000000000000000000000000000000000011"),
            "parent_beacon_block_root": bytes(32),
            "transactions": (deposit,),
            "gas_limit": GAS_LIMIT,
            "eip1559_params": (250).to_bytes(4, "big") + (6).to_bytes(4, "big"),
            **changes,
        }
        return PayloadAttributes(**fields)

    def next_slot(self) -> None:
        """Advance the timestamp to one block time from now, so that the next block is on schedule."""
        self.timestamp = max(self.timestamp + self.block_time_s, int(self.platform.schedule_time()) + self.block_time_s)

    async def open_block(self, **changes: Any) -> bytes:
        self.next_slot()
        if not changes.pop("at_once", False):
            await asyncio.sleep(max(0.0, self.timestamp - self.block_time_s - self.platform.schedule_time()))
        return await self.engine.start_build(
            ForkchoiceState(self.head.hash, bytes(32), bytes(32)), self.attributes(**changes)
        )

    async def insert(self, envelope: Envelope) -> None:
        """Seal and insert a block, as op-node does after the conductor commits it."""
        self.conductor.seal(envelope)
        await self.engine.new_payload(envelope)
        await self.engine.set_head(ForkchoiceState(envelope.payload.block_hash, bytes(32), bytes(32)))
        self.head = self.el.client.live.chain.head.header
        assert self.head.hash == envelope.payload.block_hash

    async def wait_for_seal(self) -> None:
        await asyncio.sleep(max(0.0, self.timestamp - 0.05 - self.platform.schedule_time()))

    async def produce_block(self, *, flashblocks: int = 0) -> Envelope:
        """Produce one block, calling getPayload when it is due and `flashblocks` flashblocks are committed."""
        payload_id = await self.open_block()
        await self.wait_for_seal()
        await until(lambda: len(self.conductor.committed) >= flashblocks, f"{flashblocks} flashblocks are committed")
        envelope = await self.engine.get_payload(payload_id)
        await self.insert(envelope)
        return envelope

    def transfer(self, account: int, nonce: int, *, tip: int = 10**6) -> bytes:
        return sign_transaction(
            TEST_ACCOUNTS[account].private_key,
            chain_id=CHAIN_ID,
            nonce=nonce,
            to=b"\x99" * 20,
            value=1,
            max_fee_per_gas=10**10,
            max_priority_fee_per_gas=tip,
        )

    async def send(self, account: int, nonce: int) -> bytes:
        """Send a transfer to both pools through rollup-boost's eth_sendRawTransaction."""
        raw = self.transfer(account, nonce)
        await self.rpc.call("eth_sendRawTransaction", "0x" + raw.hex())
        return raw

    def call(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        return asyncio.create_task(work)


@asynccontextmanager
async def running_harness(
    directory: Path,
    *,
    platform: Platform = REAL_PLATFORM,
    scripted: bool = False,
    files: ChainFiles | None = None,
    block_time_s: int = BLOCK_TIME_S,
    **boost: Any,
) -> AsyncIterator[BoostHarness]:
    """Start all components and stop them on exit. Pass another harness's `files` to share its chain."""
    harness = BoostHarness(directory, platform, scripted=scripted, files=files, block_time_s=block_time_s, boost=boost)
    await harness.start()
    try:
        yield harness
    finally:
        await harness.close()
