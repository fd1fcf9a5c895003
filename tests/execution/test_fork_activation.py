"""Fork activation on a running chain, block by block: Holocene, then Isthmus, then Jovian.

The upgrade transactions in OP's activation blocks are ordinary deposits, and the contracts that they deploy are up to
each chain. Only the EIP-2935 contract is defined by the protocol, and it is deployed here as on real chains.
"""

from typing import Any

import msgspec
import pytest

from flashblocks.chaos.faults.upgrade_day import UPGRADE_PROBE_CODE, UPGRADE_PROBE_GAS
from flashblocks.execution.block import fees
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.block.import_block import execute_block
from flashblocks.execution.block.open_block import BuiltBlock, OpenBlock
from flashblocks.execution.block.system_calls import HISTORY_CODE
from flashblocks.execution.errors import InvalidAttributes, InvalidBlock
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.primitives.header import EMPTY_REQUESTS_HASH, EMPTY_ROOT
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction, encode_deposit
from flashblocks.execution.state.block_state import HISTORY_ADDRESS
from flashblocks.op_node.deposits import ISTHMUS_SELECTOR, JOVIAN_SELECTOR
from tests.execution.stock_py_evm import StockBlock
from tests.execution.trie_database import trie_nodes

RECIPIENT = b"\x77" * 20
BLOCK_S = 2
ISTHMUS_BLOCK = 3
JOVIAN_BLOCK = 5
MIN_BASE_FEE_WEI = 5_000_000

# The deployer and initcode of the EIP-2935 contract.
HISTORY_DEPLOYER = bytes.fromhex("3462413af4609098e1e27a490f554f260213d685")
HISTORY_INITCODE = bytes.fromhex("60538060095f395ff3") + HISTORY_CODE


def upgrade_deposit(sender: bytes, to: bytes | None, gas: int, data: bytes, intent: str) -> bytes:
    """Return a network upgrade transaction (specs, protocol/deposits.md: source domain 2)."""
    source = keccak256((2).to_bytes(32, "big") + keccak256(intent.encode()))
    return encode_deposit(source_hash=source, sender=sender, to=to, mint=0, value=0, gas_limit=gas, data=data)


@pytest.fixture
def holocene_chain(new_chain: Any) -> Any:
    """A chain whose genesis is Holocene, with Isthmus in block 3 and Jovian in block 5."""
    chain = new_chain()
    start = chain.head.timestamp
    genesis = default_genesis(timestamp=start, jovian_time=start + JOVIAN_BLOCK * BLOCK_S)
    genesis["config"]["isthmusTime"] = genesis["config"]["pragueTime"] = start + ISTHMUS_BLOCK * BLOCK_S
    del genesis["alloc"]["0x" + HISTORY_ADDRESS.hex()]
    chain.spec, block, chain.state = load_genesis(genesis)
    chain.head = block.header
    assert (block.header.requests_hash, block.header.withdrawals_root) == (None, EMPTY_ROOT)
    return chain


def attributes_deposit(chain: Any, number: int) -> bytes:
    """Return the L1-attributes deposit. A fork's first block uses the old setter, as L1Block is not upgraded yet."""
    if number != JOVIAN_BLOCK:
        return chain.l1_deposit()  # type: ignore[no-any-return]
    as_before = msgspec.structs.replace(chain.spec, jovian_time=None)
    after = chain.spec
    chain.spec = as_before
    raw = chain.l1_deposit()
    chain.spec = after
    return raw  # type: ignore[no-any-return]


def block_transactions(chain: Any, number: int) -> list[bytes]:
    raws = [attributes_deposit(chain, number), chain.deposit(RECIPIENT, RECIPIENT, number, mint=5, value=0, gas=50_000)]
    if number == ISTHMUS_BLOCK:
        raws.append(upgrade_deposit(HISTORY_DEPLOYER, None, 250_000, HISTORY_INITCODE, "Isthmus: EIP-2935"))
    if number in (ISTHMUS_BLOCK, JOVIAN_BLOCK):  # no other transactions in the first block of a fork
        return raws
    lookup = assemble(
        "0x" + f"{number - 1:064x} push0 mstore push0 push0 32 push0 push0 0x{HISTORY_ADDRESS.hex()} gas call pop"
    )
    raws += [chain.send(1, RECIPIENT, value=1, data=b"\1" * 300 * n, gas_limit=120_000) for n in range(8)]
    return [*raws, chain.send(2, None, data=lookup, gas_limit=200_000)]


def min_base_fee_at(chain: Any, timestamp: int) -> int | None:
    return MIN_BASE_FEE_WEI if chain.spec.is_jovian(timestamp) else None


def build_block(chain: Any, raws: list[bytes], pieces: int) -> tuple[BuiltBlock, list[BuiltBlock]]:
    """Build a block of `raws` in `pieces` steps. Return the final seal and all seals."""
    attributes = chain.attributes(min_base_fee=min_base_fee_at(chain, chain.head.timestamp + BLOCK_S))
    block = OpenBlock.start(chain.spec, chain.head, chain.state, attributes)
    seals = []
    at = 0
    for piece in range(pieces):
        end = len(raws) * (piece + 1) // pieces
        for raw in raws[at:end]:
            block.append(raw)
        at = end
        seals.append(block.assemble())
    return seals[-1], seals


def assert_engines_agree(chain: Any, raws: list[bytes], sealed: BuiltBlock) -> None:
    """Check that building in ten pieces, importing each piece, and stock py-evm all give the same block."""
    final, pieces = build_block(chain, raws, 10)
    assert final.header == sealed.header
    for piece in pieces:
        state, receipts = execute_block(chain.spec, chain.head, chain.state, piece.block)
        assert state.root == piece.header.state_root
        assert receipts == piece.receipts
    attributes = chain.attributes(min_base_fee=min_base_fee_at(chain, sealed.header.timestamp))
    stock = StockBlock(chain.spec, chain.head, trie_nodes(chain.state), attributes)
    for raw in raws:
        stock.append(raw)
    assert stock.seal() == sealed.header


@pytest.mark.extended
def test_forks_activate_on_running_chain(holocene_chain: Any) -> None:
    headers = [holocene_chain.head]
    paid: dict[int, Any] = {}
    for number in range(1, 9):
        raws = block_transactions(holocene_chain, number)
        first: Transaction = decode_transaction(raws[0])
        assert first.data[:4] == (JOVIAN_SELECTOR if number > JOVIAN_BLOCK else ISTHMUS_SELECTOR)
        sealed, _ = build_block(holocene_chain, raws, 1)
        assert_engines_agree(holocene_chain, raws, sealed)
        assert all(receipt.status == 1 for receipt in sealed.receipts)
        holocene_chain.advance(sealed)
        headers.append(sealed.header)
        paid[number] = sealed.receipts[-1]
    forks = [holocene_chain.spec.rules(header.timestamp).name for header in headers]
    assert forks == ["holocene"] * 3 + ["isthmus"] * 2 + ["jovian"] * 4
    assert [len(header.extra_data) for header in headers] == [9] * 5 + [17] * 4
    assert [header.requests_hash for header in headers] == [None] * 3 + [EMPTY_REQUESTS_HASH] * 6
    # The DA footprint counts from the second Jovian block, as the first has only deposits. The base fee depends only on
    # the parent.
    assert [header.blob_gas_used > 0 for header in headers] == [False] * 6 + [True] * 3
    assert [header.base_fee_per_gas == MIN_BASE_FEE_WEI for header in headers] == [False] * 6 + [True] * 3
    assert headers[5].base_fee_per_gas < headers[4].base_fee_per_gas  # the parent is Isthmus, so no minimum applies yet
    assert [paid[number].operator_fee_scalar is not None for number in (2, 4, 6)] == [False, True, True]
    assert [paid[number].da_footprint_gas_scalar for number in (2, 4, 6)] == [None, None, 400]


def test_the_operator_fee_changes_with_the_fork(holocene_chain: Any) -> None:
    grown = {}
    for number in range(1, 7):
        raws = block_transactions(holocene_chain, number)
        before = holocene_chain.state.balance(fees.OPERATOR_FEE_VAULT)
        sealed, _ = build_block(holocene_chain, raws, 1)
        holocene_chain.advance(sealed)
        gas = sum(r.gas_used for r in sealed.receipts if r.type != 0x7E)
        grown[number] = (holocene_chain.state.balance(fees.OPERATOR_FEE_VAULT) - before, gas, len(raws) - 2)
    assert grown[2][0] == grown[3][0] == grown[5][0] == 0
    gained, gas, count = grown[4]
    assert gained == 2 * gas + 77 * count  # 2,000,000 millionths of the gas, and the constant
    gained, gas, count = grown[6]
    assert gained == 2_000_000 * 100 * gas + 77 * count


def test_the_history_contract_appears_with_isthmus(holocene_chain: Any) -> None:
    for number in range(1, 6):
        parent = holocene_chain.head
        sealed, _ = build_block(holocene_chain, block_transactions(holocene_chain, number), 1)
        holocene_chain.advance(sealed)
        code = holocene_chain.state.code(HISTORY_ADDRESS)
        assert code == (HISTORY_CODE if number >= ISTHMUS_BLOCK else b"")
        # In the block that deploys the contract, it does not exist yet when the system call runs.
        kept = holocene_chain.state.storage(HISTORY_ADDRESS, number - 1).to_bytes(32, "big")
        assert kept == (parent.hash if number > ISTHMUS_BLOCK else bytes(32))
    assert sealed.receipts[0].status == 1


def test_rejects_attributes_and_headers_of_wrong_fork(holocene_chain: Any) -> None:
    for number in range(1, 7):
        jovian = number >= JOVIAN_BLOCK
        wrong = holocene_chain.attributes(min_base_fee=None if jovian else 1)
        with pytest.raises(InvalidAttributes, match="minBaseFee"):
            OpenBlock.start(holocene_chain.spec, holocene_chain.head, holocene_chain.state, wrong)
        raws = block_transactions(holocene_chain, number)
        sealed, _ = build_block(holocene_chain, raws, 1)
        other = sealed.header.extra_data[:9] if jovian else b"\1" + sealed.header.extra_data[1:] + bytes(8)
        requests = None if sealed.header.requests_hash else EMPTY_REQUESTS_HASH
        for changes, text in (({"extra_data": other}, "extra data"), ({"requests_hash": requests}, "requests hash")):
            header = msgspec.structs.replace(sealed.header, **changes)
            block = msgspec.structs.replace(sealed.block, header=header)
            with pytest.raises(InvalidBlock, match=text):
                execute_block(holocene_chain.spec, holocene_chain.head, holocene_chain.state, block)
        holocene_chain.advance(sealed)


def test_drill_probe_transaction_distinguishes_forks(new_chain: Any) -> None:
    def gas_used(**times: int) -> int:
        chain = new_chain(jovian_time=0, **times)
        raw = chain.send(1, None, nonce=0, gas_limit=UPGRADE_PROBE_GAS, data=UPGRADE_PROBE_CODE)
        return int(chain.open().append(raw).gas_used)

    assert len({gas_used(), gas_used(karst_time=0), gas_used(karst_time=0, lagoon_time=0)}) == 3
