"""Rebuild pruned states in worker threads. Concurrent requests for the same state share one rebuild."""

import asyncio

from flashblocks.actors.execution.rpc.call_executor import CallExecutor
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.historical_states import HistoricalStates
from flashblocks.execution.chain.store import StoreError
from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.rpc.serialization import RpcBlock
from flashblocks.execution.state.world import WorldState
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError


class HistoricalStateReader:
    """Serves the historical states of one chain to its RPC handlers."""

    def __init__(self, chain: Chain, states: HistoricalStates, executor: CallExecutor) -> None:
        self._chain = chain
        self._states = states
        self._executor = executor
        self.is_archive = states.is_archive
        self._in_progress: dict[bytes, asyncio.Future[WorldState | None]] = {}

    async def state_after(self, block: RpcBlock) -> WorldState:
        """Return the state after the block, rebuilding it if necessary. Raises RpcError."""
        assert isinstance(block, ChainBlock), "an open block always has its state"
        state = self._states.cached(block.hash)
        # If another request's rebuild fails or is cancelled, this request takes over.
        while state is None and (shared := self._in_progress.get(block.hash)) is not None:
            state = await asyncio.shield(shared)
        if state is not None:
            return state
        self._in_progress[block.hash] = asyncio.get_running_loop().create_future()
        try:
            state = await self._executor.run_steps(self._states.rebuild_steps(self._chain, block))
            return state
        except (ExecutionError, StoreError) as error:
            raise RpcError(SERVER_ERROR, str(error)) from None
        finally:
            self._in_progress.pop(block.hash).set_result(state)
