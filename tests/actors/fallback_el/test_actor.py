"""The fallback EL: building through the Engine API and validating flashblocks."""

import asyncio
import os
import weakref
from pathlib import Path
from typing import Any

import msgpack
import msgspec
import pytest
from structlog.testing import capture_logs

from flashblocks.actors.execution import time_slicing
from flashblocks.actors.fallback_el.payloads import BUILDS_MAX, FILL_PAUSE_S
from flashblocks.actors.links.jsonrpc import block_fetcher
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.payloads import block_from_envelope, envelope_from_block
from flashblocks.execution.chain import chain as chain_module
from flashblocks.execution.chain import flashblock_executor as follower_module
from flashblocks.execution.chain.execution_result import ExecutionResult
from flashblocks.execution.errors import InvalidBlock
from flashblocks.execution.primitives.signing import address_of, sign_transaction
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.op_node.engine_sync import STALL_S_MAX
from flashblocks.tracing import names
from flashblocks.tracing.context import parse_frame_context, transaction_root
from flashblocks.tracing.reader import read_files
from flashblocks.wire.assembly import assemble, attributes_from_flashblock
from flashblocks.wire.engine import Envelope
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.frames import PAYLOAD_PATH, SealedFrame, decode_frame, encode_frame
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.payload_id import payload_id
from tests.actors.execution.execution_driver import running_fallback_el
from tests.execution.block_factory import BlockFactory
from tests.support.virtual_clock import World, on_virtual_clock
from tests.support.waiting import until

replace = msgspec.structs.replace
FORGE = BlockFactory()
GENESIS_HASH = FORGE.block.hash


@on_virtual_clock
async def test_blocks_with_real_transactions(world: World, tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (component, driver):
        for number in range(4):
            hashes = await driver.send(FORGE.transfer(0, number), FORGE.transfer(1, number, tip=5 * 10**6))
            envelope = await driver.build_block()
            assert envelope.payload.block_number == number + 1
            included = [data(decode_transaction(raw).hash) for raw in envelope.payload.transactions]
            assert included[1:] == [hashes[1], hashes[0]], "the better tip first, after the deposit"
            receipt = await driver.rpc.call("eth_getTransactionReceipt", hashes[0])
            assert (receipt["status"], receipt["gasUsed"]) == ("0x1", "0x5208")
        assert await driver.rpc.call("txpool_status") == {"pending": "0x0", "queued": "0x0"}
        assert await driver.rpc.call("eth_getTransactionCount", data(TEST_ACCOUNTS[0].address)) == "0x4"
        assert component.status()["number"] == 4


@on_virtual_clock
async def test_no_tx_pool_includes_only_forced_transactions(world: World, tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (_, driver):
        await driver.send(FORGE.transfer(0, 0))
        assert len((await driver.build_block(no_tx_pool=True)).payload.transactions) == 1
        assert len((await driver.build_block()).payload.transactions) == 2


@pytest.mark.parametrize(("transfers", "indices"), [(0, [0]), (3, [0, 1])])
@on_virtual_clock
async def test_payload_is_available_as_flashblocks(
    world: World, tmp_path: Path, transfers: int, indices: list[int]
) -> None:
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (_, driver):
        for nonce in range(transfers):
            await driver.send(FORGE.transfer(0, nonce))
        head, attributes = await driver.next_attributes()
        started = await driver.forkchoice_updated(head, attributes)
        identifier = to_bytes(started["payloadId"])
        raw = await driver.engine.post_binary(PAYLOAD_PATH, identifier)
        frames = [decode_frame(frame) for frame in msgpack.unpackb(raw)]
        built = [decode_body(frame.body) for frame in frames]
        assert [one.index for one in built] == indices
        assert payload_id(head, attributes_from_flashblock(built[0])) == identifier, (
            "a new leader can continue this payload"
        )
        assert assemble(built) == await driver.get_payload(started["payloadId"])
        assert len(built[-1].metadata.receipts) == (transfers or 1)
        with pytest.raises(RpcRejected) as caught:
            await driver.engine.post_binary(PAYLOAD_PATH, b"\0" * 8)
        assert caught.value.code == 404


async def test_fallback_flashblocks_are_traced_like_builder_flashblocks(tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE, data_dir=str(tmp_path / "data")) as (_, driver):
        traced = FORGE.transfer(0, 0)
        untraced = FORGE.transfer(1, 0)
        tx_hash = decode_transaction(traced).hash
        headers = {"traceparent": transaction_root(tx_hash).traceparent}
        await driver.rpc.call("eth_sendRawTransaction", data(traced), headers=headers)
        await driver.send(untraced)
        head, attributes = await driver.next_attributes()
        started = await driver.forkchoice_updated(head, attributes)
        raw = await driver.engine.post_binary(PAYLOAD_PATH, to_bytes(started["payloadId"]))
        frames = [decode_frame(frame) for frame in msgpack.unpackb(raw)]
    context = parse_frame_context(frames[1].traceparent)
    assert context is not None and context.transactions == (tx_hash,)
    spans = read_files(tmp_path / "data")
    own = {span.name: span for span in spans if span.trace_id == f"{transaction_root(tx_hash).trace_id:032x}"}
    assert own.keys() == {"on sequencer-0", names.POOL, names.INCLUDE}
    assert own[names.INCLUDE].service == "fallback-el"
    assert own[names.INCLUDE].links == ((f"{context.build.trace_id:032x}", f"{context.build.span_id:016x}"),)
    builds = [span for span in spans if span.stage == names.BUILD]
    assert [span.attributes[names.FLASHBLOCK_INDEX] for span in builds] == [0, 1]


@on_virtual_clock
async def test_repeated_get_payload_returns_the_same_payload(world: World, tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (_, driver):
        head, attributes = await driver.next_attributes()
        started = await driver.forkchoice_updated(head, attributes)
        first = await driver.get_payload(started["payloadId"])
        await driver.send(FORGE.transfer(0, 0))
        again = await driver.forkchoice_updated(head, attributes)
        assert again["payloadId"] == started["payloadId"]
        assert await driver.get_payload(started["payloadId"]) == first


@on_virtual_clock
async def test_pending_build_includes_new_transactions(world: World, tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (component, driver):
        head, attributes = await driver.next_attributes()
        started = await driver.forkchoice_updated(head, attributes)
        await driver.send(FORGE.transfer(0, 0))
        build = component.client.source._builds[to_bytes(started["payloadId"])]
        await until(lambda: build.block.transaction_count == 2, "filling in the background")
        await driver.send(FORGE.transfer(0, 1))
        assert len((await driver.get_payload(started["payloadId"])).payload.transactions) == 3


async def test_evicted_build_is_freed_without_garbage_collection(tmp_path):
    async with running_fallback_el(tmp_path, FORGE) as (component, driver):
        await driver.build_block()
        (first,) = map(weakref.ref, component.client.source._finished.values())
        for _ in range(BUILDS_MAX):
            await driver.build_block()
        assert first() is None


@on_virtual_clock
async def test_number_of_concurrent_builds_is_bounded(world: World, tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (_, driver):
        head, attributes = await driver.next_attributes()
        started = [
            (await driver.forkchoice_updated(head, replace(attributes, timestamp=attributes.timestamp + later)))[
                "payloadId"
            ]
            for later in range(BUILDS_MAX + 1)
        ]
        assert len(set(started)) == len(started)
        with pytest.raises(RpcRejected, match="Unknown payload"):
            await driver.get_payload(started[0])
        for name in started[1:]:
            await driver.get_payload(name)


@on_virtual_clock
async def test_skips_background_fill_while_builder_flashblocks_arrive(world: World, tmp_path: Path) -> None:
    """Filling would execute the builder's transactions again, for a payload that will not be requested."""
    built = FORGE.flashblocks(FORGE.block.header, FORGE.state, [[FORGE.transfer(0, 0)]])
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (component, driver):
        started = await driver.forkchoice_updated(GENESIS_HASH, FORGE.attributes(FORGE.block.header))
        assert started["payloadId"] == data(built[0].payload_id)
        await driver.apply_all(built, GENESIS_HASH)
        await driver.send(FORGE.transfer(1, 0))
        build = component.client.source._builds[built[0].payload_id]
        await asyncio.sleep(4 * FILL_PAUSE_S)
        assert build.block.transaction_count == 1
        envelope = await driver.get_payload(started["payloadId"])
        assert len(envelope.payload.transactions) == 2, "getPayload still fills the block"


async def test_engine_errors_have_the_codes_of_the_specification(tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (_, driver):
        head, attributes = await driver.next_attributes()
        cases: list[tuple[int, Any]] = [
            (-38001, driver.engine.call("engine_getPayloadV4", "0x0400000000000001")),
            (-38003, driver.forkchoice_updated(head, replace(attributes, timestamp=1))),
            (-38003, driver.forkchoice_updated(head, replace(attributes, eip1559_params=bytes(4) + b"\0\0\0\1"))),
            (-38003, driver.forkchoice_updated(head, replace(attributes, transactions=(b"\x7e\xc0",)))),
            (-38002, driver.forkchoice_updated(head, safe=b"\x01" * 32)),
            (-32602, driver.engine.call("engine_forkchoiceUpdatedV3", {"headBlockHash": "0x12"})),
            (-32602, driver.engine.call("engine_newPayloadV4", {}, [], data(bytes(32)), [])),
            (-32601, driver.engine.call("engine_newPayloadV9")),
        ]
        for code, calling in cases:
            with pytest.raises(RpcRejected) as rejected:
                await calling
            assert rejected.value.code == code, rejected.value
        envelope = await driver.build_block()
        root = data(envelope.parent_beacon_block_root)
        for method, arguments, code in [
            ("engine_newPayloadV3", [envelope.payload.to_json(), [], root], -38005),
            ("engine_newPayloadV4", [envelope.payload.to_json(), [], root, ["0x01"]], -32602),
            ("engine_newPayloadV4", [envelope.payload.to_json(), [root], root, []], -32602),
        ]:
            with pytest.raises(RpcRejected) as rejected:
                await driver.engine.call(method, *arguments)
            assert rejected.value.code == code
        started = await driver.forkchoice_updated(envelope.payload.block_hash, (await driver.next_attributes())[1])
        with pytest.raises(RpcRejected, match="Unsupported fork"):
            await driver.engine.call("engine_getPayloadV3", started["payloadId"])
        assert "engine_newPayloadV4" in await driver.engine.call("engine_exchangeCapabilities", [])


async def test_engine_port_requires_the_jwt(tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (component, driver):
        for secret in (None, b"\1" * 32):
            untrusted = RpcClient(component.client.engine_server.url, jwt_secret=secret)
            with pytest.raises(RpcRejected) as rejected:
                await untrusted.call("eth_blockNumber")
            assert rejected.value.code == 401
            await untrusted.close()
        assert await driver.engine.call("eth_blockNumber") == "0x0", "the engine port serves eth too"


async def test_payload_statuses(tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (_, driver):
        envelope = await driver.build_block()
        good = envelope.payload
        wrong_hash = Envelope(envelope.parent_beacon_block_root, replace(good, gas_used=1))
        status = await driver.new_payload(wrong_hash)
        assert status["status"] == "INVALID" and "blockhash mismatch" in status["validationError"]

        bad = with_fields_and_matching_hash(FORGE, envelope, gas_used=1)
        status = await driver.new_payload(bad)
        assert (status["status"], status["latestValidHash"]) == ("INVALID", data(GENESIS_HASH))
        assert "gas_used" in status["validationError"]
        child = with_fields_and_matching_hash(FORGE, envelope, parent_hash=bad.payload.block_hash, block_number=2)
        assert (await driver.new_payload(child))["latestValidHash"] == data(GENESIS_HASH)
        chosen = await driver.forkchoice_updated(bad.payload.block_hash)
        assert chosen["payloadStatus"]["status"] == "INVALID" and chosen["payloadId"] is None

        orphan = with_fields_and_matching_hash(FORGE, envelope, parent_hash=b"\x07" * 32)
        assert (await driver.new_payload(orphan))["status"] == "SYNCING"
        assert (await driver.forkchoice_updated(b"\x08" * 32))["payloadStatus"]["status"] == "SYNCING"
        assert (await driver.head())["hash"] == data(good.block_hash)


def with_fields_and_matching_hash(forge: BlockFactory, envelope: Envelope, **fields: Any) -> Envelope:
    """Return the payload with these fields replaced and its block hash recomputed."""
    payload = replace(envelope.payload, **fields)
    try:
        block_from_envelope(forge.spec, Envelope(envelope.parent_beacon_block_root, payload))
    except InvalidBlock as error:
        named = str(error).rsplit("0x", 1)[1]
        payload = replace(payload, block_hash=bytes.fromhex(named))
    return Envelope(envelope.parent_beacon_block_root, payload)


async def test_old_safe_block_is_read_from_disk_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Finality lags by minutes and every forkchoice update names it, so it must not cause repeated log reads."""
    monkeypatch.setattr(chain_module, "STATES_IN_MEMORY_MAX", 2)
    monkeypatch.setattr(chain_module, "BLOCKS_IN_MEMORY_MAX", 3)
    async with running_fallback_el(tmp_path, FORGE, data_dir=str(tmp_path / "data")) as (component, driver):
        hashes = [(await driver.build_block()).payload.block_hash for _ in range(8)]
        persistence = component.client.live.persistence
        read = []
        find = persistence.load_block
        monkeypatch.setattr(persistence, "load_block", lambda block_hash: read.append(block_hash) or find(block_hash))
        for _ in range(3):
            answer = await driver.forkchoice_updated(hashes[7], safe=hashes[1])
            assert answer["payloadStatus"]["status"] == "VALID"
        assert read == [hashes[1]]
        with pytest.raises(RpcRejected) as rejected:
            await driver.forkchoice_updated(hashes[6], safe=hashes[7])
        assert rejected.value.data == "safe block not in canonical chain"


async def test_repeated_rewind_rebuilds_the_state_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chain_module, "STATES_IN_MEMORY_MAX", 2)
    monkeypatch.setattr(time_slicing, "SLICE_S", -1.0)  # yield to the event loop after every step
    async with running_fallback_el(tmp_path, FORGE, data_dir=str(tmp_path), rewindable=True) as (component, driver):
        target, *_ = [(await driver.build_block()).payload.block_hash for _ in range(8)][2:]
        live = component.client.live
        states = live.persistence.historical_states
        rebuilds = []
        steps = states.rewind_steps
        monkeypatch.setattr(states, "rewind_steps", lambda *inputs: rebuilds.append(inputs) or steps(*inputs))
        await asyncio.gather(live.restore_state(target), live.restore_state(target))
        assert (await driver.forkchoice_updated(target))["payloadStatus"]["status"] == "VALID"
        assert len(rebuilds) == 1


async def test_reorg_returns_transactions_to_the_pool(tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (_, driver):
        (tx_hash,) = await driver.send(FORGE.transfer(0, 0))
        ours = await driver.build_block()
        assert len(ours.payload.transactions) == 2
        other = FORGE.seal(FORGE.block.header, FORGE.state, randao=99)
        assert (await driver.new_payload(envelope_from_block(other.block)))["status"] == "VALID"
        assert (await driver.forkchoice_updated(other.header.hash))["payloadStatus"]["status"] == "VALID"
        assert await driver.rpc.call("eth_getTransactionReceipt", tx_hash) is None
        assert (await driver.rpc.call("eth_getTransactionByHash", tx_hash))["blockHash"] is None
        assert await driver.rpc.call("txpool_status") == {"pending": "0x1", "queued": "0x0"}
        assert (await driver.forkchoice_updated(ours.payload.block_hash))["payloadStatus"]["status"] == "VALID"
        assert (await driver.rpc.call("eth_getTransactionReceipt", tx_hash))["blockNumber"] == "0x1"


@on_virtual_clock
async def test_rewind_returns_the_transactions_of_a_followed_block_to_the_pool(world: World, tmp_path: Path) -> None:
    raw = FORGE.transfer(0, 0)
    built = FORGE.flashblocks(FORGE.block.header, FORGE.state, [[raw]])
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (_, driver):
        await driver.apply_all(built, GENESIS_HASH, epoch=1)
        await driver.forkchoice_updated(built[-1].diff.block_hash)
        await driver.forkchoice_updated(GENESIS_HASH)
        assert await driver.rpc.call("txpool_status") == {"pending": "0x1", "queued": "0x0"}
        assert await driver.engine.call("admin_clearTxpool") == 1, "it is no longer preconfirmed"
        await driver.send(raw)
        assert (await driver.build_block()).payload.transactions[1:] == (raw,)


@on_virtual_clock
async def test_new_era_frees_the_nonces_of_the_discarded_open_block(world: World, tmp_path: Path) -> None:
    raw = FORGE.transfer(0, 0)
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (_, driver):
        await driver.apply_all(FORGE.flashblocks(FORGE.block.header, FORGE.state, [[raw]]), GENESIS_HASH, epoch=1)
        with pytest.raises(RpcRejected, match="nonce too low"):
            await driver.send(raw)
        started = await driver.forkchoice_updated(GENESIS_HASH, replace(FORGE.attributes(FORGE.block.header), era=1))
        await driver.send(raw)
        assert (await driver.get_payload(started["payloadId"])).payload.transactions[1:] == (raw,)


async def test_validates_flashblocks_and_imports_their_block(tmp_path: Path) -> None:
    built = FORGE.flashblocks(FORGE.block.header, FORGE.state, [[FORGE.transfer(0, 0)], [FORGE.transfer(1, 0)]])
    async with running_fallback_el(tmp_path, FORGE) as (component, driver):
        assert (await driver.apply(built[1], GENESIS_HASH))["status"] == "GAP"
        await driver.apply_all(built[:2], GENESIS_HASH)
        corrupted = replace(built[2], diff=replace(built[2].diff, gas_used=1))
        result = await driver.apply(corrupted, GENESIS_HASH)
        assert (result["status"], result["expected_index"]) == ("INVALID", 2)
        assert "diff.gas_used" in result["error"]
        result = await driver.apply(built[2], GENESIS_HASH, epoch=3)
        assert (result["status"], result["block_hash"]) == ("VALID", built[2].diff.block_hash)
        assert result["execution_us"] > 0
        assert (await driver.apply(built[2], GENESIS_HASH))["status"] == "DUPLICATE"
        envelope = assemble(built)
        assert (await driver.new_payload(envelope))["status"] == "VALID"
        assert (await driver.forkchoice_updated(envelope.payload.block_hash))["payloadStatus"]["status"] == "VALID"
        assert component.client.live.chain.head.hash == built[2].diff.block_hash
        bad_base = replace(built[0], base=replace(built[0].base, parent_hash=b"\x03" * 32))  # type: ignore[type-var]
        assert (await driver.apply(bad_base, b"\x03" * 32))["status"] == "UNKNOWN_PARENT"
        with pytest.raises(RpcRejected) as rejected:
            await driver.engine.post_binary("/flashblocks/v1/apply", b"no frame")
        assert rejected.value.code == 400
        for body in (b"no frame", encode_frame(SealedFrame(1, bytes(32)))):
            with pytest.raises(RpcRejected) as rejected:
                await driver.engine.post_binary("/flashblocks/v1/candidate", body)
            assert rejected.value.code == 400


@on_virtual_clock
async def test_execution_results_are_shared_used_and_corrected(world: World, tmp_path: Path) -> None:
    built = FORGE.flashblocks(FORGE.block.header, FORGE.state, [[FORGE.transfer(0, 0)], [FORGE.transfer(1, 0)]])
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (component, driver):
        assert "found" not in await driver.apply(built[0], GENESIS_HASH), "uncommitted results are not shared"
        found = [(await driver.apply(each, GENESIS_HASH, epoch=3))["found"] for each in built]
        assert ExecutionResult.from_bytes(found[1]).senders == (TEST_ACCOUNTS[0].address,)
    with capture_logs() as logs:
        async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (component, driver):
            false = ExecutionResult((TEST_ACCOUNTS[5].address,)).to_bytes()
            for flashblock, shared in zip(built, (found[0], found[1], false), strict=True):
                result = await driver.apply(flashblock, GENESIS_HASH, epoch=3, shared_result=shared)
                assert (result["status"], result["block_hash"]) == ("VALID", flashblock.diff.block_hash)
            followed = component.client.live.executor.followed_block(built[0].payload_id)
            assert [tx.sender for tx in followed.transactions()[1:]] == [each.address for each in TEST_ACCOUNTS[:2]]
    assert [log["event"] for log in logs if log["log_level"] == "warning"] == [
        "shared execution result failed verification"
    ]


async def test_preconfirmed_funds_are_spendable_immediately(tmp_path: Path) -> None:
    poor = b"\x31" * 32
    gift = sign_transaction(
        TEST_ACCOUNTS[0].private_key, chain_id=901, nonce=0, to=address_of(poor), value=10**18, max_fee_per_gas=10**10
    )
    spend = sign_transaction(poor, chain_id=901, nonce=0, to=TEST_ACCOUNTS[1].address, value=1, max_fee_per_gas=10**10)
    built = FORGE.flashblocks(FORGE.block.header, FORGE.state, [[gift]])
    async with running_fallback_el(tmp_path, FORGE) as (_, driver):
        with pytest.raises(RpcRejected, match="insufficient funds"):
            await driver.send(spend)
        await driver.apply_all(built, GENESIS_HASH, epoch=1)
        await driver.send(spend)


async def test_full_disk_rejects_blocks_until_space_is_freed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_fallback_el(tmp_path, FORGE, data_dir=str(tmp_path)) as (component, driver):
        await driver.build_block()
        head, attributes = await driver.next_attributes()
        envelope = await driver.get_payload((await driver.forkchoice_updated(head, attributes))["payloadId"])
        with monkeypatch.context() as patched:
            patched.setattr(os, "pwrite", no_space)
            with pytest.raises(RpcRejected, match="no space left on the disk") as rejected:
                await driver.new_payload(envelope)
            assert rejected.value.code == -32000
            status, text = await driver.rpc.get("/readyz")
            assert status == 503 and b"no space left" in text
            assert (await driver.head())["number"] == "0x1", "sealed blocks are still served"
            assert (await driver.forkchoice_updated(envelope.payload.block_hash))["payloadStatus"][
                "status"
            ] == "SYNCING"
        assert (await driver.new_payload(envelope))["status"] == "VALID"
        assert (await driver.forkchoice_updated(envelope.payload.block_hash))["payloadStatus"]["status"] == "VALID"
        assert (await driver.rpc.get("/readyz"))[0] == 200
        assert component.client.status()["health"] == "ok"


def no_space(*_: Any) -> int:
    raise OSError(28, "No space left on device")


@pytest.mark.extended
async def test_lagging_client_backfills_missing_blocks(tmp_path: Path) -> None:
    directories = [tmp_path / "a", tmp_path / "b"]
    for directory in directories:
        directory.mkdir()
    async with (
        running_fallback_el(directories[0], FORGE) as (first, ahead),
        running_fallback_el(directories[1], FORGE, peers=[first.client.rpc_server.url]) as (second, behind),
    ):
        for number in range(100):  # deeper than one walk back by parent hashes
            await ahead.send(FORGE.transfer(0, number))
            envelope = await ahead.build_block()
        head = envelope.payload.block_hash
        assert (await behind.forkchoice_updated(head))["payloadStatus"]["status"] == "SYNCING"
        await until(lambda: second.client.live.chain.head.hash == head, "backfill")
        assert (await behind.forkchoice_updated(head))["payloadStatus"]["status"] == "VALID"
        assert await behind.rpc.call("eth_getTransactionCount", data(TEST_ACCOUNTS[0].address)) == "0x64"
        assert await behind.rpc.call("eth_syncing") is False

        latest = await ahead.build_block()
        assert (await behind.new_payload(with_fields_and_matching_hash(FORGE, latest)))["status"] == "VALID"


async def test_head_moves_even_when_attributes_are_rejected(tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (_, driver):
        envelope = await driver.build_block()
        await driver.forkchoice_updated(GENESIS_HASH)
        state = {name: data(envelope.payload.block_hash) for name in ("headBlockHash", "safeBlockHash")}
        with pytest.raises(RpcRejected) as rejected:
            await driver.engine.call(
                "engine_forkchoiceUpdatedV3", {**state, "finalizedBlockHash": data(bytes(32))}, {"timestamp": "0x1"}
            )
        assert rejected.value.code == -38003
        assert (await driver.head())["number"] == "0x1"


@on_virtual_clock
async def test_deep_backfill_starts_at_the_common_ancestor(world: World, tmp_path: Path) -> None:
    directories = [tmp_path / "a", tmp_path / "b"]
    for directory in directories:
        directory.mkdir()
    async with (
        running_fallback_el(directories[0], FORGE, platform=world.platform) as (first, ahead),
        running_fallback_el(directories[1], FORGE, peers=[first.client.rpc_server.url], platform=world.platform) as (
            second,
            behind,
        ),
    ):
        shared = [await ahead.build_block() for _ in range(3)]
        for envelope in shared:
            await behind.new_payload(envelope)
        await behind.forkchoice_updated(shared[-1].payload.block_hash)
        await behind.send(FORGE.transfer(1, 0))
        for _ in range(5):
            await behind.build_block()
        for _ in range(80):  # too deep for a walk by parent hashes alone
            envelope = await ahead.build_block()
        await behind.forkchoice_updated(envelope.payload.block_hash)
        await until(lambda: second.client.live.chain.head.hash == envelope.payload.block_hash, "backfill")
        assert len(second.client.live.pool) == 1


@pytest.mark.release
@on_virtual_clock
async def test_long_backfill_over_a_narrow_link_shows_op_node_its_progress(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(block_fetcher, "BATCH_GAS_MAX", 1)  # as if each block were full
    directories = [tmp_path / "a", tmp_path / "b"]
    for directory in directories:
        directory.mkdir()
    async with (
        running_fallback_el(directories[0], FORGE, platform=world.platform) as (first, ahead),
        running_fallback_el(directories[1], FORGE, peers=[first.client.rpc_server.url], platform=world.platform) as (
            second,
            behind,
        ),
    ):
        methods = first.client.rpc_server.methods
        read_block = methods["debug_getRawBlock"]

        async def read_slowly(name: str) -> str:
            await asyncio.sleep(1)
            return await read_block(name)

        methods["debug_getRawBlock"] = read_slowly
        for _ in range(140):
            head = (await ahead.build_block()).payload.block_hash
        await behind.forkchoice_updated(head)
        await asyncio.sleep(STALL_S_MAX)
        assert (await behind.rpc.call("eth_syncing"))["currentBlock"] != "0x0"
        await until(lambda: second.client.live.chain.head.hash == head, "backfill", wait_s_max=140)


@on_virtual_clock
async def test_an_uncommitted_branch_does_not_stop_a_backfill(world: World, tmp_path: Path) -> None:
    """The client's own head is on a branch that its peers never had."""
    directories = [tmp_path / "a", tmp_path / "b"]
    for directory in directories:
        directory.mkdir()
    async with (
        running_fallback_el(directories[0], FORGE, platform=world.platform) as (first, ahead),
        running_fallback_el(directories[1], FORGE, peers=[first.client.rpc_server.url], platform=world.platform) as (
            second,
            behind,
        ),
    ):
        await behind.send(FORGE.transfer(1, 0))
        await behind.build_block()
        for _ in range(3):
            envelope = await ahead.build_block()
        await behind.forkchoice_updated(envelope.payload.block_hash)
        await until(lambda: second.client.live.chain.head.hash == envelope.payload.block_hash, "backfill")
        assert len(second.client.live.pool) == 1, "the transaction of the lost branch is back in the pool"


@on_virtual_clock
async def test_backfill_passes_followed_blocks_whose_parent_was_evicted(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a sync, a client may follow more blocks as flashblocks than it keeps, before its head moves."""
    monkeypatch.setattr(follower_module, "FOLLOWED_BLOCKS_MAX", 2)
    directories = [tmp_path / "a", tmp_path / "b"]
    for directory in directories:
        directory.mkdir()
    async with (
        running_fallback_el(directories[0], FORGE, platform=world.platform) as (first, ahead),
        running_fallback_el(directories[1], FORGE, peers=[first.client.rpc_server.url], platform=world.platform) as (
            second,
            behind,
        ),
    ):
        for _ in range(5):
            head, attributes = await ahead.next_attributes()
            identifier = (await ahead.forkchoice_updated(head, attributes))["payloadId"]
            raw = await ahead.engine.post_binary(PAYLOAD_PATH, to_bytes(identifier))
            await behind.apply_all([decode_body(decode_frame(each).body) for each in msgpack.unpackb(raw)], head, 1)
            envelope = await ahead.get_payload(identifier)
            await ahead.new_payload(envelope)
            await ahead.forkchoice_updated(envelope.payload.block_hash)
        await behind.forkchoice_updated(envelope.payload.block_hash)
        await until(lambda: second.client.live.chain.head.hash == envelope.payload.block_hash, "backfill")
