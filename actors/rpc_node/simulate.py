"""The `eth_simulateV1` method, which only the rpc-node serves."""

from __future__ import annotations

from typing import Any

from flashblocks.actors.execution.call_executor import CallExecutor
from flashblocks.actors.execution.calls import run_with_timeout
from flashblocks.actors.execution.view import ChainView
from flashblocks.actors.links.jsonrpc.limits import CallLimits
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.rpc_node.simulate import parse_simulation, simulate


class RpcSimulation:
    """Serves `eth_simulateV1` for one rpc-node."""

    def __init__(self, view: ChainView, background: CallExecutor, limits: CallLimits) -> None:
        self._view = view
        self._background = background
        self._limits = limits

    def methods(self) -> dict[str, Method]:
        """Return the RPC handlers by method name."""
        return {"eth_simulateV1": self.simulate}

    async def simulate(self, request: Any, block: Any = None) -> list[dict[str, Any]]:
        """eth_simulateV1: simulate blocks of calls on top of any block, including the pending one."""
        header, state = await self._view.state(block)
        hashes = self._view.chain.ancestor_hashes(header.parent_hash)
        return await run_with_timeout(
            self._background,
            self._limits.call_s_max,
            lambda deadline, clock: simulate(
                self._view.spec,
                header,
                state,
                parse_simulation(request),
                hashes,
                gas_max=self._limits.call_gas_max,
                deadline=deadline,
                clock=clock,
            ),
        )
