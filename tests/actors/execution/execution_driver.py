"""A scripted op-node and builder that drive one execution client over real sockets or on the virtual clock."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgpack
import structlog

from flashblocks.actors.fallback_el import payloads
from flashblocks.actors.fallback_el.actor import FallbackEl, Settings
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.wire.engine import Envelope, ExecutionPayload, ForkchoiceState, PayloadAttributes
from flashblocks.wire.flashblock import Flashblock, encode_body
from flashblocks.wire.frames import CommittedFrame, build_frame, encode_frame
from flashblocks.wire.hexadecimal import data, to_bytes
from tests.execution.block_factory import BlockFactory
from tests.support.waiting import WAIT_S_MAX

SECRET = b"\x5a" * 32
CLOCK_READ_S = 0.001


class Driver:
    """A test client for one execution client: the Engine API with the JWT, flashblock frames and public RPC."""

    def __init__(self, forge: BlockFactory, engine_url: str, rpc_url: str, platform: Platform = REAL_PLATFORM) -> None:
        self.forge = forge
        self.engine = platform.rpc_client(engine_url, jwt_secret=SECRET)
        self.rpc = platform.rpc_client(rpc_url)

    async def close(self) -> None:
        await asyncio.gather(self.engine.close(), self.rpc.close())

    async def head(self) -> dict[str, Any]:
        head: dict[str, Any] = await self.rpc.call("eth_getBlockByNumber", "latest", False)
        return head

    async def forkchoice_updated(
        self, head: bytes, attributes: PayloadAttributes | None = None, safe: bytes = bytes(32)
    ) -> Any:
        """engine_forkchoiceUpdatedV3."""
        state = ForkchoiceState(head, safe, bytes(32))
        return await self.engine.call(
            "engine_forkchoiceUpdatedV3", state.to_json(), None if attributes is None else attributes.to_json()
        )

    async def new_payload(self, envelope: Envelope) -> dict[str, Any]:
        """engine_newPayloadV4."""
        status: dict[str, Any] = await self.engine.call(
            "engine_newPayloadV4", envelope.payload.to_json(), [], data(envelope.parent_beacon_block_root), []
        )
        return status

    async def get_payload(self, payload_id: str) -> Envelope:
        """engine_getPayloadV4."""
        response = await self.engine.call("engine_getPayloadV4", payload_id)
        root = to_bytes(response["parentBeaconBlockRoot"], 32)
        return Envelope(root, ExecutionPayload.from_json(response["executionPayload"]))

    async def send(self, *raws: bytes) -> list[str]:
        """eth_sendRawTransaction, in order."""
        return [await self.rpc.call("eth_sendRawTransaction", data(raw)) for raw in raws]

    async def next_attributes(self, *, no_tx_pool: bool = False) -> tuple[bytes, PayloadAttributes]:
        """Return the head's hash and the attributes that op-node would send for the next block."""
        head = await self.head()
        number = int(head["number"], 16)
        timestamp = int(head["timestamp"], 16)
        attributes = self.forge.attributes_at(number + 1, timestamp + 2, no_tx_pool=no_tx_pool)
        return to_bytes(head["hash"], 32), attributes

    async def build_block(self, *, no_tx_pool: bool = False) -> Envelope:
        """Build, import and select one block, as op-node does."""
        head, attributes = await self.next_attributes(no_tx_pool=no_tx_pool)
        started = await self.forkchoice_updated(head, attributes)
        assert started["payloadStatus"]["status"] == "VALID", started
        envelope = await self.get_payload(started["payloadId"])
        assert (await self.new_payload(envelope))["status"] == "VALID"
        assert (await self.forkchoice_updated(envelope.payload.block_hash))["payloadStatus"]["status"] == "VALID"
        return envelope

    async def apply(
        self, flashblock: Flashblock, parent_hash: bytes, epoch: int = 0, shared_result: bytes = b""
    ) -> dict[str, Any]:
        """POST /flashblocks/v1/apply."""
        frame = build_frame(flashblock, encode_body(flashblock), parent_hash, epoch)
        encoded = encode_frame(CommittedFrame(frame, shared_result) if shared_result else frame)
        response: dict[str, Any] = msgpack.unpackb(await self.engine.post_binary("/flashblocks/v1/apply", encoded))
        return response

    async def apply_all(self, flashblocks: Sequence[Flashblock], parent_hash: bytes, epoch: int = 0) -> None:
        for flashblock in flashblocks:
            response = await self.apply(flashblock, parent_hash, epoch)
            assert response["status"] == "VALID", response


def with_slow_processor(platform: Platform) -> Platform:
    """Return a simulated platform on which executing code takes time: each reading of a clock advances them all."""
    reads = count()

    def advancing(clock: Callable[[], float]) -> Callable[[], float]:
        return lambda: clock() + next(reads) * CLOCK_READ_S

    return replace(
        platform,
        monotonic=advancing(platform.monotonic),
        cpu_time=advancing(platform.cpu_time),
        schedule_time=advancing(platform.schedule_time),
    )


def write_files(directory: Path, forge: BlockFactory) -> dict[str, str]:
    """Write the genesis and JWT secret files, and return their paths as settings."""
    genesis = directory / "genesis.json"
    secret = directory / "jwt.hex"
    genesis.write_text(json.dumps(forge.genesis))
    secret.write_text(SECRET.hex())
    return {"genesis_path": str(genesis), "jwt_secret_path": str(secret)}


@asynccontextmanager
async def running_fallback_el(
    directory: Path,
    forge: BlockFactory,
    *,
    data_dir: str = "",
    peers: Sequence[str] = (),
    platform: Platform = REAL_PLATFORM,
    **more_settings: Any,
) -> AsyncIterator[tuple[FallbackEl, Driver]]:
    """Run a fallback EL in this process, on free ports.

    On the real clock, getPayload fills its block without a deadline, so that a slow machine builds the same block.
    """
    settings = Settings(
        name="sequencer-0",
        engine_port=0,
        rpc_port=0,
        data_dir=data_dir,
        peer_urls=list(peers),
        **write_files(directory, forge),
        **more_settings,
    )
    component = FallbackEl(settings, structlog.get_logger(), platform)
    await component.start()
    task = asyncio.create_task(component.run())
    driver = Driver(forge, component.client.engine_server.url, component.client.rpc_server.url, platform)
    try:
        with patch.object(payloads, "FINAL_FILL_S", payloads.FINAL_FILL_S if platform.simulated else WAIT_S_MAX):
            yield component, driver
    finally:
        await driver.close()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await component.close()
