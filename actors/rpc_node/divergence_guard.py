"""The errors with which a `diverged` rpc-node answers, because its blocks are no longer the chain's."""

from collections.abc import Awaitable, Callable
from typing import Any, Final

from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.rpc_node.driver import PendingDriver
from flashblocks.execution.rpc.arguments import parse_block_id
from flashblocks.tracing.event_links import LINK_EVENT_METHOD
from flashblocks.tracing.fault_spans import RECORD_FAULT_METHOD
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

STATUS_METHODS: Final = ("flashblocks_status", "eth_syncing")
STATELESS_METHODS: Final = frozenset(
    {
        *STATUS_METHODS,
        RECORD_FAULT_METHOD,
        LINK_EVENT_METHOD,
        "eth_chainId",
        "eth_uninstallFilter",
        "eth_unsubscribe",
        "net_version",
        "web3_clientVersion",
    }
)
RESCUE_METHODS: Final = frozenset(
    {
        "debug_getRawBlock",
        "debug_getRawHeader",
        "debug_getRawReceipts",
        "eth_getBlockByHash",
        "eth_getBlockByNumber",
        "eth_getHeaderByHash",
        "eth_getHeaderByNumber",
    }
)
"""With these, an operator copies the node's blocks, which may be the last copy."""
DIVERGED: Final = "this node has diverged from the chain; use another node"


class DivergenceGuard:
    """Rejects the calls that a diverged node would answer from replaced blocks."""

    def __init__(self, driver: PendingDriver) -> None:
        self._driver = driver

    def check(self, method: str, params: list[Any], note: str = "") -> None:
        """Raise RpcError if the node has diverged, and may not answer this call."""
        cause = self._driver.describe_divergence()
        if cause and method not in STATELESS_METHODS and not self._is_rescue(method, params):
            raise RpcError(SERVER_ERROR, f"{note}{DIVERGED}. For its operator: {cause}")

    async def run(self, method: str, params: list[Any], handle: Callable[[], Awaitable[Any]]) -> Any:
        """Return the result of `handle`, unless the node has diverged before the call or while it waited."""
        self.check(method, params)
        note = "the transaction may have been sent, but " if method.startswith("eth_send") else ""
        try:
            result = await handle()
        except RpcError:
            self.check(method, params, note)  # a revert or a timeout depends on the blocks too
            raise
        self.check(method, params, note)
        return result

    def _is_rescue(self, method: str, params: list[Any]) -> bool:
        """Return whether a call reads one of the node's sealed blocks by its number or its hash."""
        if method not in RESCUE_METHODS or not params or CALLER.get().is_public:
            return False
        try:
            name = parse_block_id(params[0])
        except WireError:
            return False
        chain = self._driver.chain
        number = name.number if name.hash is None else chain.number_of(name.hash)
        return number is not None and number <= chain.head.number
