"""The test methods of a node that can reach its chain's op-nodes. A development chain extends them."""

from typing import Any, NamedTuple

from flashblocks.actors.execution.rpc.call_executor import CallExecutor
from flashblocks.actors.execution.rpc.calls import RpcCalls
from flashblocks.actors.execution.rpc.reads import RpcReads
from flashblocks.actors.fork.reader import ForkReader
from flashblocks.actors.links.jsonrpc.operator_methods import Operators, restrict_to_operators
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.rpc_node.anvil.accounts import RpcAccounts
from flashblocks.actors.rpc_node.anvil.block_waits import RpcBlockWaits
from flashblocks.actors.rpc_node.anvil.deposit_injector import DepositInjector
from flashblocks.actors.rpc_node.anvil.fork_deposits import ForkDeposits
from flashblocks.actors.rpc_node.anvil.method_table import rejecting_methods, with_aliases
from flashblocks.actors.rpc_node.anvil.node_info import RpcNodeInfo
from flashblocks.actors.rpc_node.anvil.snapshot_file import read_snapshots
from flashblocks.actors.rpc_node.driver import PendingDriver
from flashblocks.actors.rpc_node.keys import RpcKeys
from flashblocks.actors.rpc_node.sender import RpcSender
from flashblocks.actors.rpc_node.settings import Settings
from flashblocks.actors.rpc_node.transaction_filler import FilledTransaction
from flashblocks.actors.rpc_node.view import PreconfView
from flashblocks.rpc_node.sent_transactions import SentTransactions
from flashblocks.wire.keys import Secret


class NodeParts(NamedTuple):
    """The parts of an rpc-node on which its test methods build. `reader` is None unless the chain is a fork."""

    settings: Settings
    secret: Secret | None
    platform: Platform
    driver: PendingDriver
    view: PreconfView
    reader: ForkReader | None
    executor: CallExecutor
    reads: RpcReads
    calls: RpcCalls
    sent: SentTransactions
    sender: RpcSender
    keys: RpcKeys


class AnvilMethods:
    """Impersonation, balances and nonces by ordinary deposits, waits for blocks, and the node's metadata."""

    def __init__(self, node: NodeParts) -> None:
        self._node = node
        fork = None if node.reader is None else ForkDeposits(node.reader, node.view)
        self._injector = DepositInjector(node.settings.deposit_urls, node.secret, node.sender, node.platform, fork)
        self._operators = Operators(node.secret, node.settings.operators)
        self._accounts = RpcAccounts(node.reads, self._injector, self._operators)
        self._snapshots = read_snapshots(node.settings.data_dir)
        self._info = RpcNodeInfo(
            node.view, node.reads, None if node.reader is None else node.reader.file, self._snapshots
        )
        self._waits = RpcBlockWaits(node.driver)

    def methods(self, others: dict[str, Method]) -> dict[str, Method]:
        """Return the node's other handlers with the test methods added, under all of their names."""
        node = self._node
        commands = restrict_to_operators(with_aliases(self._operator_methods()), node.secret, node.settings.operators)
        return self._accounts.wrap_methods(others) | rejecting_methods() | with_aliases(self._methods()) | commands

    async def run(self) -> None:
        """Run the background tasks, if there are any."""

    async def update_addresses(self, settings: Settings) -> None:
        """Use the groups of `settings` from now on."""
        await self._injector.op_nodes.set_urls(settings.deposit_urls)

    async def close(self) -> None:
        """Close the connections."""
        await self._injector.op_nodes.close()

    def _methods(self) -> dict[str, Method]:
        """Return the handlers that any client may call."""
        return {
            **self._node.keys.methods(),
            "eth_accounts": self._list_accounts,
            "eth_requestAccounts": self._list_accounts,
            "eth_sendTransaction": self._send_transaction,
            **self._info.methods(),
            **self._waits.methods(),
        }

    def _operator_methods(self) -> dict[str, Method]:
        return self._accounts.operator_methods() | {"flashblocks_injectDeposit": self._injector.inject_on_l1}

    async def _list_accounts(self) -> list[str]:
        return list(dict.fromkeys([*await self._node.keys.accounts(), *self._accounts.impersonated_accounts()]))

    async def _send_transaction(self, transaction: Any) -> str:
        filled = await self._node.keys.fill(transaction)
        if not self._node.keys.has_key(filled.sender) and self._accounts.can_impersonate(filled.sender):
            return await self._send_impersonated(filled)
        return await self._send_signed(filled)

    async def _send_signed(self, filled: FilledTransaction) -> str:
        return await self._node.keys.send_signed(filled)

    async def _send_impersonated(self, filled: FilledTransaction) -> str:
        await self._accounts.check_impersonated(filled)
        return await self._accounts.send_impersonated(filled)
