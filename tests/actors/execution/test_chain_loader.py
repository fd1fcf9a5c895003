"""Opening a chain moves a corrupt store aside, waits for a locked one and rejects another chain's."""

import threading
from pathlib import Path

import pytest
import structlog

from flashblocks.actors.execution import chain_loader as chain_opening
from flashblocks.actors.execution.chain_loader import open_chain
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.execution.chain.store import ChainStore, StoreError, StoreLocked
from tests.execution.block_factory import BlockFactory

FORGE = BlockFactory()
LOG = structlog.get_logger()


def test_corrupt_store_is_moved_aside_and_chain_restarts_at_genesis(tmp_path: Path) -> None:
    persistence = ChainPersistence(ChainStore(tmp_path / "chain", segment_size_bytes_max=2_000))
    chain = persistence.open(FORGE.spec, FORGE.block, FORGE.state)
    for block in FORGE.blocks(6):
        assert chain.import_block(block).status == "VALID"
        chain.set_head(block.hash)
    persistence.close()
    segments = sorted((tmp_path / "chain").glob("blocks-*.log"))
    assert len(segments) > 2
    segments[1].write_bytes(b"damage" * 100)
    persistence, chain = open_chain((FORGE.spec, FORGE.block, FORGE.state), tmp_path, LOG)
    assert chain.head.hash == FORGE.block.hash
    assert (tmp_path / "chain.damaged" / segments[1].name).read_bytes().startswith(b"damage")
    persistence.close()


def test_waits_for_previous_process_to_release_the_lock(tmp_path: Path) -> None:
    store = ChainStore(tmp_path / "chain")
    threading.Timer(0.1, store.close).start()
    persistence, _ = open_chain((FORGE.spec, FORGE.block, FORGE.state), tmp_path, LOG)
    persistence.close()


def test_fails_when_the_store_stays_locked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chain_opening, "LOCK_WAIT_S_MAX", 0.0)
    store = ChainStore(tmp_path / "chain")
    with pytest.raises(StoreLocked):
        open_chain((FORGE.spec, FORGE.block, FORGE.state), tmp_path, LOG)
    store.close()


def test_store_of_another_chain_is_rejected_and_left_untouched(tmp_path: Path) -> None:
    persistence, _ = open_chain((FORGE.spec, FORGE.block, FORGE.state), tmp_path, LOG)
    persistence.close()
    with pytest.raises(StoreError, match="holds another chain"):
        open_chain(load_genesis(default_genesis(timestamp=5)), tmp_path, LOG)
    assert not (tmp_path / "chain.damaged").exists()
