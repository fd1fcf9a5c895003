"""Tests of rollup-boost with misbehaving builders and with third-party builders and execution clients."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest
from aiohttp import web
from websockets.asyncio.server import ServerConnection, serve
from websockets.typing import Subprotocol

from flashblocks.execution.chain.flashblock_executor import FlashblockExecutor
from flashblocks.rollup_boost.get_payload import BUILDER_SILENCE_TIMEOUT_S
from flashblocks.wire.assembly import assemble
from flashblocks.wire.engine import Envelope
from flashblocks.wire.flashblock import Flashblock, body_digest, decode_body
from flashblocks.wire.flashblock_json import encode_json
from flashblocks.wire.frames import (
    FlashblockFrame,
    Frame,
    HealthFrame,
)
from tests.actors.links.websocket.helpers import SUBPROTOCOL
from tests.actors.rollup_boost.boost_harness import FLASHBLOCKS_PER_BLOCK, ChainFiles, rebuild_frame, running_harness
from tests.support.idle_clock import IdleClock
from tests.support.virtual_clock import World, on_virtual_clock
from tests.support.waiting import until

Change = Callable[[Flashblock], Flashblock]


def change_diff(**fields: Any) -> Change:
    return lambda one: msgspec.structs.replace(one, diff=msgspec.structs.replace(one.diff, **fields))


def change_base(**fields: Any) -> Change:
    def change(one: Flashblock) -> Flashblock:
        assert one.base is not None
        return msgspec.structs.replace(one, base=msgspec.structs.replace(one.base, **fields))

    return change


def prefix(frames: list[FlashblockFrame], count: int) -> Envelope:
    return assemble([decode_body(frame.body) for frame in frames[:count]])


def tamper_script(index: int, change: Change) -> Callable[[list[FlashblockFrame]], list[Frame]]:
    return lambda frames: [rebuild_frame(frame, change) if frame.index == index else frame for frame in frames]


def insert_after(
    index: int, *more: Callable[[list[FlashblockFrame]], Frame]
) -> Callable[[list[FlashblockFrame]], list[Frame]]:
    return lambda frames: [*frames[: index + 1], *(one(frames) for one in more), *frames[index + 1 :]]


def garbage_body(frames: list[FlashblockFrame]) -> Frame:
    return msgspec.structs.replace(frames[1], index=2, body=b"garbage", digest=body_digest(b"garbage"))


ZERO_ROOT = b"\0" * 32
NO_FALLBACK_MS = 60_000  # prevents fallback building


@pytest.mark.parametrize(
    ("script", "good", "reason", "status"),
    [
        pytest.param(tamper_script(2, change_diff(state_root=ZERO_ROOT)), 2, "invalid", 206, id="wrong root"),
        pytest.param(
            tamper_script(2, change_diff(transactions=(b"\x05\x05",))), 2, "invalid", 206, id="undecodable transaction"
        ),
        pytest.param(insert_after(1, garbage_body), 6, "garbage", 206, id="garbage body"),
        pytest.param(
            insert_after(1, lambda frames: HealthFrame(200, "fine")), 6, "garbage", 206, id="unexpected frame type"
        ),
        pytest.param(lambda frames: [], 0, "silent", 206, id="silent"),
    ],
)
@on_virtual_clock
async def test_misbehaving_builder_is_rejected_and_counted(
    world: World,
    tmp_path: Path,
    script: Callable[[list[FlashblockFrame]], list[Frame]],
    good: int,
    reason: str,
    status: int,
) -> None:
    """Violations that need no execution are tested in tests/rollup_boost/test_core_violations.py."""
    async with running_harness(tmp_path, scripted=True, platform=world.platform) as harness:
        source = harness.builder.source
        source.script = script
        for account in range(3):
            await harness.send(account, 0)
        payload_id = await harness.open_block()
        await until(lambda: len(harness.conductor.committed) >= good, "the good flashblocks are committed")
        await harness.wait_for_seal()
        await asyncio.sleep(BUILDER_SILENCE_TIMEOUT_S)
        envelope = await harness.engine.get_payload(payload_id)
        streamed = list(harness.streamed)
        assert [one.diff for one in streamed[:good]] == [decode_body(one.body).diff for one in source.built[:good]]
        assert [one.index for one in streamed] == list(range(len(streamed))), (
            "the fallback EL's flashblocks follow without a gap"
        )
        assert assemble(streamed) == envelope, "what was streamed is the block"
        await harness.insert(envelope)
        assert harness.boost.metrics.value("flashblocks_not_streamed", reason=reason) >= 1
        assert harness.boost.core.health.status == status
        # The violation is cleared by the builder's next good block.
        source.script = list
        payload_id = await harness.open_block()
        await until(
            lambda: len(harness.conductor.committed) == FLASHBLOCKS_PER_BLOCK + 1,
            "all flashblocks of the next block are committed",
        )
        await harness.insert(await harness.engine.get_payload(payload_id))
        assert harness.boost.core.health.status == 200


@pytest.mark.parametrize("script", [tamper_script(2, change_diff(state_root=ZERO_ROOT)), list])
@on_virtual_clock
async def test_fallback_el_continues_block_after_invalid_or_silent_builder(
    world: World, tmp_path: Path, script: Callable[[list[FlashblockFrame]], list[Frame]]
) -> None:
    """Transactions sent after the failure are in the same block, and each streamed hash is that of a valid block."""
    async with running_harness(tmp_path, scripted=True, block_time_s=6, platform=world.platform) as harness:
        harness.builder.source.script = script
        first = await harness.send(0, 0)
        payload_id = await harness.open_block()
        before = len(harness.streamed)
        await until(lambda: len(harness.streamed) > before, "a flashblock is streamed")
        late = await harness.send(1, 0)
        await until(
            lambda: any(late in one.diff.transactions for one in harness.streamed),
            "a transaction sent after the failure is streamed",
        )
        later = await harness.send(2, 0)
        await until(
            lambda: any(later in one.diff.transactions for one in harness.streamed), "a further transaction is streamed"
        )
        envelope = await harness.engine.get_payload(payload_id)
        assert {first, late, later} <= set(envelope.payload.transactions)
        await until(lambda: assemble(harness.streamed) == envelope, "what was streamed is the block")
        validator = FlashblockExecutor(harness.el.client.live.chain)
        for one in harness.streamed:
            result = validator.apply(one)
            assert (result.status, result.block_hash) == ("VALID", one.diff.block_hash), "each prefix is a valid block"
        await harness.insert(envelope)


@on_virtual_clock
async def test_flashblocks_after_get_payload_are_not_streamed(world: World, tmp_path: Path) -> None:
    async with running_harness(
        tmp_path, scripted=True, flashblock_time_ms=NO_FALLBACK_MS, platform=world.platform
    ) as harness:
        source = harness.builder.source
        source.script = lambda frames: frames[:3]
        payload_id = await harness.open_block()
        await until(lambda: len(harness.conductor.committed) == 3, "three flashblocks are committed")
        envelope = await harness.engine.get_payload(payload_id)
        for frame in source.built[3:]:
            harness.builder.stream.publish(frame)
        await until(
            lambda: harness.boost.metrics.value("flashblocks_not_streamed", reason="tail"),
            "the late flashblocks are received",
        )
        assert await harness.engine.get_payload(payload_id) == envelope == prefix(source.built, 3)
        assert len(harness.conductor.submissions) == len(harness.streamed) == 3
        await until(lambda: source.requested_ids, "the builder's job is stopped")


@on_virtual_clock
async def test_a_flashblock_of_the_block_before_is_late(world: World, tmp_path: Path) -> None:
    async with running_harness(
        tmp_path, scripted=True, flashblock_time_ms=NO_FALLBACK_MS, platform=world.platform
    ) as harness:
        source = harness.builder.source
        source.script = lambda frames: frames[:2]
        await harness.produce_block(flashblocks=2)
        old = source.built[2]
        source.script = lambda frames: [old, *frames]
        payload_id = await harness.open_block()
        await until(
            lambda: len(harness.conductor.committed) == FLASHBLOCKS_PER_BLOCK + 1,
            "all flashblocks of the new block are committed",
        )
        assert harness.boost.metrics.value("flashblocks_not_streamed", reason="late") == 1
        assert await harness.engine.get_payload(payload_id) == prefix(source.built, FLASHBLOCKS_PER_BLOCK + 1)


@on_virtual_clock
async def test_missed_flashblock_is_recovered_by_reconnecting(world: World, tmp_path: Path) -> None:
    async with running_harness(
        tmp_path, scripted=True, flashblock_time_ms=NO_FALLBACK_MS, platform=world.platform
    ) as harness:
        source = harness.builder.source
        source.script = lambda frames: [*frames[:2], *frames[3:]]
        harness.builder.stream._greet = lambda query: list(source.built)
        payload_id = await harness.open_block()
        await until(
            lambda: len(harness.conductor.committed) == FLASHBLOCKS_PER_BLOCK + 1,
            "all flashblocks are committed, including the missed one",
        )
        assert await harness.engine.get_payload(payload_id) == prefix(source.built, FLASHBLOCKS_PER_BLOCK + 1)
        assert harness.boost.core.health.status == 200


@pytest.mark.extended
@pytest.mark.parametrize("message", [b"\x93garbage", '{"payload_id":"0x01"}'])
async def test_malformed_message_is_counted_and_tolerated(
    idle_clock: IdleClock, tmp_path: Path, message: bytes | str
) -> None:
    """The builder's socket sends messages that are neither frames nor flashblocks."""

    async def send_garbage(connection: ServerConnection) -> None:
        await connection.send(message)
        await connection.wait_closed()

    subprotocols = [Subprotocol(SUBPROTOCOL)] if isinstance(message, bytes) else None
    async with (
        serve(send_garbage, "127.0.0.1", 0, subprotocols=subprotocols) as server,
        running_harness(
            tmp_path,
            builder_ws_url=f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}",
            platform=idle_clock.platform,
        ) as harness,
    ):
        await until(
            lambda: harness.boost.metrics.value("flashblocks_not_streamed", reason="garbage"),
            "the malformed message is counted",
        )
        assert harness.boost.core.health.status == 206
        assert (await harness.produce_block()).payload.block_number == 1


async def test_accepts_json_stream_from_external_builder(idle_clock: IdleClock, tmp_path: Path) -> None:
    listeners: list[ServerConnection] = []

    async def accept(connection: ServerConnection) -> None:
        listeners.append(connection)
        await connection.wait_closed()

    async with serve(accept, "127.0.0.1", 0) as server:
        url = f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with running_harness(
            tmp_path, scripted=True, builder_ws_url=url, flashblock_time_ms=NO_FALLBACK_MS, platform=idle_clock.platform
        ) as harness:
            payload_id = await harness.open_block()
            await until(lambda: harness.builder.source.built, "the builder has built")
            for frame in harness.builder.source.built:
                await listeners[0].send(encode_json(decode_body(frame.body)).decode())
            await until(lambda: len(harness.conductor.committed) == FLASHBLOCKS_PER_BLOCK + 1, "all are committed")
            envelope = await harness.engine.get_payload(payload_id)
            assert envelope == prefix(harness.builder.source.built, FLASHBLOCKS_PER_BLOCK + 1)


@pytest.mark.extended
async def test_hung_builder_does_not_delay_blocks(idle_clock: IdleClock, tmp_path: Path) -> None:
    """The builder accepts connections but never responds. Calls to it time out while blocks continue."""
    writers: list[asyncio.StreamWriter] = []
    silent = await asyncio.start_server(lambda reader, writer: writers.append(writer), "127.0.0.1", 0)
    port = silent.sockets[0].getsockname()[1]
    try:
        hung = {"builder_url": f"http://127.0.0.1:{port}", "builder_ws_url": f"ws://127.0.0.1:{port}"}
        async with running_harness(
            tmp_path, builder_timeout_ms=60_000, **hung, platform=idle_clock.platform
        ) as harness:
            for number in (1, 2):
                async with asyncio.timeout(10):
                    assert (await harness.produce_block()).payload.block_number == number
            assert harness.boost.core.health.status == 206
    finally:
        silent.close()
        for writer in writers:
            writer.close()
        await asyncio.gather(*(writer.wait_closed() for writer in writers), return_exceptions=True)


@pytest.mark.parametrize(("policy", "honest", "expected"), [("", True, 4), ("gas-used", True, 4), ("", False, 1)])
@on_virtual_clock
async def test_builder_payload_is_returned_only_if_valid(
    world: World, tmp_path: Path, policy: str, honest: bool, expected: int
) -> None:
    """Without commits and flashblocks, rollup-boost selects between complete payloads, as upstream does."""
    async with running_harness(
        tmp_path, scripted=True, commit_required=False, block_selection_policy=policy, platform=world.platform
    ) as harness:
        source = harness.builder.source
        source.script = lambda frames: []
        source.returns_payload = True
        for account in range(3):
            await harness.builder.client.live.submit(harness.transfer(account, 0))
        payload_id = await harness.open_block()
        await until(lambda: source.built, "the builder has built")
        if not honest:
            source.built = [rebuild_frame(frame, change_diff(state_root=ZERO_ROOT)) for frame in source.built]
        envelope = await harness.engine.get_payload(payload_id)
        assert len(envelope.payload.transactions) == expected
        assert harness.boost.core.health.status == (200 if honest else 206)
        assert harness.streamed == []
        await harness.insert(envelope)


@asynccontextmanager
async def json_rpc_only_proxy(files: ChainFiles, target: list[str]) -> AsyncIterator[str]:
    """Run a proxy that imitates a third-party execution client: it serves only JSON-RPC on POST /."""

    async def forward(request: web.Request) -> web.Response:
        headers = {name: request.headers[name] for name in ("Authorization", "Content-Type")}
        async with session.post(target[0], data=await request.read(), headers=headers) as response:
            return web.Response(body=await response.read(), status=response.status, content_type="application/json")

    app = web.Application()
    app.router.add_post("/", forward)
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    async with aiohttp.ClientSession() as session:
        try:
            yield f"http://127.0.0.1:{runner.addresses[0][1]}"
        finally:
            await runner.cleanup()


@pytest.mark.parametrize(("index", "good"), [(9, FLASHBLOCKS_PER_BLOCK + 1), (2, 2)])
async def test_external_client_validates_prefix_with_new_payload(
    idle_clock: IdleClock, tmp_path: Path, index: int, good: int
) -> None:
    files = ChainFiles(tmp_path, idle_clock.platform)
    target = [""]
    async with (
        json_rpc_only_proxy(files, target) as url,
        running_harness(tmp_path, scripted=True, files=files, l2_url=url, platform=idle_clock.platform) as harness,
    ):
        target[0] = harness.el.client.engine_server.url
        harness.builder.source.script = tamper_script(index, change_diff(state_root=ZERO_ROOT))
        payload_id = await harness.open_block()
        await until(lambda: len(harness.conductor.committed) == good, "the good flashblocks are committed")
        await until(lambda: harness.boost.core.health.status == (200 if index == 9 else 206), "validation has finished")
        envelope = await harness.engine.get_payload(payload_id)
        assert envelope == prefix(harness.builder.source.built, good)
        await harness.insert(envelope)
