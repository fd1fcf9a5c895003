import json
import os
from pathlib import Path
from unittest.mock import patch

import structlog

from flashblocks.actors.l1 import actor
from flashblocks.actors.l1.actor import L1, Settings
from flashblocks.actors.l1.storage import INDEX_FILE, TRANSACTIONS_FILE
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.l1.chain import L1Chain
from flashblocks.l1.headers import CHAIN_ID, SEED, build_header
from tests.support.virtual_clock import START_UNIX_S, World, on_virtual_clock


@on_virtual_clock
async def test_a_block_is_produced_every_twelve_seconds(world: World, tmp_path: Path) -> None:
    genesis = tmp_path / "genesis.json"
    genesis.write_text(
        json.dumps({"config": {"chainId": 901}, "gasLimit": "0x8583b00", "timestamp": hex(START_UNIX_S)})
    )
    node = await world.start(L1(Settings(genesis_path=str(genesis)), structlog.get_logger(), world.platform))
    client = world.platform.rpc_client(node.server.url)
    for after_s, number in ((11.5, 0), (12.5, 1), (120.5, 10)):
        await world.sleep_until(START_UNIX_S + after_s)
        assert await client.call("eth_blockNumber") == hex(number)


@on_virtual_clock
async def test_start_builds_only_the_blocks_after_the_index(world: World, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(actor, "UNWRITTEN_ENTRIES_MAX", 8)
    monkeypatch.setattr(actor, "CATCH_UP_STEP_BLOCKS", 32)
    genesis_time = START_UNIX_S - 12 * 100
    genesis = tmp_path / "genesis.json"
    genesis.write_text(json.dumps({"config": {"chainId": 901}, "gasLimit": "0x1000", "timestamp": hex(genesis_time)}))
    sender = TEST_ACCOUNTS[0]
    raws = [sign_transaction(sender.private_key, chain_id=CHAIN_ID, nonce=nonce, to=bytes(20)) for nonce in range(2)]
    stored = {5: raws[:1], 70: raws[1:]}
    lines = [json.dumps([number, ["0x" + each[0].hex()]]) + "\n" for number, each in stored.items()]
    (tmp_path / TRANSACTIONS_FILE).write_text("".join(lines) + '[99, ["0x')

    async def blocks_built_by_start(seed: str = SEED) -> int:
        expected = L1Chain(genesis_time, seed=seed, stored=stored)
        expected.advance(START_UNIX_S)
        settings = Settings(genesis_path=str(genesis), data_dir=str(tmp_path), seed=seed)
        with patch("flashblocks.l1.chain.build_header", side_effect=build_header) as built:
            node = L1(settings, structlog.get_logger(), world.platform)
            await node.start()
        assert node.chain.head.hash == expected.head.hash and node.chain.nonce(sender.address, pending=False) == 2
        old = node.chain.by_hash(expected.block(5).hash)
        assert node.chain.locate_transaction(old.transactions[0].hash)[0].header == expected.block(5).header
        await node.close()
        return built.call_count

    assert await blocks_built_by_start() == 101
    assert await blocks_built_by_start() <= 4
    assert await blocks_built_by_start("another L1") == 101
    os.truncate(tmp_path / INDEX_FILE, 10_000)
    assert await blocks_built_by_start("another L1") == 101
