"""The work to reach the simulated L1's head, counted in hashed headers, does not grow with the age of L1."""

from pathlib import Path

import pytest
import structlog

from flashblocks.actors.op_node import l1_checkpoints
from flashblocks.actors.op_node.l1_checkpoints import CHECKPOINTS_FILE, CHECKPOINTS_METHOD, L1Checkpoints
from flashblocks.op_node import l1 as l1_module
from flashblocks.op_node.l1 import L1_BLOCK_TIME_S, SimulatedL1
from tests.support.virtual_clock import START_UNIX_S, World, on_virtual_clock

INTERVAL_BLOCKS = 8
AGE_BLOCKS = 403


@on_virtual_clock
async def test_start_uses_the_file_or_a_peer(world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hashed = []
    build_header = l1_module.build_header
    monkeypatch.setattr(l1_module, "build_header", lambda *fields: hashed.append(fields) or build_header(*fields))
    monkeypatch.setattr(l1_module, "CHECKPOINT_INTERVAL_BLOCKS", INTERVAL_BLOCKS)
    monkeypatch.setattr(l1_checkpoints, "COMPUTED_BLOCKS_MAX", 2 * INTERVAL_BLOCKS)
    heads = set()

    async def start(name: str, *peer_urls: str) -> L1Checkpoints:
        hashed.clear()
        l1 = SimulatedL1(b"seed", int(START_UNIX_S) - AGE_BLOCKS * L1_BLOCK_TIME_S)
        peers = [world.platform.rpc_client(url) for url in peer_urls]
        checkpoints = L1Checkpoints(l1, peers, str(tmp_path / name), world.time, structlog.get_logger())
        checkpoints.load()
        await checkpoints.update()
        heads.add(l1.head(world.time()))
        return checkpoints

    await start("first")
    assert len(hashed) >= AGE_BLOCKS
    first = await start("first")
    assert len(hashed) <= 3 * INTERVAL_BLOCKS
    server = await world.start(world.platform.rpc_server("127.0.0.1", 0, {CHECKPOINTS_METHOD: first.serve}))
    await start("empty", server.url)
    assert len(hashed) <= 3 * INTERVAL_BLOCKS
    path = tmp_path / "first" / CHECKPOINTS_FILE
    path.write_bytes(path.read_bytes()[:-4] + b"oops")
    await start("first")
    assert len(heads) == 1
