"""Fixtures: one sequencer, and an rpc-node that follows it."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from flashblocks.actors.rpc_node.actor import RpcNode
from tests.actors.op_node.single_sequencer import SingleSequencer, following_rpc_node


@pytest.fixture
async def sequencer(tmp_path: Path) -> AsyncIterator[SingleSequencer]:
    started = SingleSequencer(tmp_path)
    await started.start()
    yield started
    await started.close()


@pytest.fixture
async def node(sequencer: SingleSequencer) -> AsyncIterator[RpcNode]:
    async with following_rpc_node(sequencer, stale_after_ms=60_000) as started:
        yield started
