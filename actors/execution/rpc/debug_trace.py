"""The `debug_trace…` methods: re-execute the transactions of any block, including the open one, or trace a call.

Tracing runs in worker threads. The operator's limits on time and size apply to a whole request, and the caller's
`timeout` to each traced transaction. The first request takes a second longer, while py-evm is imported.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import orjson

from flashblocks.actors.execution.rpc.call_executor import CallExecutor
from flashblocks.actors.execution.rpc.calls import RpcCalls, load_interpreter, run_with_timeout, timeout_error
from flashblocks.actors.execution.rpc.view import ChainView
from flashblocks.actors.links.jsonrpc.limits import CallLimits
from flashblocks.actors.links.jsonrpc.response_budget import CLAIM_FACTOR, Allowance, claim_room
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.post_exec import block_refunds
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.arguments import parse_block_id
from flashblocks.execution.rpc.serialization import RpcBlock, receipts_json_bytes
from flashblocks.execution.rpc.tracers.options import TraceOptions, parse_trace_options
from flashblocks.execution.rpc.tracers.size_budget import TraceSizeBudget, TraceTooLarge
from flashblocks.execution.state.world import WorldState
from flashblocks.wire.hexadecimal import data, to_bytes, to_int, to_object
from flashblocks.wire.jsonrpc import RESPONSE_TOO_LARGE, SERVER_ERROR, RpcError

BLOCK_TRACE_SIZE_FACTOR = 2
"""A block's trace may exceed the limit on a response, because the prestate of a full block of swaps does."""


class RpcDebugTrace:
    """debug_traceTransaction, debug_traceCall and debug_traceBlockBy… on one chain view."""

    def __init__(self, view: ChainView, executor: CallExecutor, limits: CallLimits, calls: RpcCalls) -> None:
        self._view = view
        self._executor = executor
        self._limits = limits
        self._calls = calls

    def methods(self) -> dict[str, Method]:
        """Return the handlers by RPC method name."""
        return {
            "debug_traceTransaction": self.transaction,
            "debug_traceCall": self.call,
            "debug_traceBlockByNumber": self.block_by_number,
            "debug_traceBlockByHash": self.block_by_hash,
            "trace_transaction": self.parity_trace,
        }

    async def transaction(self, tx_hash: Any, config: Any = None) -> Any:
        """debug_traceTransaction: trace a sealed or preconfirmed transaction."""
        return await self._trace_transaction(*self._locate(tx_hash), parse_trace_options(config), lambda traces: traces)

    async def parity_trace(self, tx_hash: Any) -> Any:
        """trace_transaction: return Parity's flat list of calls, for `cast trace`."""
        block, position = self._locate(tx_hash)
        where = {
            "blockHash": data(block.hash),
            "blockNumber": block.number,
            "transactionHash": tx_hash,
            "transactionPosition": position,
        }
        return await self._trace_transaction(
            block, position, TraceOptions(_flat_call_tracer, None), lambda calls: [{**call, **where} for call in calls]
        )

    def _locate(self, tx_hash: Any) -> tuple[RpcBlock, int]:
        location = self._view.find_transaction_for_caller(to_bytes(tx_hash, 32, "transaction hash"))
        if location is None:
            raise RpcError(SERVER_ERROR, "transaction not found")
        return location

    async def _trace_transaction(
        self, block: RpcBlock, position: int, options: TraceOptions, shape: Callable[[Any], Any]
    ) -> Any:
        before = block.transactions[: position + 1]
        return await self._trace(block, before, position, options, lambda traces: shape(traces[0]))

    async def block_by_number(self, number: Any, config: Any = None) -> Any:
        """debug_traceBlockByNumber, `pending` included: `[{txHash, result}]`."""
        found = await self._view.find_block(parse_block_id(number))
        if found is None:
            raise RpcError(SERVER_ERROR, f"block #{to_int(number)} not found")
        return await self._trace_block(found, config)

    async def block_by_hash(self, block_hash: Any, config: Any = None) -> Any:
        """debug_traceBlockByHash."""
        found = self._view.chain.block(to_bytes(block_hash, 32, "block hash"))
        if found is None:
            raise RpcError(SERVER_ERROR, f"block {block_hash} not found")
        return await self._trace_block(found, config)

    async def _trace_block(self, block: RpcBlock, config: Any) -> Any:
        def shape(traces: list[Any]) -> Any:
            both = zip(block.transactions, traces, strict=True)
            return [{"txHash": data(tx.hash), "result": result} for tx, result in both]

        return await self._trace(block, block.transactions, 0, parse_trace_options(config), shape)

    async def _trace(
        self,
        block: RpcBlock,
        transactions: tuple[Transaction, ...],
        first: int,
        options: TraceOptions,
        shape: Callable[[list[Any]], Any],
    ) -> Any:
        opened = await self._block_opener(block)
        await load_interpreter()
        size_bytes_max = self._limits.answer_size_bytes_max
        if len(transactions) - first > 1:
            size_bytes_max = min(BLOCK_TRACE_SIZE_FACTOR * size_bytes_max, self._limits.block_answer_size_bytes_max)
        allowance = Allowance(size_bytes_max)

        def work(deadline: float, clock: Callable[[], float]) -> Any:
            from flashblocks.execution.rpc.tracers.reexecution import TransactionTimeout, trace_block

            size_budget = TraceSizeBudget(allowance.size_bytes)
            try:
                traces = trace_block(
                    opened(),
                    transactions,
                    options.create_tracer,
                    size_budget,
                    first=first,
                    deadline=deadline,
                    clock=clock,
                    timeout_s=options.timeout_s,
                )
            except TransactionTimeout:
                raise timeout_error(self._timeout_s(options)) from None
            return _encode_json(shape(traces))

        return await _report_size_error(allowance, run_with_timeout(self._executor, self._limits.trace_s_max, work))

    async def _block_opener(self, block: RpcBlock) -> Callable[[], OpenBlock]:
        """Return a function that opens the block as it was before its first transaction."""
        if block.number == self._view.chain.genesis_number:
            raise RpcError(SERVER_ERROR, "genesis is not traceable")
        parent = self._view.chain.block(block.header.parent_hash)
        if parent is None:
            self._view.check_not_pruned(block.number - 1, block.number - 1)
            raise RpcError(SERVER_ERROR, f"parent {data(block.header.parent_hash)} not found")
        stored = filter(self._view.is_from_disk, (block, parent))  # they stay in memory while the trace is queued
        claim_room(sum(each.listing.size_bytes + receipts_json_bytes(each) for each in stored) // CLAIM_FACTOR)
        state, hashes = await self._view.state_after(parent), self._view.block_hashes(block.header)
        spec = self._view.spec
        refunds = block_refunds([tx.raw for tx in block.transactions])

        def opened() -> OpenBlock:
            working = OpenBlock.from_header(spec, parent.header, block.header, state, block_hashes=hashes)
            working.expect_refunds(refunds)
            return working

        return opened

    async def call(self, message: Any, block: Any = None, config: Any = None) -> Any:
        """debug_traceCall: trace a call after a block or, with `txIndex`, before that transaction of the block."""
        options = parse_trace_options(config)
        more = {} if config is None else to_object(config, "trace config")
        header, state = await self._view.state(block)
        index = more.get("txIndex")
        if index is not None:
            found = await self._view.find_state_block(parse_block_id(block))
            assert found is not None, "the block exists, because its state was found"
            header, state = found.header, await self._state_before(found, to_int(index, "txIndex"))
        await load_interpreter()
        allowance = Allowance(self._limits.answer_size_bytes_max)

        def work(spec: ChainSpec, call_header: Header, call_state: WorldState, **call: Any) -> Any:
            from flashblocks.execution.rpc.tracers.reexecution import trace_call

            size_budget = TraceSizeBudget(allowance.size_bytes)
            return _encode_json(trace_call(spec, call_header, call_state, options.create_tracer, size_budget, **call))

        overrides = more.get("stateOverrides"), more.get("blockOverrides")
        return await _report_size_error(
            allowance, self._calls.execute(work, header, state, message, *overrides, timeout_s=self._timeout_s(options))
        )

    async def _state_before(self, block: RpcBlock, position: int) -> WorldState:
        if position >= len(block.transactions):
            raise RpcError(SERVER_ERROR, f"transaction index {position} out of range for block {data(block.hash)}")
        opened, before = await self._block_opener(block), block.transactions[:position]
        return await run_with_timeout(
            self._executor,
            self._limits.trace_s_max,
            lambda deadline, clock: _state_after(opened(), before, deadline, clock),
        )

    def _timeout_s(self, options: TraceOptions) -> float:
        """Return the time that one transaction or call may take."""
        limit_s = self._limits.trace_s_max
        return limit_s if options.timeout_s is None else min(limit_s, options.timeout_s)


async def _report_size_error(allowance: Allowance, tracing: Awaitable[Any]) -> Any:
    try:
        return await tracing
    except TraceTooLarge as error:
        allowance.check(allowance.size_bytes + 1)
        raise RpcError(RESPONSE_TOO_LARGE, str(error)) from None


def _state_after(
    block: OpenBlock, transactions: Sequence[Transaction], deadline: float, clock: Callable[[], float]
) -> WorldState:
    """Return the state after `transactions`, the first ones of `block`. Raises OutOfTime."""
    for tx in transactions:
        block.append(tx, deadline=deadline, clock=clock)
    return block.state.world_state()


def _flat_call_tracer(size_budget: TraceSizeBudget, _: int) -> Any:
    from flashblocks.execution.rpc.tracers.flat_calls import FlatCallTracer

    return FlatCallTracer(size_budget)


def _encode_json(result: Any) -> orjson.Fragment:
    """Serialize in the worker thread, so that the event loop only copies the bytes."""
    return orjson.Fragment(orjson.dumps(result))
