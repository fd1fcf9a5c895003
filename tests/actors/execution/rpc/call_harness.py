"""The handlers of `eth_call` and related methods on a test chain."""

from typing import Any

from flashblocks.actors.execution.rpc.call_executor import CallExecutor
from flashblocks.actors.execution.rpc.calls import RpcCalls
from flashblocks.actors.execution.rpc.view import ChainView
from flashblocks.actors.links.jsonrpc.limits import CallLimits
from flashblocks.actors.rpc_node.simulate import RpcSimulation
from tests.execution.block_factory import BlockFactory

FORGE = BlockFactory()
CONTRACT = "0x" + "77" * 20
OTHER = "0x" + "78" * 20
ALL_GAS = hex(2**64 - 1)


class CallHarness:
    """The call and simulation handlers of an RPC port, without a server."""

    def __init__(self, **limits: Any) -> None:
        self.executor = CallExecutor()
        view = ChainView(FORGE.chain())
        self.limits = CallLimits(**limits)
        calls = RpcCalls(view, self.executor, self.limits).methods()
        self.methods = calls | RpcSimulation(view, self.executor, self.limits, block_time_s=2).methods()

    async def run(self, method: str, code: str, callee: str = "0x00") -> Any:
        """Execute `code` with the largest possible gas limit."""
        message = {"to": CONTRACT, "gas": ALL_GAS}
        accounts = {CONTRACT: {"code": code}, OTHER: {"code": callee}}
        if method == "eth_simulateV1":
            block = {"stateOverrides": accounts, "calls": [{"to": CONTRACT}], "blockOverrides": {"gasLimit": ALL_GAS}}
            return await self.methods[method]({"blockStateCalls": [block]})
        return await self.methods[method](message, "latest", accounts)
