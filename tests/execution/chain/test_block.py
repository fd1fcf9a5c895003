"""A block gives the same RPC results in every form, and is decoded or reloaded only when its body is needed."""

from unittest.mock import patch

import pytest

from flashblocks.execution.chain import block as block_module
from flashblocks.execution.chain.block import ChainBlock, EncodedBody
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.execution.chain.store import ChainStore, StoreCorrupt
from flashblocks.execution.primitives import transaction
from flashblocks.execution.primitives.receipt import Log, LogTotals, Receipt, pack_receipt
from flashblocks.execution.rpc.serialization import block_json, included_transaction_json, receipt_json, receipts_json


def rpc_views(block):
    return block_json(block, full=False), block_json(block, full=True), receipts_json(block), set(block.log_addresses())


@pytest.fixture
def stored_chain(block_factory, tmp_path):
    """Six blocks of two transactions with four kept decoded, and each block's RPC results while it was the head."""
    persistence = ChainPersistence(ChainStore(tmp_path))
    chain = persistence.open(block_factory.spec, block_factory.block, block_factory.state)
    expected = []
    chain.decoded_transactions_max = 4
    for block in block_factory.blocks(6):
        chain.import_block(block)
        chain.set_head(block.hash)
        expected.append(rpc_views(chain.head))
    with patch.object(persistence.store, "read_block", wraps=persistence.store.read_block) as read:
        yield chain, expected, read
    persistence.close()


def test_evicted_bodies_are_reloaded_without_recovering_senders(stored_chain):
    chain, expected, read = stored_chain
    with patch.object(transaction, "recover_address", side_effect=AssertionError):
        assert [rpc_views(chain.by_number(number)) for number in range(1, 7)] == expected
    assert read.call_count == 4
    assert chain.by_number(1).state is not None


def test_block_with_hashes_only_needs_no_disk_read(stored_chain):
    chain, expected, read = stored_chain
    assert block_json(chain.by_number(1), full=False) == expected[0][0]
    assert read.call_count == 0


def test_reloaded_body_is_evicted_again_and_available_to_a_reorg(stored_chain):
    chain, expected, read = stored_chain
    rpc_views(chain.by_number(2))
    change = chain.set_head(chain.canonical_hash(1))
    assert [rpc_views(block) for block in reversed(change.removed)] == expected[1:]
    chain.set_head(change.removed[0].hash)
    read.reset_mock()
    assert rpc_views(chain.by_number(2)) == expected[1]
    assert read.call_count == 1


def test_stored_block_is_summarized_without_decoding(stored_chain):
    chain, expected, _ = stored_chain
    with patch.object(block_module, "decode_transaction", side_effect=AssertionError):
        assert block_json(chain.storage.load_block(chain.canonical_hash(3)), full=False) == expected[2][0]


def test_one_receipt_of_a_stored_block_decodes_only_its_transaction(block_factory):
    """The first two are decoded too, because they have the block's time."""
    header = block_factory.block.header
    raws = tuple(block_factory.transfer(account, 0) for account in range(6))
    receipts = [Receipt(2, 1, 0, 0, (Log(bytes(20), (), b'"address"'),) * count, b"", b"") for count in range(6)]
    packed = tuple(map(pack_receipt, receipts))
    whole = ChainBlock.from_encoded(header, EncodedBody(raws, packed), None)
    expected = receipts_json(whole)[4], block_json(whole, full=True)["transactions"][4]
    assert expected[0]["logs"][0]["logIndex"] == "0x6"
    undecodable = b"\2\xc0"
    body = EncodedBody((*raws[:2], undecodable, undecodable, raws[4], undecodable), packed)
    no_changes = block_factory.state.diff(block_factory.state)
    block = ChainBlock.from_stored(ChainBlock.from_encoded(header, body, None).to_stored(no_changes))
    assert (receipt_json(block, 4), included_transaction_json(block, 4)) == expected


def test_followed_block_is_decoded_once_for_all_its_receipts(block_factory):
    raws = tuple(block_factory.transfer(account, 0) for account in range(3))
    packed = (pack_receipt(Receipt(2, 1, 0, 0, (), b"", b"")),) * 3
    block = ChainBlock.from_encoded(block_factory.block.header, EncodedBody(raws, packed), None)
    with patch.object(block_module, "unpack_receipt", wraps=block_module.unpack_receipt) as unpack:
        assert [receipt_json(block, index)["transactionIndex"] for index in range(3)] == ["0x0", "0x1", "0x2"]
    assert unpack.call_count == 3


def test_undecodable_body_raises_store_corrupt(block_factory):
    block = ChainBlock.from_encoded(block_factory.block.header, EncodedBody((b"\2\xc0",), (b"{}",)), None)
    with pytest.raises(StoreCorrupt, match="block 0 does not decode"):
        _ = block.receipts


def test_reading_a_range_does_not_keep_its_blocks_decoded(stored_chain, monkeypatch):
    monkeypatch.setattr("flashblocks.execution.chain.chain.RELOADED_BYTES_MAX", 1)
    chain, expected, read = stored_chain
    for _ in range(2):
        assert [rpc_views(chain.by_number(number)) for number in range(1, 5)] == expected[:4]
    assert read.call_count == 8
    rpc_views(chain.by_number(3))
    assert read.call_count == 8


def test_logs_are_measured_without_decoding():
    logs = Log(bytes(20), (), b""), Log(bytes(20), (bytes(32),) * 4, b'"address"' * 1000)
    receipt = Receipt(2, 1, 0, 0, logs * 50, b"", b"", contract_address=bytes(20))
    exact, estimated = LogTotals.of(receipt.logs), LogTotals.of_packed([pack_receipt(receipt)])
    assert exact == (100, 50 * (4 * 33 + 9000))
    assert estimated.log_count == 100
    assert exact.content_bytes <= estimated.content_bytes < 1.01 * exact.content_bytes
