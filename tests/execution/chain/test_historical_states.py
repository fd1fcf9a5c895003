"""The state after every block and every transaction stay available, also after a restart."""

from pathlib import Path
from typing import Any

import pytest

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.chain import chain as chain_module
from flashblocks.execution.chain import checkpoints
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.flashblock_executor import run_to_completion
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.execution.chain.store import ChainStore
from flashblocks.execution.errors import MissingState
from flashblocks.execution.primitives.header import Block
from flashblocks.execution.primitives.transaction import decode_transaction

BLOCKS = 72
BOB = TEST_ACCOUNTS[9].address  # receives one wei in every block


@pytest.fixture(autouse=True)
def small_memory_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chain_module, "STATES_IN_MEMORY_MAX", 40)
    monkeypatch.setattr(chain_module, "BLOCKS_IN_MEMORY_MAX", 45)
    monkeypatch.setattr(chain_module, "TRANSACTIONS_IN_MEMORY_MAX", 10)
    monkeypatch.setattr(checkpoints, "RECENT_BLOCKS_MIN", 42)
    monkeypatch.setattr(checkpoints, "RETAIN_EVERY_BLOCKS", 12)


def open_store(forge: Any, directory: Path, *, archive: bool = True) -> tuple[ChainPersistence, Chain]:
    storage = ChainPersistence(ChainStore(directory), checkpoint_every_blocks=5, archive=archive)
    return storage, storage.open(forge.spec, forge.block, forge.state)


def extend(storage: ChainPersistence, chain: Chain, blocks: list[Block]) -> None:
    for block in blocks:
        assert chain.import_block(block).status == "VALID"
        chain.set_head(block.hash)
        storage.maintain(chain)


def assert_history_available(storage: ChainPersistence, chain: Chain, blocks: list[Block], first_balance: int) -> None:
    for number in (0, 1, 2, 17, 30, 31, 5):
        block = chain.by_number(number)
        assert block is not None
        state = block.state or run_to_completion(storage.historical_states.rebuild_steps(chain, block))
        assert state.root == block.header.state_root
        assert state.balance(BOB) == first_balance + number
    for number, block in enumerate(blocks, 1):
        found = chain.find_transaction(decode_transaction(block.transactions[1]).hash)
        assert found is not None and (found[0].number, found[1]) == (number, 1)


def test_every_state_and_transaction_is_available_before_and_after_restart(block_factory: Any, tmp_path: Path) -> None:
    blocks = block_factory.blocks(BLOCKS)
    before = block_factory.state.balance(BOB)
    storage, chain = open_store(block_factory, tmp_path)
    extend(storage, chain, blocks)
    assert chain.state(blocks[10].hash) is None, "the state was pruned from memory"
    assert_history_available(storage, chain, blocks, before)
    storage.close()
    storage, chain = open_store(block_factory, tmp_path)
    assert_history_available(storage, chain, blocks, before)
    storage.close()


def test_archive_mode_can_be_turned_on_later(block_factory: Any, tmp_path: Path) -> None:
    blocks = block_factory.blocks(BLOCKS)
    storage, chain = open_store(block_factory, tmp_path, archive=False)
    extend(storage, chain, blocks)
    assert chain.state(blocks[-40].hash).root == blocks[-40].header.state_root
    with pytest.raises(MissingState, match="missing trie node"):
        run_to_completion(storage.historical_states.rebuild_steps(chain, chain.by_number(17)))
    storage.close()
    storage, chain = open_store(block_factory, tmp_path)
    assert_history_available(storage, chain, blocks, block_factory.state.balance(BOB))
    storage.close()


def test_transaction_lookup_follows_a_reorg(block_factory: Any, tmp_path: Path) -> None:
    """After a reorg the shared transfers are found in the new blocks, and those only on the old branch are gone."""
    ours = block_factory.blocks(20)
    side_branch = block_factory.blocks(12, randao=8)
    storage, chain = open_store(block_factory, tmp_path)
    extend(storage, chain, ours)
    extend(storage, chain, side_branch)
    for number in range(1, 21):
        found = chain.find_transaction(decode_transaction(ours[number - 1].transactions[1]).hash)
        assert (None if found is None else found[0].hash) == (side_branch[number - 1].hash if number <= 12 else None)
    extend(storage, chain, block_factory.blocks(50, randao=8)[12:])
    old = storage.load_block(ours[3].hash)
    with pytest.raises(MissingState, match="abandoned branch"):
        run_to_completion(storage.historical_states.rebuild_steps(chain, old))
    storage.close()
