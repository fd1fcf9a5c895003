"""A block is the same in every form, and is decoded or read back only for who asks for its transactions."""

from unittest.mock import patch

import pytest

from flashblocks.execution.chain import block as block_module
from flashblocks.execution.chain import chain as chain_module
from flashblocks.execution.chain.block import Body, ChainBlock
from flashblocks.execution.chain.recovery import ChainKeeper
from flashblocks.execution.chain.store import ChainStore, StoreCorrupt
from flashblocks.execution.primitives import transaction
from flashblocks.execution.rpc.shapes import block_json, receipts_json


def answers(block):
    return block_json(block, full=False), block_json(block, full=True), receipts_json(block), set(block.emitters())


@pytest.fixture(params=[4, 100], ids="an index of {}".format)
def stored(forge, tmp_path, request, monkeypatch):
    """A chain of six blocks of two transactions with room for four, and what each answered when it was the head."""
    monkeypatch.setattr(chain_module, "TRANSACTIONS_IN_MEMORY_MAX", request.param)
    keeper = ChainKeeper(ChainStore(tmp_path))
    chain, said = keeper.open(forge.spec, forge.block, forge.state), []
    chain.whole_transactions_max = 4
    for block in forge.blocks(6):
        chain.import_block(block)
        chain.set_head(block.hash)
        said.append(answers(chain.head))
    with patch.object(keeper.store, "read_block", wraps=keeper.store.read_block) as read:
        yield chain, said, read
    keeper.close()


def test_older_blocks_are_read_back_with_their_senders(stored):
    chain, said, read = stored
    with patch.object(transaction, "recover_address", side_effect=AssertionError):
        assert [answers(chain.by_number(number)) for number in range(1, 7)] == said
    assert read.call_count == 4
    assert chain.by_number(1).state is not None


def test_what_only_names_transactions_reads_nothing(stored):
    chain, said, read = stored
    assert block_json(chain.by_number(1), full=False) == said[0][0]
    assert read.call_count == 0


def test_what_was_read_back_goes_again_and_a_reorg_finds_it(stored):
    chain, said, read = stored
    answers(chain.by_number(2))
    change = chain.set_head(chain.canonical_hash(1))
    assert [answers(block) for block in reversed(change.removed)] == said[1:]
    chain.set_head(change.removed[0].hash)
    read.reset_mock()
    assert answers(chain.by_number(2)) == said[1]
    assert read.call_count == 1


def test_a_block_of_the_store_is_listed_without_being_decoded(stored):
    chain, said, _ = stored
    with patch.object(block_module, "decode_transaction", side_effect=AssertionError):
        assert block_json(chain.archive.find(chain.canonical_hash(3)), full=False) == said[2][0]


def test_what_does_not_decode_is_a_damaged_store(forge):
    block = ChainBlock.packed(forge.block.header, Body((b"\2\xc0",), (b"{}",)), None)
    with pytest.raises(StoreCorrupt, match="block 0 does not decode"):
        _ = block.receipts
