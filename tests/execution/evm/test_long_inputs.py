"""Long calldata that is read past its end, copied in pieces and forwarded gives the same results as stock py-evm."""

from typing import Any

import pytest

from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.state.code import Code
from flashblocks.execution.state.world import Account
from tests.execution.stock_py_evm import StockBlock
from tests.execution.trie_database import trie_nodes

CALLER, READER, INNER_CALLEE = (bytes([0x91 + n]) * 20 for n in range(3))

# Reads words at, across and beyond the end of its calldata, copies pieces of it, and forwards it.
READER_CODE = assemble(
    f"""
    push0 calldataload calldatasize 32 swap1 sub calldataload add
    calldatasize 5 swap1 sub calldataload add calldatasize 9 add calldataload add push0 mstore
    calldatasize push0 64 calldatacopy                 ; all of it
    70 calldatasize 40 swap1 sub 20000 calldatacopy    ; its end and zeros
    calldatasize 96 add 64 keccak256 32 mstore
    20096 push0 log0
    push0 push0 calldatasize 64 0x{INNER_CALLEE.hex()} gas delegatecall pop
    calldatasize push0 mstore 32 push0 return
    """
)
INNER_CALLEE_CODE = assemble(
    "calldatasize 33 swap1 sub calldataload push0 mstore caller 32 mstore 64 push0 log0 push0 push0 revert"
)


def caller_code(size: int) -> bytes:
    """Return code that calls the reader through each call opcode with `size` bytes, then expands its own memory."""
    calls = " ".join(
        f"32 push0 {size} 7 {value} 0x{READER.hex()} 5000000 {kind} pop"
        for kind, value in (("call", "push0"), ("callcode", "push0"), ("delegatecall", ""), ("staticcall", ""))
    )
    precompiles = " ".join(f"64 {size + 900} {size} 3 0x{number:040x} 900000 staticcall pop" for number in range(1, 18))
    return assemble(
        f"0x{'ab' * 32} 100 mstore 0x{'cd' * 32} {size - 20} mstore {calls} {precompiles} "
        f"7 {size + 40_000} mstore {size + 2_000} push0 keccak256 push0 mstore 32 push0 log0 stop"
    )


@pytest.mark.usefixtures("each_engine")
@pytest.mark.parametrize("size", [4_096, 19_999])
def test_long_calldata_matches_stock_py_evm(new_chain: Any, size: int) -> None:
    codes = {CALLER: caller_code(size), READER: READER_CODE, INNER_CALLEE: INNER_CALLEE_CODE}
    chain = new_chain({address: Account(1, 0, Code.from_bytes(code), None) for address, code in codes.items()})
    attributes = chain.attributes()
    ours = OpenBlock.start(chain.spec, chain.head, chain.state, attributes)
    stock = StockBlock(chain.spec, chain.head, trie_nodes(chain.state), attributes)
    for raw in (chain.l1_deposit(), chain.send(1, CALLER, gas_limit=100_000_000)):
        receipt = ours.append(raw)
        assert receipt.status == 1
        assert receipt.consensus_rlp() == stock.append(raw).encode()
    assert len(receipt.logs) == 4  # the static call may not log, and the innermost call reverts
    assert ours.assemble().header == stock.seal()
