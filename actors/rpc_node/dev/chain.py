"""Assembles what a development chain's rpc-node has beyond any other."""

import asyncio
from typing import Any

from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.rpc_node.anvil.method_table import by_caller
from flashblocks.actors.rpc_node.anvil.methods import AnvilMethods, NodeParts
from flashblocks.actors.rpc_node.dev.clock import RpcClock
from flashblocks.actors.rpc_node.dev.cluster_queues import ClusterQueues
from flashblocks.actors.rpc_node.dev.miner import RpcMiner
from flashblocks.actors.rpc_node.dev.pool import RpcPool
from flashblocks.actors.rpc_node.dev.rewind import RpcRewind
from flashblocks.actors.rpc_node.dev.sealer import Sealer
from flashblocks.actors.rpc_node.dev.state import RpcState
from flashblocks.actors.rpc_node.dev.state_dump import RpcStateDump
from flashblocks.actors.rpc_node.settings import Settings
from flashblocks.actors.rpc_node.transaction_filler import FilledTransaction
from flashblocks.wire.hexadecimal import to_object
from flashblocks.wire.jsonrpc import INVALID_PARAMS, RpcError


class DevChain(AnvilMethods):
    """Adds automine, the clock, snapshots, state edits and the pool methods. Without op-nodes, only snapshots."""

    def __init__(self, node: NodeParts, sealer: Sealer) -> None:
        super().__init__(node)
        self._sealer = self._injector.sealer = sealer
        self._queues = ClusterQueues(node)
        self._rewind = RpcRewind(node, self._queues, sealer, self._snapshots, self._accounts)
        self._clock = RpcClock(node.driver, sealer, self._rewind.replace_empty_block)
        self._miner = RpcMiner(node, self._queues, sealer, self._clock)
        self._pool = RpcPool(node.view, node.reads, node.sent, self._queues, sealer)

    async def run(self) -> None:
        """Send the seal requests until cancelled."""
        await self._sealer.tasks.wait()

    async def update_addresses(self, settings: Settings) -> None:
        """Use the groups of `settings` from now on."""
        await super().update_addresses(settings)
        await self._sealer.set_urls(settings)
        await self._queues.set_urls(settings)
        await self._rewind.conductors.set_urls(settings.conductor_urls)

    async def close(self) -> None:
        """Close the connections."""
        await asyncio.gather(
            super().close(), self._sealer.close(), self._queues.close(), self._rewind.conductors.close()
        )

    def _methods(self) -> dict[str, Method]:
        if not self._injector.op_nodes:
            return {}
        mining = by_caller(self._operators, self._miner.mining_methods(), self._waits.methods())
        return super()._methods() | mining | self._miner.methods() | self._pool.methods()

    def _operator_methods(self) -> dict[str, Method]:
        node = self._node
        if not self._injector.op_nodes:
            return self._rewind.operator_methods()
        methods = {
            **super()._operator_methods(),
            **self._rewind.operator_methods(),
            **self._clock.operator_methods(),
            **self._pool.operator_methods(),
            **RpcStateDump(node.view, node.executor, self._miner, node.settings.genesis_path).operator_methods(),
            "eth_sendUnsignedTransaction": self._send_unsigned,
        }
        if node.settings.state_edits and node.view.spec.is_dev_chain:
            methods |= RpcState(node.reads, node.calls, self._injector, self._miner).operator_methods()
        return methods

    async def _send_signed(self, filled: FilledTransaction) -> str:
        return await self._miner.send_and_seal(filled)

    async def _send_impersonated(self, filled: FilledTransaction) -> str:
        await self._miner.preconfirm_accepted()  # as with automine, earlier transactions run first
        await self._accounts.check_impersonated(filled)
        return await self._accounts.send_impersonated(filled, self._clock.take_for_deposits)

    async def _send_unsigned(self, transaction: Any) -> str:
        if to_object(transaction, "transaction").get("from") is None:
            raise RpcError(INVALID_PARAMS, "from: an unsigned transaction needs a sender")
        return await self._send_impersonated(await self._node.keys.fill(transaction))
