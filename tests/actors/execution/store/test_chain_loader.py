"""Opening a chain moves a corrupt store aside, waits for a locked one and rejects another chain's."""

import threading
from pathlib import Path
from typing import Any

import pytest
import structlog

from flashblocks.actors.execution.store import chain_loader as chain_opening
from flashblocks.actors.execution.store.chain_loader import open_chain
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.execution.chain.store import ChainStore, StoreCorrupt, StoreError, StoreLocked
from flashblocks.execution.state.world import WorldState
from tests.execution.block_factory import BlockFactory

FORGE = BlockFactory()
GENESIS = (FORGE.spec, FORGE.block, FORGE.state)
BLOCKS = FORGE.blocks(6)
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
    persistence, chain = open_chain(GENESIS, tmp_path, LOG)
    assert chain.head.hash == FORGE.block.hash
    assert (tmp_path / "chain.damaged" / segments[1].name).read_bytes().startswith(b"damage")
    persistence.close()


def test_waits_for_previous_process_to_release_the_lock(tmp_path: Path) -> None:
    store = ChainStore(tmp_path / "chain")
    threading.Timer(0.1, store.close).start()
    persistence, _ = open_chain(GENESIS, tmp_path, LOG)
    persistence.close()


def test_fails_when_the_store_stays_locked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chain_opening, "LOCK_WAIT_S_MAX", 0.0)
    store = ChainStore(tmp_path / "chain")
    with pytest.raises(StoreLocked):
        open_chain(GENESIS, tmp_path, LOG)
    store.close()


def test_store_of_another_chain_is_rejected_and_left_untouched(tmp_path: Path) -> None:
    persistence, _ = open_chain(GENESIS, tmp_path, LOG)
    persistence.close()
    with pytest.raises(StoreError, match="holds another chain"):
        open_chain(load_genesis(default_genesis(timestamp=5)), tmp_path, LOG)
    assert not (tmp_path / "chain.damaged").exists()


def write_checkpointed_chain(data_dir: Path) -> None:
    persistence = ChainPersistence(ChainStore(data_dir / "chain"), checkpoint_every_blocks=1)
    chain = persistence.open(*GENESIS)
    for block in BLOCKS:
        chain.import_block(block)
        chain.set_head(block.hash)
    assert persistence.maintain(chain)
    persistence.close()


def read_everything(chain: Chain) -> list[Any]:
    return [[chain.by_number(number).block() for number in range(1, 7)], chain.head.state.diff(WorldState()).root]


DAMAGE = {
    "empty": lambda content: b"",
    "truncated": lambda content: content[: len(content) // 2],
    "overwritten": lambda content: b"damage" * 10_000,
    "a wrong hash": lambda content: content.replace(BLOCKS[2].hash, BLOCKS[3].hash),
    "a wrong balance": lambda content: content.replace((10**22).to_bytes(10), (2 * 10**22).to_bytes(10)),
}


@pytest.mark.parametrize("kind", DAMAGE)
def test_damaged_database_is_rebuilt_from_the_log(tmp_path: Path, kind: str) -> None:
    write_checkpointed_chain(tmp_path)
    path = tmp_path / "chain" / "state.mdb"
    path.write_bytes(DAMAGE[kind](path.read_bytes()))
    persistence, chain = open_chain(GENESIS, tmp_path, LOG)
    if kind.startswith("a wrong"):  # only a read finds this
        with pytest.raises(StoreCorrupt, match="does not match its checksum"):
            read_everything(chain)
        with pytest.raises(StoreCorrupt, match="the next start repairs the store"):
            persistence.maintain(chain)
        persistence.close()
        persistence, chain = open_chain(GENESIS, tmp_path, LOG)
    assert read_everything(chain) == [BLOCKS, BLOCKS[-1].header.state_root]
    assert not (tmp_path / "chain.damaged").exists()
    persistence.close()


@pytest.mark.parametrize(("file", "number"), [("state.mdb", 3), ("blocks-00000000.log", 2)])
def test_store_is_repaired_if_the_failed_read_ends_the_process(tmp_path, monkeypatch, file, number):
    monkeypatch.setattr("flashblocks.execution.chain.store.DELTA_DEPTH_MAX", 1)  # so that the head needs no old record
    write_checkpointed_chain(tmp_path)
    path = tmp_path / "chain" / file
    path.write_bytes(
        path.read_bytes().replace(BLOCKS[number - 1].hash, BLOCKS[number].hash, 1 if "log" in file else -1)
    )
    persistence, chain = open_chain(GENESIS, tmp_path, LOG)
    with pytest.raises(StoreCorrupt):
        read_everything(chain)
    persistence.close()
    persistence, chain = open_chain(GENESIS, tmp_path, LOG)
    numbers = range(1, chain.head.number + 1)
    assert [chain.by_number(number).block() for number in numbers] == BLOCKS[: len(numbers)] != []
    persistence.close()


def test_log_that_lost_checkpointed_blocks_opens_at_its_last_block(tmp_path: Path) -> None:
    write_checkpointed_chain(tmp_path)
    log = tmp_path / "chain" / "blocks-00000000.log"
    log.write_bytes(log.read_bytes()[:-40])
    persistence, chain = open_chain(GENESIS, tmp_path, LOG)
    assert chain.head.hash == BLOCKS[-2].hash
    assert chain.import_block(BLOCKS[-1]).status == "VALID"
    persistence.close()
