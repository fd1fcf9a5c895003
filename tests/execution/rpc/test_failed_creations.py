"""A creation that fails has geth's message in calls, estimates, simulations and traces, on both engines."""

from typing import Any

import orjson
import pytest

from flashblocks.execution.errors import CallReverted, InvalidTransaction
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.rpc.access_list import create_access_list
from flashblocks.execution.rpc.calls import call, estimate_gas
from flashblocks.execution.rpc.tracers.flat_calls import FlatCallTracer
from flashblocks.execution.rpc.tracers.options import parse_trace_options
from flashblocks.execution.rpc.tracers.reexecution import trace_call
from flashblocks.execution.rpc.tracers.size_budget import TraceSizeBudget
from flashblocks.rpc_node.simulate import parse_simulation, simulate
from flashblocks.wire.hexadecimal import data

pytestmark = pytest.mark.usefixtures("each_engine")

CALL_TRACER = parse_trace_options({"tracer": "callTracer"}).create_tracer
TOO_LARGE = "max code size exceeded: code size 24577 limit 24576"
FAILURES = [
    ("24577 push0 return", 6_000_000, TOO_LARGE),
    ("24577 push0 return", 200_000, TOO_LARGE),
    ("24576 push0 return", 200_000, "contract creation code storage out of gas"),
    ("0xef push0 mstore8 1 push0 return", 200_000, "invalid code: must not begin with 0xef"),
    ("0xffffff push0 return", 200_000, "out of gas"),
]


def trace(chain: Any, create_tracer: Any, **message: Any) -> Any:
    budget = TraceSizeBudget(10**6)
    return orjson.loads(orjson.dumps(trace_call(chain.spec, chain.head, chain.state, create_tracer, budget, **message)))


@pytest.mark.parametrize(("source", "gas", "text"), FAILURES)
def test_failed_deployment(chain: Any, source: str, gas: int, text: str) -> None:
    at = chain.spec, chain.head, chain.state
    message: dict[str, Any] = {"data": assemble(source), "gas": gas}
    result = call(*at, **message)
    assert (result.error, result.gas_used, result.revert_data) == (text, gas, b"")
    assert create_access_list(*at, **message).error == text
    with pytest.raises(CallReverted) as caught:
        estimate_gas(*at, **message)
    assert str(caught.value) == (f"gas required exceeds allowance ({gas})" if text == "out of gas" else text)
    request = parse_simulation({"blockStateCalls": [{"calls": [{"input": data(message["data"]), "gas": hex(gas)}]}]})
    assert simulate(*at, request, lambda number: None)[0]["calls"][0]["error"] == {"code": -32015, "message": text}
    top = trace(chain, CALL_TRACER, **message)
    assert (top["error"], top.get("output")) == (text, None)
    (flat,) = trace(chain, lambda budget, _: FlatCallTracer(budget), **message)
    assert flat["error"] == ("Out of gas" if text.endswith("out of gas") else text)


@pytest.mark.parametrize("create", ["{arguments} create", "7 {arguments} create2"])
@pytest.mark.parametrize(("source", "gas", "text"), FAILURES)
def test_failed_creation_by_a_factory(chain: Any, create: str, source: str, gas: int, text: str) -> None:
    initcode = assemble(source)
    arguments = f"{len(initcode)} {32 - len(initcode)} push0"
    factory = assemble(f"{data(initcode)} push0 mstore {create.format(arguments=arguments)}")
    top = trace(chain, CALL_TRACER, data=factory, gas=gas)
    (inner,) = top["calls"]
    assert "error" not in top
    assert (inner["error"], inner["gasUsed"], inner.get("output")) == (text, inner["gas"], None)


def test_largest_contract_and_initcode(chain: Any) -> None:
    at = chain.spec, chain.head, chain.state
    assert len(call(*at, data=assemble("24576 push0 return").ljust(49_152, b"\0")).output) == 24_576
    with pytest.raises(InvalidTransaction, match=r"^max initcode size exceeded: code size 49153 limit 49152$"):
        estimate_gas(*at, data=bytes(49_153))
