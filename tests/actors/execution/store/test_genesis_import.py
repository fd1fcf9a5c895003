"""A large genesis is imported once, with progress, and gives the same chain as reading it in full."""

import asyncio
import json
from unittest.mock import patch

import pytest
import structlog

from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.preparation import watching_preparations
from flashblocks.actors.cluster.progress import ProgressReader, ProgressWriter
from flashblocks.actors.cluster.storage.data_directory import ChainMismatch, CustomGenesis, prepare_data_directory
from flashblocks.actors.component import startup_progress
from flashblocks.actors.execution.store import genesis_import
from flashblocks.actors.execution.store.chain_loader import open_chain
from flashblocks.actors.execution.store.genesis_import import load_genesis_file
from flashblocks.cli.up.start_progress import StartProgress
from flashblocks.execution.block.genesis import load_genesis
from flashblocks.execution.block.genesis_files import read_genesis
from flashblocks.execution.chain.store import StoreError
from flashblocks.execution.state.world import WorldState
from flashblocks.wire import genesis_outline
from tests.support.virtual_clock import on_virtual_clock

LOG = structlog.get_logger()
ALLOC = {f"0x{n:040x}": {"balance": hex(n), "code": "0x5b", "storage": {"0x1": hex(n)}} for n in range(1000, 1050)}


@pytest.fixture
def genesis_path(tmp_path, monkeypatch):
    monkeypatch.setattr(genesis_outline, "LARGE_FILE_BYTES_MIN", 10_000)
    tasks = set()
    prepare_data_directory(tmp_path, ClusterOptions(), 1000, CustomGenesis(alloc=ALLOC), lambda t, *_: tasks.add(t))
    assert tasks == {"importing accounts", "writing the genesis state"}
    return tmp_path / "genesis.json"


def open_client(genesis_path, name):
    """Open a new client, and return its head's hash and its whole state."""
    data_dir = genesis_path.parent / name
    persistence, chain = open_chain(load_genesis_file(str(genesis_path), data_dir, LOG), data_dir, LOG)
    try:
        return chain.head.hash, chain.head.state.diff(WorldState())
    finally:
        persistence.close()


def read_in_full(genesis_path):
    _, block, state = load_genesis(read_genesis(genesis_path))
    return block.hash, state.diff(WorldState())


def test_clients_copy_the_state_that_the_cluster_imported(genesis_path):
    with patch.object(genesis_import, "read_genesis", side_effect=AssertionError):
        assert open_client(genesis_path, "a") == open_client(genesis_path, "b") == read_in_full(genesis_path)


def test_first_client_imports_a_changed_alloc(genesis_path):
    genesis = json.loads(genesis_path.read_text())
    genesis["alloc"].popitem()
    genesis_path.write_text(json.dumps(genesis))
    with patch.object(genesis_import, "read_genesis", wraps=read_genesis) as read:
        assert open_client(genesis_path, "a") == open_client(genesis_path, "b") == read_in_full(genesis_path)
    assert read.call_count == 1


def test_damaged_import_is_not_copied(genesis_path):
    (path,) = genesis_path.parent.glob("genesis-state-*")
    path.write_bytes(path.read_bytes() + b"damage")
    with pytest.raises(StoreError, match="the next start imports it again"):
        open_client(genesis_path, "a")
    assert open_client(genesis_path, "a") == read_in_full(genesis_path)


def test_cluster_refuses_a_newer_data_format(genesis_path):
    chain = genesis_path.parent / "sequencer-0" / "builder" / "chain"
    chain.mkdir(parents=True)
    (chain / "FORMAT").write_text("5\n")
    with pytest.raises(ChainMismatch, match="has data format 5"):
        prepare_data_directory(genesis_path.parent, ClusterOptions(), 1000)


@on_virtual_clock
async def test_start_times_out_only_after_the_progress_stops(world, tmp_path, monkeypatch):
    monkeypatch.setattr(startup_progress, "REPORT_INTERVAL_S", 0)
    events = ProgressReader(tmp_path / "events")
    writer = ProgressWriter(tmp_path / "events", 0)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(10) as deadline, watching_preparations(tmp_path, deadline, 10, writer):
            with startup_progress.component_progress(tmp_path / "rpc-0" / "rpc-node", LOG) as progress:
                for done in range(1, 6):
                    progress("indexing blocks", done, 5)
                    await asyncio.sleep(8)
                await asyncio.sleep(60)
    writer._file.close()
    lines = []
    shown = StartProgress(lines.append)
    for at, event in enumerate(events.read_new()):
        shown.add({**event, "after_s": 8 * at})
    assert [line.split("s  ")[1] for line in lines] == [
        f"rpc-0/rpc-node: indexing blocks, {n} %" for n in (20, 60, 100)
    ]
