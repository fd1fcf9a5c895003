"""Lagoon: build blocks with a post-exec refund transaction as a sequencer would, and validate them on import."""

from collections.abc import Mapping
from typing import Any

import msgspec
import pytest

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.fees import BASE_FEE_VAULT, L1_FEE_VAULT, OPERATOR_FEE_VAULT, SEQUENCER_FEE_VAULT
from flashblocks.execution.block.genesis import default_genesis
from flashblocks.execution.block.import_block import execute_block
from flashblocks.execution.block.open_block import BuiltBlock, OpenBlock
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.flashblock_executor import FlashblockExecutor, build_flashblock
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.errors import InvalidBlock, InvalidTransaction
from flashblocks.execution.pool.validation import decode_for_pool
from flashblocks.execution.primitives.header import ZERO_BLOOM
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.post_exec import decode_post_exec
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.execution.rpc.serialization import included_transaction_json, receipts_json
from flashblocks.wire.dialects import as_subblock
from flashblocks.wire.flashblock import decode_body, encode_body
from flashblocks.wire.flashblock_json import decode_json, encode_json
from tests.support.transactions import encode_post_exec

RECIPIENT = b"\x77" * 20
DATA = b"\x01" * 1000
GAS = 21_000 + 10 * 4 * len(DATA)  # the floor of EIP-7623
GOLDEN = {  # the first is OP's own golden value
    (42, ((3, 7),)): ("7dc6012ac3c20307", "cbc64a9665039744307b562634bf760d96f3bed235fecd9e09a1f1276a1823c7"),
    (99, ((0, 100), (5, 200))): (
        "7dca0163c7c28064c30581c8",
        "e6ac5472d5f50be07bbddec5d556655969c59c9d1be7f8e7016936fcbb042330",
    ),
    (1_000_000, ((1, 2100), (300, 65536))): (
        "7dd301830f4240cdc401820834c782012c83010000",
        "4dcd53632ddbd2dea8faddeaf98b9581f403b00b040e57994c8ccf993323e9e0",
    ),
}


@pytest.fixture
def lagoon(new_chain: Any) -> Any:
    return new_chain(jovian_time=0, karst_time=0, lagoon_time=0)


def build_block(
    chain: Any, refunds: Mapping[int, int], raws: list[bytes], post_exec: bytes | None = None
) -> BuiltBlock:
    """Build a block with `refunds` applied. It ends with the matching post-exec transaction, or with `post_exec`."""
    block = OpenBlock.start(chain.spec, chain.head, chain.state, chain.attributes())
    block.expect_refunds(refunds)
    for raw in (chain.l1_deposit(), *raws):
        block.append(raw)
    sealed = block.assemble()
    if post_exec is None:
        block.append(encode_post_exec(block.number, refunds))
        return block.assemble()
    return msgspec.structs.replace(sealed, transactions=(*sealed.transactions, post_exec))


def three_transactions(chain: Any) -> list[bytes]:
    return [chain.send(account, RECIPIENT, nonce=0, gas_limit=GAS, data=DATA) for account in (1, 2, 1 + 2)]


@pytest.mark.parametrize("case", GOLDEN)
def test_encoding_matches_specification(case: tuple[int, tuple[tuple[int, int], ...]]) -> None:
    raw, tx_hash = GOLDEN[case]
    assert encode_post_exec(case[0], dict(case[1])).hex() == raw
    assert decode_post_exec(bytes.fromhex(raw)) == (case[0], dict(case[1]))
    assert keccak256(bytes.fromhex(raw)).hex() == tx_hash == decode_transaction(bytes.fromhex(raw)).hash.hex()


@pytest.mark.parametrize(
    "raw",
    [
        "7dc3012ac0",  # no refund
        "7dc6022ac3c20307",  # unknown version
        "7dc6012ac3c20380",  # a refund of 0
        "7dca0163c7c30581c8c28064",  # out of order
        "7dc9012ac6c20307c20307",  # duplicate index
        "7dc6012ac3c2030700",  # trailing byte
        "7dc7012ac4c3030700",
        "7dc5012a820307",
        "7d01",
        "7dc7012ac4c3820007",
    ],
)
def test_rejects_malformed_post_exec_transaction(raw: str) -> None:
    with pytest.raises(InvalidTransaction):
        decode_transaction(bytes.fromhex(raw))


def test_refund_moves_from_fee_vaults_to_sender(lagoon: Any) -> None:
    refund = 2_100
    raws = three_transactions(lagoon)
    plain = lagoon.open()
    block = build_block(lagoon, {2: refund}, raws)
    for raw in raws:
        plain.append(raw)
    without = plain.assemble()
    base_fee = without.header.base_fee_per_gas
    price = without.receipts[2].effective_gas_price
    operator = refund * 2_000_000 * 100

    def change(address: bytes) -> int:
        return block.state.balance(address) - without.state.balance(address)

    assert change(TEST_ACCOUNTS[2].address) == refund * price + operator
    assert change(SEQUENCER_FEE_VAULT) == -refund * (price - base_fee)
    assert change(BASE_FEE_VAULT) == -refund * base_fee
    assert change(OPERATOR_FEE_VAULT) == -operator
    assert change(L1_FEE_VAULT) == change(TEST_ACCOUNTS[1].address) == change(TEST_ACCOUNTS[3].address) == 0
    assert block.header.gas_used == without.header.gas_used - refund
    assert block.header.blob_gas_used == without.header.blob_gas_used
    refunded = block.receipts[2]
    last = block.receipts[-1]
    assert (refunded.gas_used, refunded.gas_refund) == (GAS - refund, refund)
    assert (last.type, last.status, last.gas_used, last.logs, last.bloom) == (0x7D, 1, 0, (), ZERO_BLOOM)
    assert last.cumulative_gas_used == block.header.gas_used
    state, receipts = execute_block(lagoon.spec, lagoon.head, lagoon.state, block.block)
    assert (state.root, receipts) == (block.state.root, block.receipts)


def test_settlement_matches_specification_example(lagoon: Any) -> None:
    lagoon.l1 = {"operator_fee_scalar": 7, "operator_fee_constant": 1_000}
    lagoon.head = msgspec.structs.replace(lagoon.head, base_fee_per_gas=1_000_000, gas_used=lagoon.head.gas_limit // 6)
    raw = lagoon.send(1, RECIPIENT, gas_limit=100_000, data=b"\x01" * 725, max_priority_fee_per_gas=2_000_000)
    plain = lagoon.open()
    block = build_block(lagoon, {1: 2_100}, [raw])
    assert (plain.append(raw).gas_used, block.receipts[1].gas_used) == (50_000, 47_900)
    without = plain.assemble()
    paid = (TEST_ACCOUNTS[1].address, SEQUENCER_FEE_VAULT, BASE_FEE_VAULT, OPERATOR_FEE_VAULT)
    changes = [block.state.balance(address) - without.state.balance(address) for address in paid]
    assert changes == [6_301_470_000, -4_200_000_000, -2_100_000_000, -1_470_000]


def test_block_gas_limit_counts_gas_before_refunds(lagoon: Any) -> None:
    limit = 1_000_000
    block = OpenBlock.start(lagoon.spec, lagoon.head, lagoon.state, lagoon.attributes(gas_limit=limit))
    block.expect_refunds({1: 20_000})
    left = limit - block.append(lagoon.l1_deposit()).gas_used - GAS
    assert block.append(three_transactions(lagoon)[0]).gas_used == GAS - 20_000
    with pytest.raises(InvalidTransaction, match="gas limit reached"):
        block.append(lagoon.send(2, RECIPIENT, nonce=0, gas_limit=left + 1))
    assert block.append(lagoon.send(2, RECIPIENT, nonce=0, gas_limit=left)).status == 1


@pytest.mark.parametrize(
    ("refunds", "said"),
    [
        ({2: 5}, encode_post_exec(9, {2: 5})),  # wrong block number
        ({2: 5}, encode_post_exec(1, {2: 6})),  # differs from the applied refund
        ({}, encode_post_exec(1, {0: 5})),  # refunds a deposit
        ({}, encode_post_exec(1, {4: 5})),  # refunds the post-exec transaction itself
        ({}, encode_post_exec(1, {2: GAS + 1})),  # more than was used
        ({}, encode_post_exec(1, {2: 5})),
    ],
)
def test_block_with_inconsistent_post_exec_is_invalid(lagoon: Any, refunds: dict[int, int], said: bytes) -> None:
    block = build_block(lagoon, refunds, three_transactions(lagoon), said)
    with pytest.raises(InvalidBlock):
        execute_block(lagoon.spec, lagoon.head, lagoon.state, block.block)


def test_post_exec_must_be_last_unique_and_not_from_pool(lagoon: Any, new_chain: Any) -> None:
    block = OpenBlock.start(lagoon.spec, lagoon.head, lagoon.state, lagoon.attributes())
    first, second, _ = three_transactions(lagoon)
    block.expect_refunds({1: 7})
    block.append(lagoon.l1_deposit())
    block.append(first)
    with pytest.raises(InvalidTransaction, match="too late"):
        block.expect_refunds({1: 8})
    before = block.checkpoint()
    post_exec = encode_post_exec(block.number, {1: 7})
    block.append(post_exec)
    for more in (post_exec, second):
        with pytest.raises(InvalidTransaction, match="no transaction may follow"):
            block.append(more)
    block.rollback(before)
    assert block.append(second).status == 1
    with pytest.raises(InvalidTransaction, match="not supported"):
        decode_for_pool(post_exec)
    karst = new_chain(jovian_time=0, karst_time=0).open()
    with pytest.raises(InvalidTransaction, match="not supported"):
        karst.append(encode_post_exec(1, {1: 7}))


def test_block_followed_without_refunds_is_reexecuted(lagoon: Any) -> None:
    """Flashblocks may be published before the sequencer has decided the final refunds."""
    chain = Chain(lagoon.spec, ChainBlock(lagoon.head, (), (), lagoon.state))
    executor = FlashblockExecutor(chain)
    raws = three_transactions(lagoon)
    working = OpenBlock.start(lagoon.spec, lagoon.head, lagoon.state, lagoon.attributes())
    for index, piece in enumerate(([lagoon.l1_deposit()], raws[:2])):
        before = working.transaction_count
        for raw in piece:
            working.append(raw)
        flashblock = build_flashblock(bytes(8), index, working.assemble(), working.new_account_balances(), before)
        assert executor.apply(flashblock).status == "VALID"
    for refunds in ({1: 500}, {3: 500}):
        block = build_block(lagoon, refunds, raws)
        assert executor.import_block(block.block).status == "VALID"
        kept = chain.block(block.header.hash)
        assert kept is not None and kept.receipts == block.receipts


def test_rpc_serialization(lagoon: Any) -> None:
    sealed = build_block(lagoon, {2: 500}, three_transactions(lagoon))
    chain = Chain(lagoon.spec, ChainBlock(lagoon.head, (), (), lagoon.state))
    assert chain.import_block(sealed.block).status == "VALID"
    block = chain.block(sealed.header.hash)
    assert block is not None
    serialized = included_transaction_json(block, 4)
    of_the_block = {"blockHash", "blockNumber", "blockTimestamp", "transactionIndex"}
    assert {name: value for name, value in serialized.items() if name not in of_the_block} == {
        "type": "0x7d",
        "hash": "0x" + keccak256(sealed.transactions[4]).hex(),
        "from": "0x" + 40 * "0",
        "gas": "0x0",
        "value": "0x0",
        "input": "0x" + sealed.transactions[4][1:].hex(),
    }
    receipts = receipts_json(block)
    assert [receipt.get("opGasRefund") for receipt in receipts] == [None, None, "0x1f4", None, None]
    assert (receipts[4]["type"], receipts[4]["gasUsed"], receipts[4]["blobGasUsed"]) == ("0x7d", "0x0", "0x0")


@pytest.mark.parametrize(("precompile", "pair", "most"), [(0x0C, 160, 817), (0x0E, 288, 454), (0x0F, 384, 340)])
def test_bls_input_limits_are_lower(new_chain: Any, lagoon: Any, precompile: int, pair: int, most: int) -> None:
    def status(chain: Any, pairs: int) -> int:
        to = precompile.to_bytes(20, "big")
        raw = chain.send(1, to, nonce=0, gas_limit=16_777_216, data=bytes(pair * pairs))
        return int(chain.open().append(raw).status)

    karst = new_chain(jovian_time=0, karst_time=0)
    assert [status(lagoon, most), status(lagoon, most + 1), status(karst, most + 1)] == [1, 0, 1]


def test_activates_after_karst_with_deposit_only_block() -> None:
    genesis = default_genesis(jovian_time=5, karst_time=9, lagoon_time=12)
    spec = ChainSpec.from_genesis(genesis)
    assert [spec.rules(time).name for time in (9, 11, 12)] == ["karst", "karst", "lagoon"]
    assert (spec.is_deposits_only(11, 12), spec.is_deposits_only(12, 14)) == (True, False)
    genesis["config"]["lagoonTime"] = 8
    with pytest.raises(ValueError, match="before Karst"):
        ChainSpec.from_genesis(genesis)


def test_subblocks_may_revise_earlier_refunds(lagoon: Any) -> None:
    """Each subblock may change the refunds of earlier transactions. The last subblock's refunds are final."""
    chain = Chain(lagoon.spec, ChainBlock(lagoon.head, (), (), lagoon.state))
    executor, (first, second, third) = FlashblockExecutor(chain, hashes_optional=True), three_transactions(lagoon)
    published: list[bytes] = []
    pieces = [([lagoon.l1_deposit()], {}), ([first, second], {1: 500}), ([], {1: 500}), ([third], {1: 700, 3: 9})]
    for index, (piece, refunds) in enumerate([*pieces, ([], {})]):
        block = OpenBlock.start(lagoon.spec, lagoon.head, lagoon.state, lagoon.attributes())
        block.expect_refunds(refunds)
        for raw in (*published, *piece):
            block.append(raw)
        if refunds:
            block.append(encode_post_exec(1, refunds))
        sealed = block.assemble()
        flashblock = build_flashblock(bytes(8), index, sealed, block.new_account_balances(), len(published))
        assert (flashblock.diff.transactions, flashblock.diff.post_exec_tx is not None) == (tuple(piece), bool(refunds))
        assert decode_body(encode_body(flashblock)) == flashblock == decode_json(encode_json(flashblock))
        result = executor.apply(decode_json(as_subblock(encode_json(flashblock))))
        assert (result.status, result.block_hash, result.error) == ("VALID", sealed.header.hash, None)
        published += piece
        if index in (3, 4):
            assert executor.insert_into_chain(sealed.header.hash)
            kept = chain.block(sealed.header.hash)
            assert kept is not None and kept.block() == sealed.block and kept.receipts == sealed.receipts
