"""`debug_trace…` on real blocks: re-execution gives the original results, in any block."""

import asyncio
import threading
from collections.abc import AsyncIterator
from dataclasses import replace
from itertools import count
from typing import Any

import orjson
import pytest

from flashblocks.actors.execution.rpc.call_executor import CallExecutor
from flashblocks.actors.execution.rpc.calls import RpcCalls
from flashblocks.actors.execution.rpc.debug_trace import RpcDebugTrace
from flashblocks.actors.execution.rpc.view import ChainView
from flashblocks.actors.links.jsonrpc.limits import CallLimits
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.chaos.clients import erc20
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.rpc.serialization import receipt_json
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import RpcError
from tests.execution.block_factory import BlockFactory
from tests.support.transactions import balance_of_calldata
from tests.support.waiting import WAIT_S_MAX, until

FORGE = BlockFactory()
ALICE = TEST_ACCOUNTS[0]
BOB = TEST_ACCOUNTS[1]
CALLS = {"tracer": "callTracer"}
CHANGES = {"tracer": "prestateTracer", "tracerConfig": {"diffMode": True}}


def signed(nonce: int, **fields: Any) -> bytes:
    return sign_transaction(
        ALICE.private_key, chain_id=901, nonce=nonce, max_fee_per_gas=10**10, max_priority_fee_per_gas=10**6, **fields
    )


class TraceHarness:
    """The trace handlers on a chain where block 1 deploys a token and block 2 has two token and one ether transfer."""

    def __init__(self, platform: Platform = REAL_PLATFORM, **limits: Any) -> None:
        self.chain: Chain = FORGE.chain()
        self.deploy = signed(0, data=erc20.deployment_code(), gas_limit=erc20.DEPLOY_GAS)
        self.extend([self.deploy])
        self.token = self.chain.head.receipts[-1].contract_address or b""
        moves = [erc20.transfer_calldata(BOB.address, amount) for amount in (5, 7)]
        gas = erc20.TRANSFER_GAS
        self.sent = [signed(1 + at, to=self.token, data=move, gas_limit=gas) for at, move in enumerate(moves)]
        self.sent.append(signed(3, to=BOB.address, value=9))
        self.extend(self.sent)
        self.executor, view = CallExecutor(platform=platform), ChainView(self.chain)
        bounds = CallLimits(**limits)
        self.methods = RpcDebugTrace(view, self.executor, bounds, RpcCalls(view, self.executor, bounds)).methods()

    def extend(self, transactions: list[bytes]) -> None:
        head = self.chain.head
        assert head.state is not None
        sealed = FORGE.seal(head.header, head.state, transactions)
        assert self.chain.import_block(sealed.block).status == "VALID"
        self.chain.set_head(sealed.header.hash)

    async def call(self, method: str, *params: Any) -> Any:
        return orjson.loads(orjson.dumps(await self.methods[method](*params)))


@pytest.fixture
async def harness() -> AsyncIterator[TraceHarness]:
    created = TraceHarness()
    yield created
    created.executor.close()


async def test_block_trace_matches_receipts(harness: TraceHarness) -> None:
    """Every traced transaction, including the deposit, reports the gas and status of its receipt."""
    head = harness.chain.head
    by_number = await harness.call("debug_traceBlockByNumber", "latest", CALLS)
    assert by_number == await harness.call("debug_traceBlockByHash", data(head.hash), CALLS)
    assert [entry["txHash"] for entry in by_number] == [data(tx.hash) for tx in head.transactions]
    for position, entry in enumerate(by_number):
        receipt = receipt_json(head, position)
        trace = entry["result"]
        assert (trace["gasUsed"], trace["from"], trace["to"]) == (receipt["gasUsed"], receipt["from"], receipt["to"])
        single = await harness.call("debug_traceTransaction", entry["txHash"], CALLS)
        assert single == trace
        steps = await harness.call("debug_traceTransaction", entry["txHash"])
        assert (hex(steps["gas"]), steps["failed"]) == (receipt["gasUsed"], receipt["status"] == "0x0")
    assert steps["structLogs"] == []  # the last one is a plain transfer


async def test_prestate_diff_includes_preceding_transactions(harness: TraceHarness) -> None:
    changes = await harness.call("debug_traceTransaction", data(keccak256(harness.sent[1])), CHANGES)
    before, after = (changes[side][data(harness.token)]["storage"].values() for side in ("pre", "post"))
    assert f"0x{5:064x}" in before, "the prestate includes the previous transfer"
    assert f"0x{12:064x}" in after
    assert changes["post"][data(ALICE.address)]["nonce"] == 3


async def test_traces_contract_creation(harness: TraceHarness) -> None:
    trace = await harness.call("debug_traceTransaction", data(keccak256(harness.deploy)), CALLS)
    assert (trace["type"], trace["to"]) == ("CREATE", data(harness.token))
    assert harness.chain.head.state is not None
    code = data(harness.chain.head.state.code(harness.token))
    assert trace["output"] == code
    (flat,) = await harness.call("trace_transaction", data(keccak256(harness.deploy)))
    assert (flat["type"], flat["blockNumber"], flat["transactionPosition"]) == ("create", 1, 1)
    assert flat["result"] == {"address": data(harness.token), "code": code, "gasUsed": trace["gasUsed"]}


async def test_trace_call_at_transaction_index(harness: TraceHarness) -> None:
    message = {"to": data(harness.token), "data": data(balance_of_calldata(BOB.address))}
    for index, balance in ((1, 0), (2, 5), (None, 12)):
        trace = await harness.call("debug_traceCall", message, "latest", {**CALLS, "txIndex": index})
        assert int(trace["output"], 16) == balance
    with pytest.raises(RpcError, match="transaction index 4 out of range"):
        await harness.call("debug_traceCall", message, "latest", {"txIndex": 4})


def slow_platform() -> Platform:
    """Return a platform on which each reading of the clock takes a millisecond, so that time follows the work done."""
    readings = count()
    return replace(REAL_PLATFORM, monotonic=lambda: next(readings) / 1000)


async def test_timeout_and_not_found_errors() -> None:
    harness = TraceHarness(slow_platform())
    loop = {"stateOverrides": {data(BOB.address): {"code": "0x5b5f56"}}, "tracer": "callTracer", "timeout": "100ms"}
    with pytest.raises(RpcError, match=r"execution aborted \(timeout = 100ms\)"):
        await harness.call("debug_traceCall", {"to": data(BOB.address), "gas": "0x2faf080"}, "latest", loop)
    for params, text in (
        (("debug_traceTransaction", "0x" + "77" * 32), "transaction not found"),
        (("debug_traceBlockByNumber", "0x0"), "genesis is not traceable"),
        (("debug_traceBlockByNumber", "0x99"), "block #153 not found"),
    ):
        with pytest.raises(RpcError, match=text) as rejected:
            await harness.call(*params)
        assert rejected.value.code == -32000
    harness.executor.close()


def busy_harness(**limits: Any) -> TraceHarness:
    """Return a harness whose latest block has eight transactions that run out of gas in revm, each after 12 ms."""
    harness = TraceHarness(slow_platform(), **limits)
    harness.extend([signed(4 + at, data=assemble("again: @again jump"), gas_limit=1_500_000) for at in range(8)])
    return harness


@pytest.mark.parametrize("config", [CALLS, CHANGES], ids=["calls", "changes"])
async def test_timeout_applies_to_each_traced_transaction(config: dict[str, Any]) -> None:
    harness = busy_harness()
    enough, too_short = ({**config, "timeout": timeout} for timeout in ("30ms", "5ms"))
    traces = await harness.call("debug_traceBlockByNumber", "latest", enough)
    assert len(traces) == 9
    assert await harness.call("debug_traceTransaction", traces[-1]["txHash"], enough) == traces[-1]["result"]
    for method, target in (("debug_traceBlockByNumber", "latest"), ("debug_traceTransaction", traces[-1]["txHash"])):
        with pytest.raises(RpcError, match=r"execution aborted \(timeout = 5ms\)") as aborted:
            await harness.call(method, target, too_short)
        assert aborted.value.code == -32000
    harness.executor.close()


@pytest.mark.parametrize("timeout", [None, "30ms", "1h"])
async def test_operators_limit_applies_to_the_whole_request(timeout: str | None) -> None:
    harness = busy_harness(trace_s_max=0.06)
    last = data(harness.chain.head.transactions[-1].hash)
    for method, target in (("debug_traceBlockByNumber", "latest"), ("debug_traceTransaction", last)):
        with pytest.raises(RpcError, match=r"execution aborted \(timeout = 60ms\)"):
            await harness.call(method, target, {**CALLS, "timeout": timeout})
    harness.executor.close()


async def test_operators_limit_applies_to_transactions_that_run_no_code() -> None:
    harness = TraceHarness(slow_platform(), trace_s_max=0.01)
    harness.extend([signed(4 + at, to=BOB.address) for at in range(20)])
    with pytest.raises(RpcError, match=r"execution aborted \(timeout = 10ms\)"):
        await harness.call("debug_traceBlockByNumber", "latest", CALLS)
    harness.executor.close()


async def test_oversized_trace_is_aborted() -> None:
    harness = TraceHarness(answer_size_bytes_max=1_000)
    with pytest.raises(RpcError, match="trace too large: more than 1000 bytes") as rejected:
        await harness.call("debug_traceTransaction", data(keccak256(harness.sent[0])))
    assert rejected.value.code == -32003
    harness.executor.close()


@pytest.mark.parametrize("config", [CALLS, CHANGES], ids=["calls", "changes"])
async def test_size_limit_counts_only_the_json_of_finished_transactions(config: dict[str, Any]) -> None:
    async def trace_transfers(size_bytes_max: int) -> Any:
        harness = TraceHarness(answer_size_bytes_max=size_bytes_max)
        harness.extend([signed(4 + at, to=BOB.address) for at in range(20)])
        try:
            return await harness.call("debug_traceBlockByNumber", "latest", config)
        finally:
            harness.executor.close()

    size_bytes = len(orjson.dumps(await trace_transfers(10**6)))
    assert len(await trace_transfers(size_bytes)) == 21
    with pytest.raises(RpcError, match="trace too large"):
        await trace_transfers(size_bytes // 2)


async def test_trace_of_a_block_may_exceed_the_default_limit_on_a_response(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flashblocks.actors.links.jsonrpc.limits.ANSWER_SIZE_BYTES_DEFAULT", 10_000)
    harness = TraceHarness(answer_size_bytes_max=10_000)
    harness.extend([signed(4 + at, to=BOB.address) for at in range(70)])
    assert len(orjson.dumps(await harness.call("debug_traceBlockByNumber", "latest", CALLS))) > 18_000
    harness.extend([signed(74 + at, to=BOB.address) for at in range(120)])
    with pytest.raises(RpcError, match="trace too large: more than 20000 bytes"):
        await harness.call("debug_traceBlockByNumber", "latest", CALLS)
    harness.executor.close()


async def test_tracing_does_not_block_the_event_loop() -> None:
    """The trace's clock stands still until the event loop has run while the trace is executing."""
    reads = 0
    now_s = 0.0

    def clock() -> float:
        nonlocal reads
        assert threading.current_thread() is not threading.main_thread()
        reads += 1
        if reads == 10:
            loop_ran.wait(WAIT_S_MAX)
        return now_s

    loop_ran = threading.Event()
    harness = TraceHarness(replace(REAL_PLATFORM, monotonic=clock))
    spinning = {"stateOverrides": {data(BOB.address): {"code": "0x5b5f56"}}, "tracer": "noopTracer", "timeout": "300ms"}
    call = {"to": data(BOB.address), "gas": "0x2faf080"}
    tracing = asyncio.ensure_future(harness.call("debug_traceCall", call, "latest", spinning))
    await until(lambda: reads == 10, "the trace is executing")
    now_s = 1.0
    loop_ran.set()
    with pytest.raises(RpcError, match="timeout = 300ms"):
        await tracing
    harness.executor.close()
