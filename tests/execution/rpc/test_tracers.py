"""Tracers match geth 1.17.2's responses to the same `debug_traceCall`, with the gas costs in force since Cancun."""

import json
from typing import Any

import orjson
import pytest

from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.rpc.arguments import parse_state_overrides
from flashblocks.execution.rpc.tracers.flat_calls import FlatCallTracer
from flashblocks.execution.rpc.tracers.options import parse_trace_options
from flashblocks.execution.rpc.tracers.reexecution import trace_call
from flashblocks.execution.rpc.tracers.size_budget import TraceSizeBudget, TraceTooLarge
from flashblocks.wire.hexadecimal import WireError, to_bytes
from tests.execution.block_factory import BlockFactory
from tests.execution.traces import agreed_trace, tracer

BLOCK_FACTORY = BlockFactory()
CALLER, CONTRACT, OTHER = (f"0x{number:040x}" for number in (0xCC, 0xAA, 0xBB))
WORD = {number: f"0x{number:064x}" for number in (0, 5, 42)}
CODE = "0x60055f55602a5f5fa15f5f5f5f5f60bb61fffff150602a5f5260205ff3"  # stores, logs, calls OTHER, returns 42
REVERTS = "0x60015ffd"
CODE_HASHES = {
    CODE: "0xf5eed5220ea811b52616b82c5c874ecb0d8e1a54803245431be363047e6fc9cd",
    REVERTS: "0x3404ef7967afaaf294634416d11ebe0827babbd838570193d88b093ca0cf0da9",
}


def encoded_trace(
    config: Any = None, *, code: str = CODE, other: str = REVERTS, gas: int = 100_000, budget: int = 10**6
) -> bytes:
    accounts = parse_state_overrides({CONTRACT: {"code": code}, OTHER: {"code": other}, CALLER: {"balance": "0x64"}})
    trace = trace_call(
        BLOCK_FACTORY.spec,
        BLOCK_FACTORY.block.header,
        BLOCK_FACTORY.state,
        config if callable(config) else parse_trace_options(config).create_tracer,
        TraceSizeBudget(budget),
        gas=gas,
        sender=to_bytes(CALLER),
        to=to_bytes(CONTRACT),
        value=1,
        overrides=accounts,
    )
    return orjson.dumps(trace)


def run_trace(config: Any = None, **options: Any) -> Any:
    return json.loads(encoded_trace(config, **options))


def test_struct_logger_matches_geth() -> None:
    trace = run_trace()
    steps = trace.pop("structLogs")
    assert trace == {"gas": 46504, "failed": False, "returnValue": WORD[42]}
    assert len(steps) == 25
    assert steps[2] == {
        "pc": 3,
        "op": "SSTORE",
        "gas": 78995,
        "gasCost": 22100,
        "depth": 1,
        "stack": ["0x5", "0x0"],
        "storage": {WORD[0]: WORD[5]},
    }
    call = {"pc": 19, "op": "CALL", "gas": 56122, "gasCost": 55286, "depth": 1}
    assert steps[14] == {**call, "stack": ["0x0", "0x0", "0x0", "0x0", "0x0", "0xbb", "0xffff"]}
    assert steps[15] == {"pc": 0, "op": "PUSH1", "gas": 52686, "gasCost": 3, "depth": 2, "stack": []}
    assert steps[-1] == {"pc": 28, "op": "RETURN", "gas": 53496, "gasCost": 0, "depth": 1, "stack": ["0x20", "0x0"]}


def test_struct_logger_options() -> None:
    config = {"disableStack": True, "disableStorage": True, "enableMemory": True, "enableReturnData": True, "limit": 24}
    steps = run_trace(config)["structLogs"]
    assert len(steps) == 24
    assert not any("stack" in step or "storage" in step for step in steps)
    assert steps[-1]["memory"] == [WORD[42]]
    assert steps[18]["returnData"] == "0x00"


def test_call_tracer_matches_geth() -> None:
    inner = {
        "type": "CALL",
        "from": CONTRACT,
        "to": OTHER,
        "value": "0x0",
        "gas": "0xcdce",
        "gasUsed": "0x8",
        "input": "0x",
        "output": "0x00",
        "error": "execution reverted",
    }
    outer = {"type": "CALL", "from": CALLER, "to": CONTRACT, "value": "0x1", "gas": "0x186a0", "gasUsed": "0xb5a8"}
    outer |= {"input": "0x", "output": WORD[42]}
    log = {"address": CONTRACT, "topics": [WORD[42]], "data": "0x", "index": "0x0", "position": "0x0"}
    with_log = run_trace({"tracer": "callTracer", "tracerConfig": {"withLog": True}})
    assert with_log == {**outer, "calls": [inner], "logs": [log]}
    assert run_trace({"tracer": "callTracer", "tracerConfig": {"onlyTopCall": True}}) == outer


def test_flat_call_tracer_matches_geth() -> None:
    """The output matches geth's flatCallTracer, with Parity's error messages."""
    action = {"callType": "call", "from": CALLER, "to": CONTRACT, "gas": "0x186a0", "input": "0x", "value": "0x1"}
    below = {"callType": "call", "from": CONTRACT, "to": OTHER, "gas": "0xcdce", "input": "0x", "value": "0x0"}
    assert run_trace(lambda budget, _: FlatCallTracer(budget)) == [
        {"type": "call", "action": action, "subtraces": 1, "traceAddress": []}
        | {"result": {"gasUsed": "0xb5a8", "output": WORD[42]}},
        {"type": "call", "action": below, "subtraces": 0, "traceAddress": [0]}
        | {"error": "Reverted", "result": {"gasUsed": "0x8", "output": "0x00"}},
    ]


def test_call_tracer_handles_maximum_call_depth() -> None:
    recursive = "0x" + assemble("push0 push0 push0 push0 push0 address gas call").hex()
    encoded = encoded_trace({"tracer": "callTracer"}, code=recursive, gas=2**40)
    trace = json.loads(encoded)
    depth = 1
    while "calls" in trace:
        (trace,) = trace["calls"]
        depth += 1
    assert (depth, trace["error"]) == (1026, "max call depth exceeded")


@pytest.mark.parametrize(
    ("source", "gas", "step", "error"),
    [
        ("add", 30_000, {"gasCost": 3, "error": "stack underflow (0 <=> 2)"}, "stack underflow (0 <=> 2)"),
        ("0xffffff mload", 30_000, {"gasCost": 538445830, "error": "out of gas"}, "out of gas"),
        (
            "0xffffffffffffffffffffff mload",
            30_000,
            {"gasCost": 3, "error": "gas uint64 overflow"},
            "gas uint64 overflow",
        ),
        ("1 push0 sstore", 30_000, {"gasCost": 22100, "error": "out of gas"}, "out of gas"),
        (
            "push0 push0 push0 push0 0xee gas staticcall",
            22_000,
            {"gasCost": 100, "error": "out of gas: out of gas"},
            None,
        ),
        ("1 push0 push0 returndatacopy", 30_000, {"gasCost": 9}, "return data out of bounds"),
        ("invalid", 30_000, {"gasCost": 0}, "invalid opcode: INVALID"),
    ],
)
def test_failing_instruction_cost_and_error_match_geth(
    source: str, gas: int, step: dict[str, Any], error: str | None
) -> None:
    """Like op-geth, report what the instruction would have cost and why it failed."""
    code = "0x" + assemble(source).hex()
    last = run_trace(code=code, gas=gas)["structLogs"][-1]
    assert {name: last[name] for name in ("gasCost", "error") if name in last} == step
    assert run_trace({"tracer": "callTracer"}, code=code, gas=gas)["error"] == (error or step["error"])


def account(code: str, **more: Any) -> dict[str, Any]:
    return {"balance": "0x0", "code": code, "codeHash": CODE_HASHES[code], **more}


def test_prestate_tracer_matches_geth() -> None:
    trace = run_trace({"tracer": "prestateTracer"})
    assert {address: trace[address] for address in (CONTRACT, OTHER, CALLER)} == {
        CONTRACT: account(CODE, storage={WORD[0]: WORD[0]}),
        OTHER: account(REVERTS),
        CALLER: {"balance": "0x64"},
    }
    assert run_trace({"tracer": "prestateTracer", "tracerConfig": {"diffMode": True}}) == {
        "pre": {CONTRACT: account(CODE), CALLER: {"balance": "0x64"}},
        "post": {
            CONTRACT: {"balance": "0x1", "storage": {WORD[0]: WORD[5]}},
            CALLER: {"balance": "0x63", "nonce": 1},
        },
    }


def test_trace_size_budget_limits_memory() -> None:
    """Each call has a megabyte of input, so the gas would pay for gigabytes of trace."""
    code = assemble("again: push0 push0 0x100000 push0 push0 0xbb gas call pop @again jump")
    for config in ({"tracer": "callTracer"}, {"enableMemory": True}):
        with pytest.raises(TraceTooLarge, match="trace too large: more than 10000000 bytes"):
            run_trace(config, code="0x" + code.hex(), other="0x", gas=50_000_000, budget=10**7)


@pytest.mark.parametrize(
    "config",
    [
        {"tracer": "{step: function() {}}"},
        {"timeout": "soon"},
        {"timeout": 5},
        {"timeout": "9" * 1_000_000},  # must be rejected by length: parsing it would take hours
        {"tracer": {"a": 1}},
        {"tracerConfig": []},
        {"disableStack": "yes"},
        {"tracer": "prestateTracer", "tracerConfig": {"diffMode": True, "includeEmpty": True}},
        "callTracer",
    ],
)
def test_rejects_invalid_trace_options(config: Any) -> None:
    with pytest.raises(WireError):
        parse_trace_options(config)


def test_parses_go_duration_timeouts() -> None:
    assert [parse_trace_options({"timeout": given}).timeout_s for given in ("300ms", "1m30s", "2h")] == [0.3, 90, 7200]


CALLS = {
    "calls": "push0 push0 5 push0 1 0xbb 50000 call push0 push0 push0 push0 push0 0xbb 50000 callcode add",
    "other kinds": "push0 push0 33 push0 0xbb 50000 delegatecall push0 push0 5 push0 4 50000 staticcall",
    "empty account and precompiles": "push0 push0 push0 push0 1 0x99 50000 call push0 push0 5 push0 2 50000 staticcall",
    "creations": "0x69600160005260206000f3 push0 mstore 10 22 1 create 3 10 22 push0 create2",
    "a creation that reverts": "0x60205ffd push0 mstore 4 28 push0 create",
    "logs between calls": "1 push0 push0 log1 push0 push0 push0 push0 push0 0xbb 50000 call 2 push0 push0 log1",
}
LOGGING = "0x" + assemble("3 4 push0 push0 log2 callvalue push0 mstore 32 push0 return").hex()


DELEGATING = "0xef0100" + CALLER[2:]


@pytest.mark.parametrize("other", [LOGGING, REVERTS, DELEGATING], ids=["logging", "reverting", "delegating"])
@pytest.mark.parametrize("source", CALLS.values(), ids=CALLS)
def test_revm_call_trace_matches_interpreter(source: str, other: str) -> None:
    code = "0x" + assemble(source).hex()
    trace = agreed_trace(
        lambda create_tracer, _: run_trace(create_tracer, code=code, other=other, gas=500_000),
        tracer("callTracer", withLog=True),
    )
    assert json.loads(trace)["calls"]
