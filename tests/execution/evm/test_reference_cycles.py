"""Executing transactions creates no reference cycles, so garbage collection can be deferred."""

import gc
from collections.abc import Iterator
from typing import Any

import pytest

from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.state.code import Code
from flashblocks.execution.state.world import Account

CALLER = b"\x61" * 20
REVERTING_CONTRACT = b"\x62" * 20


@pytest.fixture
def gc_disabled() -> Iterator[None]:
    gc.collect()
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("gc_disabled")
def test_failing_calls_create_no_reference_cycles(new_chain: Any) -> None:
    calls = assemble(f"again: push0 push0 push0 push0 push0 0x{REVERTING_CONTRACT.hex()} 5000 call pop @again jump")
    accounts = {
        CALLER: Account(1, 0, Code.from_bytes(calls), None),
        REVERTING_CONTRACT: Account(1, 0, Code.from_bytes(assemble("push0 push0 revert")), None),
    }
    chain = new_chain(accounts)
    block = chain.open()
    block.append(chain.send(1, CALLER, gas_limit=300_000))  # warm up lazy imports and caches
    gc.collect()
    for _ in range(5):
        block.append(chain.send(1, CALLER, gas_limit=300_000))
        with pytest.raises(InvalidTransaction):
            block.append(chain.send(1, CALLER, nonce=99, gas_limit=300_000))
        block.assemble()
    assert gc.collect() < 100  # allow for the exceptions that pytest.raises holds
