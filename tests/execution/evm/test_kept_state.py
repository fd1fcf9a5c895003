"""revm keeps slots and recent contracts between calls, and never uses an outdated one."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any
from unittest.mock import patch

import pytest

from flashblocks.execution.errors import OutOfTime
from flashblocks.execution.evm import backend
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.evm.message import EvmCall
from flashblocks.execution.state.block_state import BlockState

SENDER, ROUTER, COUNTER = (bytes((number,)) * 20 for number in (0x31, 0x32, 0x33))
INCREMENT = "push0 sload 1 add dup1 push0 sstore selfbalance add push0 mstore 32 push0 return"
FORWARD = f"32 push0 push0 push0 push0 0x{COUNTER.hex()} gas call again: calldatasize @again jumpi 32 push0 return"
LOOP_FOREVER = b"\1"


@pytest.fixture
def state(chain: Any) -> BlockState:
    """Return a state whose counter is at 2."""
    state: BlockState = chain.open().state
    state.set_code(COUNTER, assemble(INCREMENT))
    state.set_code(ROUTER, assemble(FORWARD))
    assert [increment(state), increment(state)] == [1, 2]
    return state


def increment(state: BlockState, data: bytes = b"") -> int:
    """Increment the counter, and return the sum of its value and its balance."""
    state.begin_transaction(frozenset())
    return int.from_bytes(backend.run(state, EvmCall(10**6, 0, SENDER, ROUTER, 0, data, ROUTER)).output)


def increment_and_revert(state: BlockState) -> None:
    checkpoint = state.snapshot()
    increment(state)
    state.revert(checkpoint)


def increment_on_interpreter(state: BlockState) -> None:
    with patch.object(state, "force_interpreter", True):
        increment(state)


def increment_and_time_out(state: BlockState) -> None:
    with patch.multiple(state, deadline=0.0, clock=lambda: 1.0), suppress(OutOfTime):
        increment(state, LOOP_FOREVER)


CHANGES: dict[str, tuple[Callable[[BlockState], object], int]] = {
    "written": (lambda state: state.set_storage(COUNTER, 0, 10), 11),
    "shared result": (lambda state: state.write_slots(COUNTER, [(0, 10)]), 11),
    "replaced": (lambda state: state.replace_storage(COUNTER, {}), 1),
    "reverted": (increment_and_revert, 3),
    "interpreted": (increment_on_interpreter, 4),
    "out of gas": (lambda state: increment(state, LOOP_FOREVER), 3),
    "out of time": (increment_and_time_out, 3),
    "another state": (lambda state: increment(state.copy()), 3),
    "balance": (lambda state: state.set_balance(COUNTER, 100), 103),
    "code": (lambda state: state.set_code(COUNTER, assemble(INCREMENT.replace("1 add", "5 add"))), 7),
    "deleted": (lambda state: state.delete_account(COUNTER), 0),
}


@pytest.mark.parametrize("name", CHANGES)
def test_next_call_sees_the_current_state(state: BlockState, name: str) -> None:
    change, expected = CHANGES[name]
    change(state)
    assert increment(state) == expected


def test_repeated_call_does_not_ask_for_the_contract_or_its_slot(state: BlockState) -> None:
    with (
        patch.object(state, "get_storage", side_effect=AssertionError),
        patch.object(state, "has_empty_storage", wraps=state.has_empty_storage) as asked,
    ):
        assert increment(state) == 3
    assert {each.args for each in asked.call_args_list} == {(ROUTER,)}
