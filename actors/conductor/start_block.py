"""Checks that the block after which the Raft log starts is on the op-node's chain. Otherwise no block can follow it."""

import asyncio
from contextlib import suppress
from typing import Final

from flashblocks.actors.conductor.op_node_client import OpNodeClient
from flashblocks.actors.conductor.op_node_repair import block_hash_at
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse
from flashblocks.conductor.core import ConductorCore
from flashblocks.tracing.logs import Logger
from flashblocks.wire.hexadecimal import WireError, data

CHECK_INTERVAL_S: Final = 2.0

BlockId = tuple[int, bytes]


class StartBlockCheck:
    """Compares the start block with the op-node's latest status.

    Attributes:
        problems: A sentence with the contradiction and its remedy, if there is one.
    """

    def __init__(
        self, start: BlockId, core: ConductorCore, op_node: OpNodeClient, execution: RpcClient, log: Logger
    ) -> None:
        self.problems: list[str] = []
        self._start = start
        self._core = core
        self._op_node = op_node
        self._execution = execution
        self._log = log

    async def run(self) -> None:
        """Check periodically, until cancelled."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            problem = await self._find_problem()
            if problem and not self.problems:
                self._log.warning("unsuitable configuration", problem=problem)
            self.problems = [problem] if problem else []

    async def _find_problem(self) -> str:
        if self._op_node.other_chain:
            return (
                f"op-node belongs to another chain ({self._op_node.other_chain}); correct --op-node-url, or start the "
                "conductor with an empty data directory and op-node's rollup.json or genesis as --genesis-path"
            )
        genesis = self._op_node.genesis
        head = self._core.op_node_head
        if genesis is None or head is None:
            return ""
        state = self._core.context.raft_status.replicated_state
        is_log_empty = state.head_hash == self._start[1]
        start = state.head if is_log_empty else self._start  # a snapshot keeps the number of an earlier start
        if start[0] < genesis[0] or _contradict(start, genesis):
            found = f"op-node's genesis block is {_format(genesis)}"
        elif not is_log_empty or not (found := await self._compare_with_chain(start, genesis, head)):
            return ""
        return (
            f"the Raft log starts after block {_format(start)}, but {found}; start the conductor with an empty data "
            "directory, op-node's rollup.json and the other conductors' --start-block, or, if none has committed a "
            f"block, start them all with empty data directories and --start-block {_format(head)}"
        )

    async def _compare_with_chain(self, start: BlockId, genesis: BlockId, head: BlockId) -> str:
        """Return what shows that the op-node's chain lacks the start block, or an empty string."""
        if _contradict(start, head):
            return f"op-node's head is {_format(head)}"
        if head[0] < start[0]:
            return f"op-node is only at block {head[0]}, so the start block is wrong unless op-node is still syncing"
        if start not in (genesis, head):
            with suppress(RpcNoResponse, WireError):
                found = await block_hash_at(self._execution, start[0])
                if found is not None and found != start[1]:
                    return f"op-node's chain has {_format((start[0], found))}"
        return ""


def _contradict(one: BlockId, other: BlockId) -> bool:
    """Return whether the two agree in only the number or only the hash."""
    return (one[0] == other[0]) != (one[1] == other[1])


def _format(block: BlockId) -> str:
    return f"{block[0]}:{data(block[1])}"
