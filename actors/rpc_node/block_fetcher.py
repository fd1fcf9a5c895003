"""Fetching of sealed blocks and of flashblock execution results from execution clients."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol, TypeVar

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import EXECUTION_RESULT_METHOD, ExecutionPeers, call_batch
from flashblocks.execution.chain.execution_result import EMPTY_RESULT, ExecutionResult
from flashblocks.execution.chain.follower import PayloadFollower
from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.pool.pool import LONG_RUNNING_GAS_MIN
from flashblocks.execution.primitives.header import Block
from flashblocks.rpc_node.actions import BackfillAction
from flashblocks.tracing.logs import Logger
from flashblocks.wire.flashblock import Flashblock
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int

T = TypeVar("T")

BACKFILL_BATCH_BLOCKS = 8
BACKFILL_RESPONSE_S_MAX = 15.0  # full blocks are megabytes, and a busy client is slow
BACKFILL_TRIES_MAX = 4
FORK_DEPTH_BLOCKS_MAX = 64
EXECUTION_RESULT_S_MAX = 0.1  # executing the flashblock locally takes about as long


class EvmThreadRunner(Protocol):
    """Runs a function in the single thread that executes transactions and modifies the chain."""

    def __call__(self, work: Callable[[], T]) -> Awaitable[T]:
        """Run `work` and return its result."""


class BlockFetcher:
    """Fetches and imports sealed blocks, calling `on_imported` for each, oldest first."""

    def __init__(
        self,
        peers: ExecutionPeers,
        follower: PayloadFollower,
        run_in_evm_thread: EvmThreadRunner,
        on_imported: Callable[[Block], None],
        log: Logger,
    ) -> None:
        self._peers = peers
        self._follower = follower
        self._run_in_evm_thread = run_in_evm_thread
        self._on_imported = on_imported
        self._log = log

    async def fetch(self, request: BackfillAction) -> None:
        """Try the execution clients in turn until one has the block range, and import it, oldest first."""
        for url in self._peers.round_robin()[:BACKFILL_TRIES_MAX]:
            try:
                if await self._fetch_from(url, request):
                    return
            except (RpcNoResponse, RpcRejected):
                self._peers.deprioritize(url)
            except (WireError, ExecutionError) as error:
                self._log.warning("backfill returned invalid data", url=url, error=str(error))
                self._peers.deprioritize(url)

    async def fetch_execution_result(self, flashblock: Flashblock) -> ExecutionResult:
        """Fetch the validator's execution result for a flashblock with a long transaction, to avoid re-executing it."""
        if self._follower.max_transaction_gas(flashblock) < LONG_RUNNING_GAS_MIN:
            return EMPTY_RESULT
        position = data(flashblock.payload_id), flashblock.index
        raw = await self._peers.query_all(EXECUTION_RESULT_METHOD, *position, timeout_s=EXECUTION_RESULT_S_MAX)
        try:
            return EMPTY_RESULT if raw is None else ExecutionResult.from_bytes(to_bytes(raw))
        except (ExecutionError, WireError) as error:
            self._log.warning("shared execution result is malformed", error=str(error))
            return EMPTY_RESULT

    async def _fetch_from(self, url: str, request: BackfillAction) -> bool:
        """Fetch and import the range from one execution client, and return whether that succeeded."""
        client = self._peers.client(url)
        last = request.last
        if last is None:
            last = to_int(await client.call("eth_blockNumber"))
            if last < request.first:
                return False
        for start in range(request.first, last + 1, BACKFILL_BATCH_BLOCKS):
            numbers = range(start, min(start + BACKFILL_BATCH_BLOCKS, last + 1))
            calls = [("debug_getRawBlock", (quantity(number),)) for number in numbers]
            responses = await call_batch(client, calls, BACKFILL_RESPONSE_S_MAX)
            for number, response in zip(numbers, responses, strict=True):
                if response is None or response[1] is not None or not isinstance(response[0], str):
                    return False
                block = Block.from_rlp(to_bytes(response[0]))
                if number == request.last and request.tip_hash not in (None, block.hash):
                    return False
                if not await self._import_with_ancestors(url, block):
                    return False
        return True

    async def _import_with_ancestors(self, url: str, block: Block) -> bool:
        """Import a block, preceded by its missing ancestors if it is on another branch.

        Return whether that succeeded.
        """
        branch = [block]
        while await self._run_in_evm_thread(lambda: self._follower.chain.state(branch[-1].header.parent_hash)) is None:
            if await self._run_in_evm_thread(lambda: self._follower.insert_into_chain(branch[-1].header.parent_hash)):
                break
            if len(branch) >= FORK_DEPTH_BLOCKS_MAX:
                return False
            parent_hash = branch[-1].header.parent_hash
            raw = await self._peers.client(url).call("debug_getRawBlock", "0x" + parent_hash.hex())
            parent = Block.from_rlp(to_bytes(raw))
            if parent.hash != parent_hash:
                return False
            branch.append(parent)
        for each in reversed(branch):
            imported = await self._run_in_evm_thread(lambda each=each: self._follower.import_block(each))  # type: ignore[misc]
            if imported.status != "VALID":
                self._log.warning("fetched block is invalid", block=each.header.number, error=imported.error, url=url)
                return False
            self._on_imported(each)
        return True
