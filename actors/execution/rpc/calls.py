"""`eth_call` and related methods, which execute a message without a transaction in a block's own environment."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from flashblocks.actors.execution.rpc.call_executor import CallExecutor
from flashblocks.actors.execution.rpc.view import ChainView
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.limits import CallLimits
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.execution.errors import CallReverted, InvalidTransaction, OutOfTime
from flashblocks.execution.evm import backend
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.rpc.arguments import (
    LATEST,
    PENDING,
    parse_block_id,
    parse_block_override,
    parse_call_arguments,
    parse_state_overrides,
)
from flashblocks.execution.rpc.calls import call, estimate_gas
from flashblocks.execution.rpc.reverts import revert_error
from flashblocks.execution.rpc.serialization import access_list_json
from flashblocks.execution.state.world import WorldState
from flashblocks.wire.hexadecimal import data, quantity
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

INLINE_S_MAX = 0.01


class RpcCalls:
    """eth_call, eth_estimateGas and eth_createAccessList on one chain view, executed in worker threads.

    With `inline_clock`, a local client's plain call is first tried on the event loop, for `INLINE_S_MAX` by that clock:
    waking a thread takes as long as most calls. The state must never need the event loop to be read, as a fork's does.
    """

    def __init__(
        self,
        view: ChainView,
        executor: CallExecutor,
        limits: CallLimits,
        inline_clock: Callable[[], float] | None = None,
    ) -> None:
        self._inline_clock = inline_clock
        self._view = view
        self._executor = executor
        self._limits = limits

    def methods(self) -> dict[str, Method]:
        """Return the handlers by RPC method name."""
        return {
            "eth_call": self.call,
            "eth_estimateGas": self.estimate_gas,
            "eth_createAccessList": self.create_access_list,
        }

    async def call(
        self, message: Any, block: Any = None, state_overrides: Any = None, block_overrides: Any = None
    ) -> str:
        """eth_call: return the output. A revert is error code 3 with the revert data."""
        header, state = await self._view.state(block)
        result = await self.execute(call, header, state, message, state_overrides, block_overrides)
        if result.error is not None:
            raise revert_error(result.error, result.revert_data)
        return data(result.output)

    async def estimate_gas(
        self, message: Any, block: Any = None, state_overrides: Any = None, block_overrides: Any = None
    ) -> str:
        """eth_estimateGas: estimate on `pending`, the state that a transaction sent now will see.

        `latest` is treated as `pending` too. Libraries send it by default, and an estimate that misses a contract
        deployed 200 ms ago makes the next transaction run out of gas. So does one that finds a contract's work for the
        open block done, if the transaction is in the block after it. The public endpoint is not that kind.
        """
        name = parse_block_id(block, LATEST)
        header, state = await self._view.state_of(PENDING if name == LATEST and not CALLER.get().is_public else name)
        try:
            gas = await self.execute(estimate_gas, header, state, message, state_overrides, block_overrides)
        except CallReverted as reverted:
            raise revert_error(str(reverted), reverted.revert_data) from None
        if (later := self._view.later_header(header)) is not None:
            with suppress(CallReverted, RpcError):
                gas = max(
                    gas, await self.execute(estimate_gas, later, state, message, state_overrides, block_overrides)
                )
        return quantity(gas)

    async def create_access_list(self, message: Any, block: Any = None, state_overrides: Any = None) -> dict[str, Any]:
        """eth_createAccessList: return the state that a message touches, and its gas use with that access list."""
        header, state = await self._view.state(block, LATEST if CALLER.get().is_public else PENDING)
        await load_interpreter()
        from flashblocks.execution.rpc.access_list import create_access_list

        result = await self.execute(create_access_list, header, state, message, state_overrides)
        response = {"accessList": access_list_json(result.access_list), "gasUsed": quantity(result.gas_used)}
        return response if result.error is None else {**response, "error": result.error}

    async def execute(
        self,
        work: Callable[..., Any],
        header: Header,
        state: WorldState,
        message: Any,
        state_overrides: Any,
        block_overrides: Any = None,
        *,
        timeout_s: float | None = None,
    ) -> Any:
        """Run `work` for a message on a block, with the caller's state and block overrides, and return its result.

        With its own `timeout_s`, it always runs in a thread.
        """
        hashes = self._view.block_hashes(header)

        def run(deadline: float, clock: Callable[[], float]) -> Any:
            # Parse in the worker thread: the overrides may be megabytes.
            arguments = parse_call_arguments(message)
            changed = parse_state_overrides(state_overrides)
            header_override = parse_block_override(block_overrides)
            call_header = msgspec.structs.replace(header, **header_override.header)
            arguments["gas"] = min(arguments.get("gas", call_header.gas_limit), self._limits.call_gas_max)
            arguments |= (
                {"blob_base_fee": header_override.blob_base_fee} if header_override.blob_base_fee is not None else {}
            )
            more = {"overrides": changed, "block_hashes": hashes, "deadline": deadline, "clock": clock}
            return work(self._view.spec, call_header, state, **arguments, **more)

        clock = self._inline_clock
        is_plain = timeout_s is None and state_overrides is None
        try:
            if clock is not None and is_plain and self._executor.is_idle and CALLER.get().is_local:
                with suppress(OutOfTime):
                    return run(clock() + INLINE_S_MAX, clock)
            return await run_with_timeout(self._executor, timeout_s or self._limits.call_s_max, run)
        except InvalidTransaction as error:
            raise RpcError(SERVER_ERROR, str(error)) from None


async def load_interpreter() -> None:
    """Import py-evm in a thread unless it is loaded, so that it counts against no call's timeout."""
    if not backend.load_interpreter.cache_info().currsize:
        await asyncio.to_thread(backend.load_interpreter)


async def run_with_timeout[T](
    executor: CallExecutor, timeout_s: float, work: Callable[[float, Callable[[], float]], T]
) -> T:
    """Run `work(deadline, clock)` in a worker thread. On timeout, raise RpcError with geth's message."""
    clock = executor.clock
    try:
        return await executor.run(lambda: work(clock() + timeout_s, clock))
    except OutOfTime:
        raise timeout_error(timeout_s) from None


def timeout_error(timeout_s: float) -> RpcError:
    """Return geth's error for an execution that took longer than `timeout_s`."""
    shown = f"{timeout_s:g}s" if timeout_s >= 1 else f"{timeout_s * 1000:g}ms"
    return RpcError(SERVER_ERROR, f"execution aborted (timeout = {shown})")
