"""Reopening a store gives the same head, states and lookups, even after torn or interrupted writes."""

from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.chain import chain as chain_module
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.execution.chain.store import ChainStore, StoreCorrupt, StoredBlock, StoreError
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.primitives.header import Block
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.primitives.transaction import decode_transaction


class PersistedChain:
    """A `ChainPersistence` together with the chain that it opened."""

    def __init__(self, forge: Any, directory: Path, every: int = 1_000_000) -> None:
        self.persistence = ChainPersistence(ChainStore(directory), checkpoint_every_blocks=every)
        self.chain = self.persistence.open(forge.spec, forge.block, forge.state)

    def extend(self, blocks: list[Block]) -> None:
        for block in blocks:
            assert self.chain.import_block(block).status == "VALID"
            self.chain.set_head(block.hash, blocks[0].hash, blocks[0].hash)

    def run_maintenance(self) -> None:
        self.persistence.maintain(self.chain)

    def close(self) -> None:
        self.persistence.close()


def assert_same_chain(actual: Chain, expected: Chain) -> None:
    assert actual.head.hash == expected.head.hash
    assert (actual.safe_hash, actual.finalized_hash) == (expected.safe_hash, expected.finalized_hash)
    assert actual.head.state is not None and actual.head.state.root == actual.head.header.state_root
    for number in range(actual.head.number + 1):
        actual_block = actual.by_number(number)
        expected_block = expected.by_number(number)
        assert actual_block is not None and expected_block is not None
        assert (actual_block.block(), actual_block.receipts) == (expected_block.block(), expected_block.receipts)


def test_reopened_chain_is_identical_and_can_be_extended(block_factory: Any, tmp_path: Path) -> None:
    blocks = block_factory.blocks(5)
    before = PersistedChain(block_factory, tmp_path)
    before.extend(blocks[:4])
    before.close()
    after = PersistedChain(block_factory, tmp_path)
    assert_same_chain(after.chain, before.chain)
    found = after.chain.find_transaction(decode_transaction(blocks[2].transactions[1]).hash)
    assert found is not None and found[0].receipts[1].l1_fee == 0
    after.extend(blocks[4:])
    assert after.chain.head.hash == blocks[4].hash
    after.close()


def test_receipts_round_trip_through_the_store(block_factory: Any, tmp_path: Path) -> None:
    """Covers logs, blooms, contract addresses and amounts beyond 64 bits."""
    emit = assemble("7 9 32 push0 log2 stop")
    code = assemble(f"0x{emit.hex()} push0 mstore {len(emit)} {32 - len(emit)} return")
    raw = sign_transaction(
        TEST_ACCOUNTS[0].private_key, chain_id=901, nonce=0, data=code, gas_limit=200_000, max_fee_per_gas=10**10
    )
    created = block_factory.seal(block_factory.block.header, block_factory.state, [raw])
    contract = created.receipts[1].contract_address
    assert contract is not None
    call = sign_transaction(
        TEST_ACCOUNTS[0].private_key, chain_id=901, nonce=1, to=contract, gas_limit=90_000, max_fee_per_gas=10**17,
        max_priority_fee_per_gas=2 * 10**16,
    )  # fmt: skip
    called = block_factory.seal(created.header, created.state, [call])
    assert called.receipts[1].logs and any(called.receipts[1].bloom)
    assert called.receipts[1].effective_gas_price > 10**16
    opened = PersistedChain(block_factory, tmp_path)
    opened.extend([created.block, called.block])
    opened.close()
    again = PersistedChain(block_factory, tmp_path)
    assert again.chain.head.receipts == called.receipts
    expensive = tuple(msgspec.structs.replace(receipt, l1_fee=2**80) for receipt in called.receipts)
    side = block_factory.seal(created.header, created.state, [call], randao=5)
    again.persistence.store_block(
        ChainBlock(side.header, again.chain.head.transactions, expensive, side.state), created.state
    )
    found = again.persistence.load_block(side.header.hash)
    assert found is not None and found.receipts == expensive
    first = again.chain.by_number(1)
    assert first is not None and first.receipts == created.receipts
    again.close()


def test_reads_receipts_in_the_older_json_format(block_factory: Any, tmp_path: Path) -> None:
    built = block_factory.seal(block_factory.block.header, block_factory.state, [block_factory.transfer(0, 0)])
    kept = tuple(msgspec.json.encode(msgspec.structs.replace(receipt, bloom=b"")) for receipt in built.receipts)
    opened = PersistedChain(block_factory, tmp_path)
    diff = built.state.diff(block_factory.state)
    header = built.block.header
    stored = StoredBlock(header.number, header.hash, header.parent_hash, built.block.rlp(), kept, diff)
    opened.persistence.store.append_block(stored)
    opened.close()
    opened = PersistedChain(block_factory, tmp_path)
    found = opened.persistence.load_block(header.hash)
    assert found is not None and found.receipts == built.receipts
    opened.close()


def block_with_log(forge: Any, log: str, parent: Any, nonce: int) -> Any:
    """Return a block that creates a contract with the given init code, which may emit a log."""
    raw = sign_transaction(
        TEST_ACCOUNTS[0].private_key, chain_id=901, nonce=nonce, data=assemble(log), gas_limit=90_000,
        max_fee_per_gas=10**10,
    )  # fmt: skip
    return forge.seal(parent.header, parent.state, [raw])


def test_blocks_with_logs_are_found_without_reading_the_others(block_factory: Any, tmp_path: Path) -> None:
    genesis = ChainBlock(block_factory.block.header, (), (), block_factory.state)
    silent = "push0 push0 return"
    built = [block_with_log(block_factory, "push0 push0 log0 push0 push0 return", genesis, 0)]
    for nonce, code in enumerate([silent, "push0 push0 log0 push0 push0 return", silent], 1):
        built.append(block_with_log(block_factory, code, built[-1], nonce))
    first, _, third, _ = (block.receipts[1].contract_address for block in built)
    opened = PersistedChain(block_factory, tmp_path, every=1)
    opened.extend([block.block for block in built])
    assert list(opened.chain.heights_with_logs([], 0, 4)) == [1, 3]  # from memory
    opened.run_maintenance()
    assert list(opened.chain.heights_with_logs([], 0, 4)) == [1, 3]
    assert (
        list(opened.chain.heights_with_logs([third], 0, 4))
        == list(opened.chain.heights_with_logs([third], 2, 3))
        == [3]
    )
    assert list(opened.chain.heights_with_logs([first, third], 0, 9)) == [1, 3, 5, 6, 7, 8, 9]
    assert list(opened.chain.heights_with_logs([b"\1" * 20], 0, 4)) == []

    other = block_with_log(block_factory, "push0 push0 log0 push0 push0 return", built[0], 1)  # a competing block 2
    opened.extend([other.block])
    assert list(opened.chain.heights_with_logs([], 1, 2)) == [1, 2]
    opened.run_maintenance()
    assert list(opened.chain.heights_with_logs([], 1, 2)) == [1, 2]
    opened.close()


def test_an_empty_store_starts_at_genesis(block_factory: Any, tmp_path: Path) -> None:
    PersistedChain(block_factory, tmp_path).close()
    again = PersistedChain(block_factory, tmp_path)
    assert again.chain.head.hash == block_factory.block.hash and again.chain.head.state is not None
    again.close()


def test_torn_tail_loses_only_the_torn_records(block_factory: Any, tmp_path: Path) -> None:
    blocks = block_factory.blocks(4)
    opened = PersistedChain(block_factory, tmp_path)
    opened.extend(blocks)
    opened.close()
    log = tmp_path / "blocks-00000000.log"
    whole = log.read_bytes()
    heads = set()
    for cut in range(len(whole), len(whole) - 1_500, -37):
        log.write_bytes(whole[:cut])
        again = PersistedChain(block_factory, tmp_path)
        heads.add(again.chain.head.number)
        assert again.chain.head.hash in [block_factory.block.hash, *(block.hash for block in blocks)]
        again.extend(blocks)
        assert again.chain.head.hash == blocks[3].hash
        again.close()
    assert {3, 4} <= heads


def test_side_chains_and_reorgs_survive(block_factory: Any, tmp_path: Path) -> None:
    ours = block_factory.blocks(3)
    side_branch = block_factory.blocks(2, randao=8)
    opened = PersistedChain(block_factory, tmp_path)
    opened.extend(ours)
    opened.extend(side_branch)
    opened.close()
    again = PersistedChain(block_factory, tmp_path)
    assert again.chain.head.hash == side_branch[1].hash and again.chain.by_number(3) is None
    again.chain.set_head(ours[2].hash)
    assert again.chain.head.hash == ours[2].hash
    again.close()


def test_reading_a_corrupt_old_block_raises_store_corrupt(block_factory: Any, tmp_path: Path) -> None:
    blocks = block_factory.blocks(4)
    for part in (blocks[:2], blocks[2:]):  # later blocks of one run depend on the earlier ones
        opened = PersistedChain(block_factory, tmp_path, every=1)
        opened.extend(part)
        opened.run_maintenance()
        opened.close()
    again = PersistedChain(block_factory, tmp_path)
    with (tmp_path / "blocks-00000000.log").open("r+b") as file:
        file.seek(again.persistence.files.index.position_of(blocks[1].hash) + 100)
        file.write(b"\xff" * 8)
    with pytest.raises(StoreCorrupt, match="corrupt record at byte"):
        again.chain.by_number(2)
    again.run_maintenance()  # without peers, the chain continues
    assert again.chain.by_number(1) is not None
    again.close()


def test_opening_reads_only_the_blocks_after_the_last_checkpoint(block_factory: Any, tmp_path: Path) -> None:
    blocks = block_factory.blocks(12)
    opened = PersistedChain(block_factory, tmp_path, every=1)
    opened.extend(blocks[:10])
    opened.run_maintenance()
    opened.extend(blocks[10:])
    opened.close()
    with patch.object(ChainStore, "_read", autospec=True, side_effect=ChainStore._read) as read:
        again = PersistedChain(block_factory, tmp_path)
    assert min(call.args[1] for call in read.call_args_list) == again.persistence.files.index.position_of(
        blocks[10].hash
    )
    assert_same_chain(again.chain, opened.chain)
    again.close()


def test_rejects_directory_of_another_chain(block_factory: Any, tmp_path: Path) -> None:
    PersistedChain(block_factory, tmp_path).close()
    spec, block, state = load_genesis(default_genesis(chain_id=902, timestamp=5))
    persistence = ChainPersistence(ChainStore(tmp_path))
    with pytest.raises(StoreError, match="holds another chain"):
        persistence.open(spec, block, state)
    persistence.close()


def test_pruned_blocks_are_loaded_from_the_store(
    block_factory: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chain_module, "STATES_IN_MEMORY_MAX", 2)
    monkeypatch.setattr(chain_module, "BLOCKS_IN_MEMORY_MAX", 3)
    blocks = block_factory.blocks(8)
    opened = PersistedChain(block_factory, tmp_path)
    opened.extend(blocks)
    assert opened.chain.block_in_memory(blocks[1].hash) is None
    old = opened.chain.by_number(2)
    assert old is not None and old.block() == blocks[1] and old.state is None
    assert opened.chain.ancestor_hashes(blocks[7].hash)(1) == blocks[0].hash
    assert opened.chain.import_block(blocks[1]).status == "VALID", "a pruned block is still known"
    opened.close()


def test_keeps_fewer_blocks_in_memory_when_they_are_full(
    block_factory: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chain_module, "STATES_IN_MEMORY_MAX", 2)
    blocks = block_factory.blocks(8)
    loaded = []
    for limit in (4, 10_000):
        monkeypatch.setattr(chain_module, "TRANSACTIONS_IN_MEMORY_MAX", limit)
        opened = PersistedChain(block_factory, tmp_path / str(limit))
        opened.extend(blocks)
        loaded.append([opened.chain.block_in_memory(block.hash) is not None for block in blocks])
        assert opened.chain.by_number(2).block() == blocks[1]
        opened.close()
    assert loaded == [[False] * 4 + [True] * 4, [True] * 8]


def test_a_block_that_cannot_be_written_is_not_part_of_the_chain(
    block_factory: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened = PersistedChain(block_factory, tmp_path)
    (block,) = block_factory.blocks(1)

    def full(*_: Any) -> None:
        raise StoreError("no space left on the disk")

    with monkeypatch.context() as patched:
        patched.setattr(opened.persistence.store, "append_block", full)
        with pytest.raises(StoreError):
            opened.chain.import_block(block)
    assert block.hash not in opened.chain
    opened.extend([block])
    opened.close()
