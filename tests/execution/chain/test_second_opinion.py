"""Two engines, one block: they agree, or the first transaction and what they differ about is named."""

from typing import Any

import pytest

pytest.importorskip("wasmtime")

from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.second_opinion import Difference, second_opinion
from flashblocks.execution.errors import OutOfTime
from flashblocks.execution.evm import result
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.primitives.transaction import decode_transaction

COUNTER = "push0 sload 1 add push0 sstore stop"


def block_of(chain: Any) -> ChainBlock:
    """A contract that counts its calls, called twice."""
    initcode = assemble(COUNTER)
    deploy = assemble(f"0x{initcode.hex()} push0 mstore {len(initcode)} {32 - len(initcode)} return")
    working = chain.open()
    made = working.append(chain.send(1, None, data=deploy, gas_limit=200_000)).contract_address
    for _ in range(2):
        assert working.append(chain.send(1, made, gas_limit=100_000)).status == 1
    sealed = working.seal()
    return ChainBlock(sealed.header, tuple(map(decode_transaction, sealed.transactions)), sealed.receipts, sealed.state)


def opinion(chain: Any, block: ChainBlock, deadline: float = 1.0) -> Difference | None:
    return second_opinion(chain.spec, chain.head, chain.state, block, deadline=deadline, clock=lambda: 0.5)


def test_they_agree(chain: Any) -> None:
    assert opinion(chain, block_of(chain)) is None


def test_the_transaction_and_the_slot_are_named(chain: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    block = block_of(chain)
    words = result._words
    monkeypatch.setattr(result, "_words", lambda data: [(0, 3)] if words(data) == [(0, 2)] else words(data))
    found = opinion(chain, block)
    assert found is not None
    assert (found.index, found.transaction) == (3, block.transactions[3].hash)
    assert found.what.endswith(" slot 0x0")
    assert (found.revm, found.interpreter) == ("3", "2")


def test_its_time_is_bounded(chain: Any) -> None:
    with pytest.raises(OutOfTime):
        opinion(chain, block_of(chain), deadline=0.4)
