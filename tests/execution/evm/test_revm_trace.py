"""revm traces every outcome of a call by itself, and its traces are the interpreter's, byte for byte."""

import json
from collections.abc import Iterator
from functools import partial
from itertools import product
from typing import Any
from unittest.mock import Mock

import orjson
import pytest

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.evm import opcodes as op
from flashblocks.execution.evm.assembler import OPCODES, assemble
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.rlp import encode
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.execution.rpc.calls import AccountOverride
from flashblocks.execution.rpc.tracers.options import TracerFactory
from flashblocks.execution.rpc.tracers.reexecution import trace_block, trace_call
from flashblocks.execution.rpc.tracers.size_budget import TraceSizeBudget, TraceTooLarge
from flashblocks.execution.state.code import Code
from flashblocks.execution.state.world import Account
from flashblocks.wire.hexadecimal import data
from tests.execution.conftest import Chain
from tests.execution.traces import (
    CALLS,
    DIFF,
    PRESTATE,
    TRACERS,
    Run,
    agreed_trace,
    trace_in_interpreter,
    trace_in_revm,
    tracer,
)
from tests.support.transactions import sign_authorization

CHAIN = Chain.new()
OUTER, INNER, THIRD, DELEGATING, RICH = (number.to_bytes(20) for number in (0xAA, 0xBB, 0xCC, 0xDD, 0xEE))
WORD_MAX = 2**256 - 1
LOG = "7 push0 push0 log1"
INSTRUCTIONS_WITH_SEVERAL_CHECKS = (
    "call callcode delegatecall staticcall create create2 selfdestruct return revert sload sstore tload tstore "
    "log0 log1 log4 balance extcodesize extcodehash extcodecopy returndatacopy calldatacopy codecopy mcopy "
    "mload mstore mstore8 keccak256 exp jump jumpi"
)


def call_to(target: int, *, gas: int = 50_000, value: int = 0, size: int = 0) -> str:
    return f"push0 push0 {size} push0 {value} {target} {gas} call"


def create(initcode: str, *, value: int = 0, salt: int | None = None) -> str:
    code = assemble(initcode)
    arguments = f"{len(code)} {32 - len(code)} {value}"
    return f"0x{code.hex()} push0 mstore " + (f"{arguments} create" if salt is None else f"{salt} {arguments} create2")


def nested(code: bytes, *, gas: int, is_static: bool = False, chain: Chain = CHAIN, **inner: Any) -> Run:
    """Return a call of a contract that logs, calls `code` with `gas`, and logs again."""
    call = f"push0 push0 push0 push0 0xbb {gas} staticcall" if is_static else call_to(0xBB, gas=gas)
    overrides = {
        OUTER: AccountOverride(code=assemble(f"{LOG} {call} {LOG}")),
        INNER: AccountOverride(code=code, balance=5, state_diff={1: 9}, **inner),
        THIRD: AccountOverride(code=assemble(f"2 sload {LOG} 32 push0 return")),
        DELEGATING: AccountOverride(code=b"\xef\x01\x00" + THIRD),
        RICH: AccountOverride(balance=WORD_MAX),
    }
    return partial(trace_call, chain.spec, chain.head, chain.state, gas=2 * gas + 50_000, to=OUTER, overrides=overrides)


def errors(call: dict[str, Any]) -> Iterator[str]:
    if "error" in call:
        yield call["error"]
    for child in call.get("calls", ()):
        yield from errors(child)


OUTCOMES = [
    (f"{LOG} {call_to(0xCC)} 3 1 sstore {call_to(0xDD)} {LOG}", 200_000, None),
    (f"{call_to(0xCC)} 3 1 sstore 1 push0 revert", 200_000, "execution reverted"),
    ("0xcc balance 0xdd extcodesize 0x99 extcodehash 1 push0 push0 0x98 extcodecopy", 20_000, None),
    (f"0xdd balance {call_to(0xDD)}", 20_000, None),
    (f"{LOG} again: @again jump", 1_000, "out of gas"),
    ("1 sload 2 sload", 3_000, "out of gas"),
    ("0xcc balance", 2_000, "out of gas"),
    ("1 2 sstore", 20_000, "out of gas"),
    ("1 sload 1 1 sstore", 4_000, "out of gas: not enough gas for reentrancy sentry"),
    ("0xffffff mload", 20_000, "out of gas"),
    (f"{2**40} mload", 20_000, "out of gas: gas uint64 overflow"),
    (f"{2**64} mload", 20_000, "gas uint64 overflow"),
    (call_to(0xCC), 2_000, "out of gas: out of gas"),
    (call_to(0xDD), 4_000, "out of gas: out of gas"),
    (call_to(0x99, value=1), 20_000, "out of gas: out of gas"),
    (call_to(0xCC, value=6), 20_000, "insufficient balance for transfer"),
    (call_to(0x99, value=6), 50_000, "insufficient balance for transfer"),
    ("invalid", 100, "invalid opcode: INVALID"),
    ("1 jump", 100, "invalid jump destination"),
    (f"1 {WORD_MAX} jumpi", 100, "invalid jump destination"),
    ("4 jump 0x5b5b", 100, "invalid opcode: JUMP"),
    ("1 2 0xcc 4 5 call", 20_000, "stack underflow (5 <=> 7)"),
    ("1 dup2", 100, "stack underflow (1 <=> 2)"),
    ("push0 log0", 100, "stack underflow (1 <=> 2)"),
    ("push0 " * 1_025, 20_000, "stack limit reached 1024 (1023)"),
    (f"{call_to(0xCC)} 32 1 push0 returndatacopy", 20_000, "return data out of bounds"),
    (f"{call_to(0xCC)} 32 push0 0xffffff returndatacopy", 20_000, "out of gas"),
    (call_to(2, gas=10), 20_000, "out of gas"),
    (call_to(1, gas=10), 20_000, "out of gas"),
    (call_to(9, size=5), 20_000, "blake2f: input must be 213 bytes"),
    (call_to(8, size=5), 100_000, "ecPairing: input length is not a valid number of pairs"),
    (call_to(10, size=192), 100_000, "mismatched versioned hash"),
    (create("1 1 sstore 1 push0 return", value=1), 200_000, None),
    (create("1 push0 revert"), 100_000, "execution reverted"),
    (create("invalid"), 100_000, "invalid opcode: INVALID"),
    (create("stop", value=6), 100_000, "insufficient balance for transfer"),
    (create("stop", salt=1) + " " + create("stop", salt=1), 200_000, "contract address collision"),
    (create("0xef push0 mstore8 1 push0 return"), 100_000, "invalid code: must not begin with 0xef"),
    (create("1000 push0 return"), 100_000, "contract creation code storage out of gas"),
    (create("24577 push0 return"), 6_000_000, "max code size exceeded: code size 24577 limit 24576"),
    ("49153 push0 push0 create", 100_000, "out of gas: max initcode size exceeded: code size 49153 limit 49152"),
    (f"{LOG} 0x99 selfdestruct", 50_000, None),
    ("address selfdestruct", 50_000, None),
    ("0x99 selfdestruct", 20_000, "out of gas"),
    (create("1 1 sstore 0x99 selfdestruct", value=2), 200_000, None),
    (create("address selfdestruct", value=2) + " push0 push0 revert", 200_000, "execution reverted"),
]
STATIC_OUTCOMES = [
    ("1 2 sstore", "out of gas: write protection"),
    (call_to(0x99, value=1), "out of gas: write protection"),
    ("0x99 selfdestruct", "out of gas: write protection"),
    ("1 2 tstore", "write protection"),
    (LOG, "write protection"),
    (create("stop"), "write protection"),
    ("create", "stack underflow (0 <=> 3)"),
]


@pytest.mark.parametrize(
    ("source", "gas", "error", "is_static"),
    [(*each, False) for each in OUTCOMES] + [(source, 100_000, error, True) for source, error in STATIC_OUTCOMES],
    ids=lambda value: str(value)[:40],
)
def test_outcome(source: str, gas: int, error: str | None, is_static: bool) -> None:
    run = nested(assemble(source), gas=gas, is_static=is_static)
    traces = {create_tracer: agreed_trace(run, create_tracer) for create_tracer in TRACERS}
    assert list(errors(json.loads(traces[CALLS]))) == ([] if error is None else [error])


def test_comparison_finds_a_difference() -> None:
    traces = [nested(assemble(source), gas=100)(CALLS, TraceSizeBudget(10**6)) for source in ("add", "invalid")]
    with pytest.raises(AssertionError):
        agreed_trace(Mock(side_effect=traces), CALLS)


def test_invalid_curve_point() -> None:
    trace = agreed_trace(nested(assemble(f"1 push0 mstore {call_to(6, size=128)}"), gas=20_000), CALLS)
    assert len(list(errors(json.loads(trace)))) == 1


def test_colliding_account_is_not_in_the_prestate() -> None:
    taken = keccak256(encode([INNER, b""]))[12:]
    chain = Chain.new({taken: Account(1, 1, Code.from_bytes(b""), None)})
    run = nested(assemble(create("stop")), gas=100_000, chain=chain)
    assert b"contract address collision" in agreed_trace(run, CALLS)
    assert data(taken) not in json.loads(agreed_trace(run, PRESTATE))


@pytest.mark.extended
def test_call_depth() -> None:
    run = nested(assemble("push0 push0 push0 push0 push0 address gas call"), gas=2**40)
    assert agreed_trace(run, CALLS).count(b"max call depth exceeded") == 1


@pytest.mark.parametrize(
    ("source", "inner"),
    [(call_to(0xEE, value=1), {}), (create("stop"), {"nonce": 2**64 - 1})],
    ids=["balance", "nonce"],
)
def test_overflow_of_an_edited_account_is_left_to_the_interpreter(source: str, inner: dict[str, int]) -> None:
    run = nested(assemble(source), gas=100_000, **inner)
    for create_tracer in TRACERS:
        assert orjson.dumps(run(create_tracer, TraceSizeBudget(10**6))) == trace_in_interpreter(run, create_tracer)


def test_omitted_calls_take_no_room_in_the_trace() -> None:
    run = nested(assemble(f"again: {call_to(0x99, size=1 << 18)} pop @again jump"), gas=170_000)
    with pytest.raises(TraceTooLarge):
        run(CALLS, TraceSizeBudget(25_000_000))
    for create_tracer in (tracer("callTracer", onlyTopCall=True), PRESTATE):
        assert len(trace_in_revm(run, create_tracer)) < 2_000


def code_with_stack(stack: list[int], opcode: int) -> bytes:
    return b"".join(bytes((op.PUSH32,)) + word.to_bytes(32) for word in stack) + bytes((opcode,))


@pytest.mark.release
@pytest.mark.parametrize("name", INSTRUCTIONS_WITH_SEVERAL_CHECKS.split())
def test_instruction_with_several_checks_fails_alike(name: str) -> None:
    stacks = [[], [1], [1] * 2, [1] * 3, [0xCC] * 6, [0xCC] * 7, [0] * 7, [2**33] * 7, [2**40] * 7, [WORD_MAX] * 7]
    for stack, gas, is_static in product(stacks, (0, 99, 400, 2_400, 6_000, 60_000), (False, True)):
        run = nested(code_with_stack(stack, OPCODES[name]), gas=3 * len(stack) + gas, is_static=is_static)
        agreed_trace(run, CALLS)
        agreed_trace(run, PRESTATE)


@pytest.mark.release
@pytest.mark.parametrize("forks", [{}, {"karst_time": 0, "jovian_time": 0}], ids=["isthmus", "karst"])
def test_every_opcode_fails_alike_for_lack_of_gas_or_stack(forks: dict[str, Any]) -> None:
    chain = Chain.new(**forks)
    for opcode, (height, gas) in product(range(256), [(0, 0), (0, 4), (1, 99), (2, 99), (17, 1), (1_024, 99)]):
        code = bytes((op.PUSH0,)) * height + bytes((opcode,))
        agreed_trace(nested(code, gas=2 * height + gas, chain=chain), CALLS)


def test_block_with_deposits_and_delegations() -> None:
    """Each transaction sees the storage that the earlier ones left, which revm keeps between them."""
    counter = assemble(f"1 sload 1 add 1 sstore {LOG} calldatasize @fail jumpi stop fail: invalid")
    chain = Chain.new({OUTER: Account(1, 0, Code.from_bytes(counter), None)})
    authority = TEST_ACCOUNTS[1]
    delegation = sign_authorization(authority.private_key, chain.spec.chain_id, OUTER, 0)
    gas = {"gas_limit": 200_000}
    raws = [
        chain.deposit(THIRD, OUTER, 0, mint=5, value=2),
        chain.deposit(THIRD, OUTER, 1, data=b"\1"),
        chain.deposit(THIRD, OUTER, 2, value=100),
        chain.deposit(THIRD, None, 3, data=assemble("caller selfdestruct"), value=1),
        chain.send(0, OUTER, **gas),
        chain.send(0, authority.address, kind=4, authorization_list=[delegation], **gas),
        chain.send(0, authority.address, data=b"\1", **gas),
        chain.send(0, None, data=assemble("2000 push0 return"), **gas),
        chain.send(0, (9).to_bytes(20), **gas),
        chain.send(0, INNER, value=1),
        chain.send(0, OUTER, **gas),
    ]
    transactions = [decode_transaction(raw) for raw in raws]

    def run(create_tracer: TracerFactory, budget: TraceSizeBudget) -> Any:
        return trace_block(chain.open(), transactions, create_tracer, budget, deadline=1, clock=lambda: 0)

    traces = {create_tracer: json.loads(agreed_trace(run, create_tracer)) for create_tracer in TRACERS}
    invalid = "invalid opcode: INVALID"
    assert {position: call["error"] for position, call in enumerate(traces[CALLS]) if "error" in call} == {
        1: invalid,
        2: "failed deposit transaction",
        6: invalid,
        7: "contract creation code storage out of gas",
        8: "blake2f: input must be 213 bytes",
    }
    assert traces[DIFF][-1]["post"][data(OUTER)] == {"storage": {f"0x{1:064x}": f"0x{3:064x}"}}
