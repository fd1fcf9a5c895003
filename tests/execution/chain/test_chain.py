"""The block tree: imports, the canonical chain, reorgs and pruning."""

from typing import Any

import msgspec
import pytest

from flashblocks.execution.chain import chain as chain_module
from flashblocks.execution.chain.chain import Chain, ImportResult, UnknownBlock
from flashblocks.execution.primitives.header import Block
from flashblocks.execution.primitives.transaction import decode_transaction


def import_all(chain: Chain, blocks: list[Block]) -> list[Block]:
    for block in blocks:
        assert chain.import_block(block) == ImportResult("VALID", block.hash)
    return blocks


def test_importing_does_not_move_the_head(block_factory: Any) -> None:
    chain = block_factory.chain()
    blocks = import_all(chain, block_factory.blocks(3))
    assert chain.head.number == 0 and chain.by_number(1) is None
    change = chain.set_head(blocks[2].hash, blocks[1].hash, blocks[0].hash)
    assert [block.hash for block in change.added] == [block.hash for block in blocks]
    assert change.removed == ()
    assert chain.head.hash == blocks[2].hash
    assert (chain.safe_hash, chain.finalized_hash) == (blocks[1].hash, blocks[0].hash)
    assert [chain.canonical_hash(number) for number in range(4)] == [
        block_factory.block.hash,
        *(b.hash for b in blocks),
    ]


def test_lookups(block_factory: Any) -> None:
    chain = block_factory.chain()
    blocks = import_all(chain, block_factory.blocks(2))
    chain.set_head(blocks[1].hash)
    block = chain.block(blocks[0].hash)
    assert block is not None and block.block() == blocks[0] and blocks[0].hash in chain
    transfer = decode_transaction(blocks[0].transactions[1])
    found = chain.find_transaction(transfer.hash)
    assert found is not None and (found[0].hash, found[1]) == (blocks[0].hash, 1)
    assert found[0].receipts[1].gas_used == 21_000
    assert chain.find_transaction(bytes(32)) is None and chain.block(bytes(32)) is None
    state = chain.state(blocks[1].hash)
    assert state is not None and state.root == blocks[1].header.state_root


def test_an_unknown_parent_is_syncing_and_a_known_block_is_valid(block_factory: Any) -> None:
    chain = block_factory.chain()
    first, second = block_factory.blocks(2)
    assert chain.import_block(second) == ImportResult("SYNCING")
    import_all(chain, [first, second, first])
    with pytest.raises(UnknownBlock, match="unknown head"):
        chain.set_head(bytes(32))


def test_invalid_block_and_its_children_are_invalid(block_factory: Any) -> None:
    chain = block_factory.chain()
    first, second = block_factory.blocks(2)
    import_all(chain, [first])
    bad = Block(msgspec.structs.replace(second.header, gas_used=1), second.transactions)
    result = chain.import_block(bad)
    assert (result.status, result.latest_valid_hash) == ("INVALID", first.hash)
    assert result.error is not None and "gas_used" in result.error
    assert chain.import_block(bad) == result and bad.hash not in chain
    child = Block(msgspec.structs.replace(second.header, parent_hash=bad.hash, number=3), ())
    orphan = chain.import_block(child)
    assert orphan == ImportResult("INVALID", first.hash, "links to previously rejected block")
    garbage = Block(second.header, (*second.transactions, b"\x02\xc0"))
    assert chain.import_block(garbage).status == "INVALID"


def test_invalid_block_cache_is_bounded(block_factory: Any) -> None:
    chain = block_factory.chain()
    (first,) = block_factory.blocks(1)
    for gas in range(chain_module.INVALID_BLOCKS_CACHED_MAX + 5):
        chain.import_block(Block(msgspec.structs.replace(first.header, gas_used=gas), first.transactions))
    assert len(chain._invalid) == chain_module.INVALID_BLOCKS_CACHED_MAX


def test_reorg_reindexes_transactions_and_is_reversible(block_factory: Any) -> None:
    chain = block_factory.chain()
    ours = import_all(chain, block_factory.blocks(3))
    side_branch = import_all(chain, block_factory.blocks(2, randao=8))
    chain.set_head(ours[2].hash)
    shared = decode_transaction(ours[0].transactions[1]).hash
    only_ours = decode_transaction(ours[2].transactions[1]).hash

    change = chain.set_head(side_branch[1].hash)
    assert [block.hash for block in change.removed] == [block.hash for block in reversed(ours)]
    assert [block.hash for block in change.added] == [block.hash for block in side_branch]
    found = chain.find_transaction(shared)
    assert found is not None and found[0].hash == side_branch[0].hash
    assert chain.find_transaction(only_ours) is None
    assert chain.by_number(3) is None and not chain.is_canonical(change.removed[0])

    back = chain.set_head(ours[1].hash)
    assert len(back.removed) == 2 and len(back.added) == 2
    shorter = chain.set_head(ours[0].hash)
    assert [block.hash for block in shorter.removed] == [ours[1].hash] and shorter.added == ()
    assert chain.canonical_hash(2) is None


def test_the_same_head_again_changes_nothing(block_factory: Any) -> None:
    chain = block_factory.chain()
    blocks = import_all(chain, block_factory.blocks(1))
    chain.set_head(blocks[0].hash)
    assert chain.set_head(blocks[0].hash) == chain_module.HeadChange((), ())


def test_block_hashes_follow_the_branch_that_is_built_on(block_factory: Any) -> None:
    chain = block_factory.chain()
    ours = import_all(chain, block_factory.blocks(3))
    side_branch = import_all(chain, block_factory.blocks(3, randao=8))
    chain.set_head(ours[2].hash)
    lookup = chain.ancestor_hashes(side_branch[2].hash)
    assert [lookup(number) for number in (3, 1, 0, 2)] == [
        side_branch[2].hash, side_branch[0].hash, block_factory.block.hash, side_branch[1].hash,
    ]  # fmt: skip
    assert lookup(4) is None and lookup(-1) is None


def test_block_hashes_of_pruned_blocks_stay_available(block_factory: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chain_module, "STATES_IN_MEMORY_MAX", 2)
    monkeypatch.setattr(chain_module, "BLOCKS_IN_MEMORY_MAX", 3)
    chain = block_factory.chain()  # without storage, so pruned blocks cannot be reloaded
    blocks = import_all(chain, block_factory.blocks(7))
    side = import_all(chain, block_factory.blocks(7, randao=8))
    for block in blocks:
        chain.set_head(block.hash)
    assert chain.block(blocks[0].hash) is None
    assert chain.ancestor_hashes(blocks[6].hash)(1) == blocks[0].hash
    lookup = chain.ancestor_hashes(side[6].hash)
    assert lookup(6) == side[5].hash and lookup(1) is None, "a side branch never gets canonical hashes"


def test_prunes_old_states_then_old_blocks(block_factory: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chain_module, "STATES_IN_MEMORY_MAX", 2)
    monkeypatch.setattr(chain_module, "BLOCKS_IN_MEMORY_MAX", 4)
    chain = block_factory.chain()
    blocks = import_all(chain, block_factory.blocks(7))
    side = import_all(chain, block_factory.blocks(1, randao=8))
    for block in blocks:
        chain.set_head(block.hash)
    assert chain.block(side[0].hash) is None and chain.block(blocks[0].hash) is None  # this chain has no storage
    assert chain.block_in_memory(blocks[3].hash) is not None and chain.state(blocks[3].hash) is None
    assert chain.state(blocks[4].hash) is not None
    with pytest.raises(UnknownBlock, match="too old"):
        chain.set_head(blocks[3].hash)


def test_transaction_index_is_bounded(block_factory: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chain_module, "TRANSACTIONS_IN_MEMORY_MAX", 4)
    chain = block_factory.chain()
    blocks = import_all(chain, block_factory.blocks(3))
    chain.set_head(blocks[2].hash)
    known = [[chain.find_transaction(decode_transaction(raw).hash) for raw in block.transactions] for block in blocks]
    assert known[0] == [None, None] and None not in known[1] + known[2]
