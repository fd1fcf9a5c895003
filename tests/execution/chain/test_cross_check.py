"""Cross-checking a block with both EVMs either agrees or names the first differing transaction and value."""

from typing import Any

import pytest

from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.cross_check import EngineMismatch, cross_check_block
from flashblocks.execution.errors import OutOfTime
from flashblocks.execution.evm import revm_result
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.primitives.transaction import decode_transaction

COUNTER = "push0 sload 1 add push0 sstore stop"


def counter_block(chain: Any) -> ChainBlock:
    """Return a block that deploys a counter contract and calls it twice."""
    initcode = assemble(COUNTER)
    deploy = assemble(f"0x{initcode.hex()} push0 mstore {len(initcode)} {32 - len(initcode)} return")
    working = chain.open()
    contract = working.append(chain.send(1, None, data=deploy, gas_limit=200_000)).contract_address
    for _ in range(2):
        assert working.append(chain.send(1, contract, gas_limit=100_000)).status == 1
    sealed = working.assemble()
    return ChainBlock(sealed.header, tuple(map(decode_transaction, sealed.transactions)), sealed.receipts, sealed.state)


def cross_check(chain: Any, block: ChainBlock, deadline: float = 1.0) -> EngineMismatch | None:
    return cross_check_block(chain.spec, chain.head, chain.state, block, deadline=deadline, clock=lambda: 0.5)


def test_engines_agree(chain: Any) -> None:
    assert cross_check(chain, counter_block(chain)) is None


def test_mismatch_names_transaction_and_slot(chain: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    block = counter_block(chain)
    words = revm_result._decode_slots
    monkeypatch.setattr(revm_result, "_decode_slots", lambda data: [(0, 3)] if words(data) == [(0, 2)] else words(data))
    found = cross_check(chain, block)
    assert found is not None
    assert (found.index, found.transaction) == (3, block.transactions[3].hash)
    assert found.subject.endswith(" slot 0x0")
    assert (found.revm, found.interpreter) == ("3", "2")


def test_stops_at_the_deadline(chain: Any) -> None:
    with pytest.raises(OutOfTime):
        cross_check(chain, counter_block(chain), deadline=0.4)
