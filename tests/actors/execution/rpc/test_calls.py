"""Calls from untrusted clients are bounded by gas, by time, and in memory by what gas pays for."""

import subprocess
import sys
from collections.abc import AsyncIterator
from itertools import count

import pytest

from flashblocks.actors.execution.rpc.call_executor import CallExecutor
from flashblocks.actors.execution.rpc.calls import RpcCalls
from flashblocks.actors.execution.rpc.view import ChainView
from flashblocks.actors.links.jsonrpc.caller import CALLER, Caller
from flashblocks.actors.links.jsonrpc.limits import CallLimits
from flashblocks.wire.jsonrpc import RpcError
from tests.actors.execution.rpc.call_harness import FORGE, CallHarness

LOOP = "0x5b5f56"
CALLS_IN_A_LOOP = "0x5b5f5f5f5f5f73" + "78" * 20 + "5af1505f56"
LOOP_IN_A_CALL = "0x5f5f5f5f5f73" + "78" * 20 + "5af100"


@pytest.fixture
async def timeout_harness() -> AsyncIterator[CallHarness]:
    """A harness with so much gas and so short a timeout that the timeout always ends a loop."""
    harness = CallHarness(call_gas_max=2**62, call_s_max=0.02)
    yield harness
    harness.executor.close()


@pytest.mark.parametrize(
    ("code", "callee"),
    [(LOOP, "0x00"), (CALLS_IN_A_LOOP, "0x5f5f5500"), (LOOP_IN_A_CALL, LOOP)],
    ids=["loop", "calls in a loop", "loop in a call"],
)
@pytest.mark.parametrize("method", ["eth_call", "eth_estimateGas", "eth_createAccessList", "eth_simulateV1"])
async def test_timeout_aborts_infinite_loop(timeout_harness: CallHarness, method: str, code: str, callee: str) -> None:
    with pytest.raises(RpcError, match=r"^execution aborted \(timeout = 20ms\)$") as aborted:
        await timeout_harness.run(method, code, callee)
    assert aborted.value.code == -32000


async def test_gas_is_capped() -> None:
    harness = CallHarness(call_gas_max=100_000)
    with pytest.raises(RpcError, match="out of gas"):
        await harness.run("eth_call", LOOP)
    output = await harness.run("eth_call", "0x5a5f5260205ff3")  # GAS
    assert int(output, 16) == 100_000 - 21_000 - 2
    with pytest.raises(RpcError, match=r"gas required exceeds allowance \(100000\)"):
        await harness.run("eth_estimateGas", LOOP)
    harness.executor.close()


def test_default_limits_match_geth() -> None:
    assert (CallLimits().call_gas_max, CallLimits().call_s_max) == (50_000_000, 5.0)


@pytest.mark.extended
def test_memory_is_not_allocated_before_gas_is_charged() -> None:
    """Runs in a subprocess limited to one gigabyte of memory."""
    subprocess.run([sys.executable, "-P", "-c", LOW_MEMORY_SCRIPT], check=True, timeout=60)


LOW_MEMORY_SCRIPT = """
import asyncio, resource, sys
sys.path.insert(0, ".")
CODES = "0x641fffffffe06000f3", "0x637fffffe06000f3"  # RETURN of 128 GiB, and of 2
from flashblocks.execution.evm import backend
from flashblocks.wire.jsonrpc import RpcError
from tests.actors.execution.rpc.call_harness import CallHarness

async def main():
    port = CallHarness(call_s_max=60.0)
    backend.load_interpreter()  # which takes over where there is no room for the engine
    resource.setrlimit(resource.RLIMIT_AS, (2**30, 2**30))
    for method, code in ((method, code) for method in ("eth_call", "eth_simulateV1") for code in CODES):
        try:
            answer = await port.run(method, code)
            assert answer[0]["calls"][0]["error"]["message"] == "out of gas", answer
        except RpcError as error:
            assert str(error) == "out of gas", error
    port.executor.close()

asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("seconds_per_reading", "is_local", "threads"),
    [(0, True, 0), (1, True, 1), (0, False, 1)],
    ids=["brief", "long", "remote"],
)
async def test_only_a_brief_local_call_stays_on_the_event_loop(monkeypatch, seconds_per_reading, is_local, threads):
    executor = CallExecutor()
    submitted = []
    run = executor.run
    monkeypatch.setattr(executor, "run", lambda work: submitted.append(work) or run(work))
    readings = count(0, seconds_per_reading)
    calls = RpcCalls(ChainView(FORGE.chain()), executor, CallLimits(call_s_max=60), lambda: next(readings))
    CALLER.set(Caller("10.0.0.1", is_local=is_local))
    loop_then_return_7 = {"data": "0x620186a05b600190038060045760075f5260205ff3"}  # init code: 100,000 iterations
    assert int(await calls.call(loop_then_return_7), 16) == 7
    assert len(submitted) == threads
    executor.close()
