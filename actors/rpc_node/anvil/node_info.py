"""The methods with which test tools identify the node."""

from secrets import randbits
from typing import Any

from flashblocks._version import package_version
from flashblocks.actors.execution.rpc.reads import RpcReads
from flashblocks.actors.execution.rpc.view import ChainView
from flashblocks.actors.fork.endpoints import display_names
from flashblocks.actors.fork.reader import ForkFile
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.rpc_node.evm_snapshots import EvmSnapshots
from flashblocks.wire.hexadecimal import data, quantity


class RpcNodeInfo:
    """The node's name and metadata, in anvil's format. `fork` is None on a chain that is not forked."""

    def __init__(self, view: ChainView, reads: RpcReads, fork: ForkFile | None, snapshots: EvmSnapshots) -> None:
        self._snapshots = snapshots
        self._view = view
        self._reads = reads
        self._fork = fork
        self._instance_id = randbits(255)

    def methods(self) -> dict[str, Method]:
        """Return the RPC handlers by method name."""
        return {
            "anvil_metadata": self.metadata,
            "anvil_nodeInfo": self.node_info,
            "anvil_setLoggingEnabled": self.set_logging_enabled,
            "web3_clientVersion": self.client_version,
        }

    async def set_logging_enabled(self, *_: Any) -> None:
        """Accept the call: it controls anvil's console output, which this node does not have."""

    async def client_version(self) -> str:
        """web3_clientVersion. Hardhat's helpers require a name that starts with `anvil` or `hardhat`."""
        return f"anvil-compatible/flashblocks/v{package_version()}"

    async def metadata(self) -> dict[str, Any]:
        """anvil_metadata, hardhat_metadata."""
        head = await self._view.latest()
        snapshots = self._snapshots.blocks()
        return {
            "clientVersion": await self.client_version(),
            "chainId": self._view.spec.chain_id,
            "instanceId": data((self._instance_id + self._snapshots.reset_count).to_bytes(32)),
            "latestBlockNumber": head.number,
            "latestBlockHash": data(head.hash),
            "snapshots": {quantity(key): [block.number, data(block.hash)] for key, block in snapshots.items()},
            **self._forked_network(),
        }

    def _forked_network(self) -> dict[str, Any]:
        fork = self._fork
        if fork is None:
            return {}
        return {
            "forkedNetwork": {
                "chainId": fork.chain_id,
                "forkBlockNumber": fork.number,
                "forkBlockHash": data(fork.hash),
            }
        }

    async def node_info(self) -> dict[str, Any]:
        """anvil_nodeInfo. Foundry reads `network` to enable support for deposit transactions."""
        chain = self._view.chain
        fork = self._fork
        head = await self._view.latest()
        return {
            "currentBlockNumber": head.number,
            "currentBlockTimestamp": head.header.timestamp,
            "currentBlockHash": data(head.hash),
            "hardFork": chain.spec.rules(head.header.timestamp).name,
            "transactionOrder": "fees",
            "environment": {
                "baseFee": quantity(head.header.base_fee_per_gas),
                "chainId": chain.spec.chain_id,
                "gasLimit": quantity(head.header.gas_limit),
                "gasPrice": await self._reads.gas_price(),
            },
            "forkConfig": {
                "forkUrl": next(iter(display_names(fork.urls)), None) if fork else None,
                "forkBlockNumber": fork.number if fork else None,
                "forkRetryBackoff": None,
            },
            "network": "optimism",
        }
