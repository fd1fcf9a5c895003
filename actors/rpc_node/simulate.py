"""The `eth_simulateV1` method, which only the rpc-node serves."""

from typing import Any

from flashblocks.actors.execution.rpc.call_executor import CallExecutor
from flashblocks.actors.execution.rpc.calls import run_with_timeout
from flashblocks.actors.execution.rpc.view import ChainView
from flashblocks.actors.links.jsonrpc.limits import CallLimits
from flashblocks.actors.links.jsonrpc.response_budget import Allowance
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.rpc_node.simulate import infer_block_time_s, parse_simulation, simulate
from flashblocks.wire.jsonrpc import RESPONSE_TOO_LARGE, RpcError

SAMPLED_BLOCKS = 8  # for inferring the block time


class RpcSimulation:
    """Serves `eth_simulateV1` for one rpc-node. A `block_time_s` of 0 is inferred from the chain."""

    def __init__(self, view: ChainView, background: CallExecutor, limits: CallLimits, block_time_s: int) -> None:
        self._block_time_s = block_time_s
        self._view = view
        self._background = background
        self._limits = limits

    def methods(self) -> dict[str, Method]:
        """Return the RPC handlers by method name."""
        return {"eth_simulateV1": self.simulate}

    async def simulate(self, request: Any, block: Any = None) -> list[dict[str, Any]]:
        """eth_simulateV1: simulate blocks of calls on top of any block, including the pending one."""
        header, state = await self._view.state(block)
        hashes = self._view.block_hashes(header)
        block_time_s = self._block_time_s or self._infer_block_time_s(header.number)
        allowance = Allowance(self._limits.answer_size_bytes_max)
        total_bytes = 0

        def on_call(size_bytes: int) -> None:
            nonlocal total_bytes
            total_bytes += size_bytes
            if total_bytes > self._limits.answer_size_bytes_max:
                raise RpcError(RESPONSE_TOO_LARGE, "response too large")
            allowance.check(total_bytes)

        return await run_with_timeout(
            self._background,
            self._limits.call_s_max,
            lambda deadline, clock: simulate(
                self._view.spec,
                header,
                state,
                parse_simulation(request),
                hashes,
                block_time_s=block_time_s,
                gas_max=self._limits.call_gas_max,
                deadline=deadline,
                clock=clock,
                on_call=on_call,
            ),
        )

    def _infer_block_time_s(self, number: int) -> int:
        """Infer the block time from the blocks around `number`, except the genesis, which may be much older."""
        chain = self._view.chain
        first = max(chain.genesis_number + 1, number - SAMPLED_BLOCKS // 2)
        blocks = (chain.by_number(each) for each in range(first, first + SAMPLED_BLOCKS))
        return infer_block_time_s([block.header.timestamp for block in blocks if block is not None])
