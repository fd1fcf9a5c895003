"""What the rpc-node reads from execution clients: their heads, sealed blocks and flashblock execution results."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.execution.sync.state_sync import StateSync
from flashblocks.actors.links.jsonrpc.block_fetcher import BlockFetcher
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import (
    EXECUTION_RESULT_METHOD,
    RESPONSE_S_MAX,
    BatchResponse,
    ExecutionPeers,
    call_batch,
)
from flashblocks.actors.rpc_node.local_chain import LocalChain
from flashblocks.execution.chain.execution_result import EMPTY_RESULT, ExecutionResult
from flashblocks.execution.chain.persistence import REWOUND_BELOW_OLDEST_STATE
from flashblocks.execution.chain.sync_pivot import PIVOT_DEPTH_BLOCKS_MIN
from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.primitives.header import Block
from flashblocks.rpc_node.actions import BackfillAction
from flashblocks.rpc_node.events import BlockRef, CanonicalBlockEvent
from flashblocks.rpc_node.protected_blocks import ClientChain
from flashblocks.tracing.logs import Logger
from flashblocks.wire.flashblock import Flashblock
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import PRUNED_HISTORY

CONFIRMING_CLIENTS = 2
BACKFILL_BATCH_BLOCKS = 8
BACKFILL_RESPONSE_S_MAX = 15.0
"""Full blocks are megabytes, and a busy client is slow. The timeout starts lower, as a client may be unreachable."""
BACKFILL_TRIES_MAX = 4
EXECUTION_RESULT_S_MAX = 0.1  # executing the flashblock locally takes about as long


class ClientHeads(NamedTuple):
    """The blocks that one execution client labels `latest`, `safe` and `finalized`."""

    url: str
    latest: BlockRef
    safe: BlockRef | None
    finalized: BlockRef | None


class ClientSync:
    """Polls the execution clients' heads and imports their blocks into the local chain.

    Args:
        on_heads: Called with each response to a poll.
        on_imported: Called for each imported block, oldest first.
        state_sync: None if the node has no store to sync.

    Attributes:
        committed: The newest block that the stream has named as sealed, to which a state sync is verified. One client's
            head is not trusted that far.
    """

    def __init__(
        self,
        peers: ExecutionPeers,
        local: LocalChain,
        on_heads: Callable[[ClientHeads], None],
        on_imported: Callable[[CanonicalBlockEvent], None],
        state_sync: StateSync | None,
        tasks: Tasks,
        log: Logger,
    ) -> None:
        self.committed: BlockRef | None = None
        self._state_sync = state_sync
        self._peers = peers
        self._local = local
        self._on_heads = on_heads
        self._on_imported = on_imported
        self._tasks = tasks
        self._log = log
        self._lowest_request: BackfillAction | None = None  # the running backfill's, or one that waits for it
        self._backfill_timeout_s = RESPONSE_S_MAX

    # Heads

    async def poll_heads(self) -> None:
        """Ask the next few clients for their heads. They rotate, so that none is trusted alone."""
        tags = ["safe", "finalized"]
        await asyncio.gather(*(self._poll_client(url, tags) for url in self._peers.round_robin()[:CONFIRMING_CLIENTS]))

    async def _poll_client(self, url: str, tags: list[str]) -> None:
        if (found := await self._read_head_and_blocks(url, tags)) is not None:
            self._on_heads(ClientHeads(url, found[0], *found[1]))

    async def _read_head_and_blocks(self, url: str, names: list[str]) -> tuple[BlockRef, list[BlockRef | None]] | None:
        """Return a client's head and its blocks with these tags or numbers, or None if it does not respond."""
        calls = [("eth_getBlockByNumber", (name, False)) for name in ("latest", *names)]
        try:
            latest, *others = map(_parse_block_ref, await call_batch(self._peers.client(url), calls))
        except RpcNoResponse, RpcRejected:
            latest = None
        if latest is None:
            self._peers.deprioritize(url)
            return None
        return latest, others

    async def infer_rewind(self) -> None:
        """Release the protected blocks if most clients have left them, and still have the newest one.

        That is the only sign of a rewind while no proxy can announce it. A client that lost its data lacks the block.
        """
        protected = self._local.protected
        urls = self._peers.urls
        block_hash = self._local.chain.canonical_hash(protected.number)
        if block_hash is None or not protected.is_contradicted(urls):
            return

        async def has_left(url: str) -> bool:
            with suppress(RpcNoResponse, RpcRejected):
                return await self._peers.client(url).call("eth_getBlockByHash", data(block_hash), False) is not None
            return False

        if 2 * sum(await asyncio.gather(*(has_left(url) for url in urls if url in protected.contradicting))) > len(
            urls
        ):
            protected.on_rewind(0)

    async def detect_override(self) -> None:
        """Compare the chains of all clients if one contradicts a protected block, and the stream has moved on."""
        protected, committed = self._local.protected, self.committed
        if not protected.contradicting or committed is None or committed.number <= self._local.chain.head.number:
            return
        chains: dict[str, ClientChain] = {}

        async def read_chain(url: str) -> None:
            names = list(map(quantity, protected.heights_to_compare(url, committed)))
            if (found := await self._read_head_and_blocks(url, names)) is not None:
                chains[url] = ClientChain(found[0], *found[1])

        await asyncio.gather(*map(read_chain, self._peers.urls))
        before = protected.number
        protected.on_client_chains(chains, committed)
        if protected.number < before:
            self._log.error("following a leader override, which replaces sealed blocks", above=protected.number)

    # Execution results

    async def fetch_execution_result(self, flashblock: Flashblock) -> ExecutionResult:
        """Fetch the validator's execution result for a flashblock with a long transaction, to avoid re-executing it."""
        if not self._local.is_long_running(flashblock):
            return EMPTY_RESULT
        position = data(flashblock.payload_id), flashblock.index
        raw = await self._peers.query_all(EXECUTION_RESULT_METHOD, *position, timeout_s=EXECUTION_RESULT_S_MAX)
        try:
            return EMPTY_RESULT if raw is None else ExecutionResult.from_bytes(to_bytes(raw))
        except (ExecutionError, WireError) as error:
            self._log.warning("shared execution result is malformed", error=str(error))
            return EMPTY_RESULT

    # Backfill

    def start_backfill(self, request: BackfillAction) -> None:
        """Start importing a block range. While a backfill runs, only the request that begins lowest is kept.

        The running backfill causes such a request when its blocks do not extend the local chain. Others are repeated.
        A request from after a rewind ends the running backfill, whose blocks would be ignored.
        """
        if self._lowest_request is None:
            self._lowest_request = request
            self._tasks.spawn(self._run_backfills(), "backfill")
        elif request.first < self._lowest_request.first or request.rewind_epoch > self._lowest_request.rewind_epoch:
            self._lowest_request = request

    async def _run_backfills(self) -> None:
        while (request := self._lowest_request) is not None:
            await self._backfill(request)
            if self._lowest_request is request:
                self._lowest_request = None

    async def _backfill(self, request: BackfillAction) -> None:
        """Try the execution clients in turn until one has the block range, and import it, oldest first."""
        if not await self._would_jump_to_other_history() and await self._sync_state_if_needed():
            return
        for url in self._peers.round_robin()[:BACKFILL_TRIES_MAX]:
            try:
                if url in self._local.protected.contradicting and await self._has_other_history(url):
                    continue
                if await self._fetch_from(url, request) or await self._leave_deep_fork(url, request):
                    self._backfill_timeout_s = RESPONSE_S_MAX
                    return
            except RpcNoResponse, RpcRejected:
                self._peers.deprioritize(url)
            except (WireError, ExecutionError) as error:
                self._log.warning("backfill returned invalid data", url=url, error=str(error))
                self._peers.deprioritize(url)

    async def _would_jump_to_other_history(self) -> bool:
        """Return whether a state sync, which imports no block in between, could replace protected blocks."""
        behind = 0 if self.committed is None else self.committed.number - self._local.chain.head.number
        if self._local.protected.number and behind > PIVOT_DEPTH_BLOCKS_MIN:
            for url in self._peers.round_robin():
                with suppress(RpcNoResponse, RpcRejected, WireError, ExecutionError):
                    return await self._has_other_history(url)
            return True  # no client has responded, so a sync could not begin either
        return False

    async def _has_other_history(self, url: str) -> bool:
        """Ask a client for the newest protected block, and return whether its chain is known to contradict it."""
        protected = self._local.protected
        if (number := protected.number) and (found := await self._hash_at(url, number)) is not None:
            protected.compare(url, BlockRef(number, found))
        return url in protected.contradicting

    async def _sync_state_if_needed(self) -> bool:
        if self._state_sync is None or self.committed is None:
            return False
        return await self._state_sync.sync_if_needed(self.committed.number, self._committed_hash)

    def _committed_hash(self) -> bytes | None:
        return None if self.committed is None else self.committed.hash

    async def _fetch_from(self, url: str, request: BackfillAction) -> bool:
        """Fetch and import the range from one execution client, and return whether that succeeded."""
        last = request.last
        if last is None:
            last = to_int(await self._peers.client(url).call("eth_blockNumber"))
        elif request.rewind_epoch and await self._hash_at(url, last) != request.tip_hash:
            return False
        numbers = range(request.first, last + 1)
        batches = BlockFetcher(self._peers, url).batches(numbers, BACKFILL_BATCH_BLOCKS, self._backfill_timeout_s)
        timed_out_at = self._peers.group.now() + self._backfill_timeout_s
        try:
            async for batch in batches:
                for block in batch:
                    is_other_tip = block.header.number == request.last and request.tip_hash not in (None, block.hash)
                    if is_other_tip or not await self._import_with_ancestors(url, block, request):
                        return False
                is_outdated = (self._lowest_request or request).rewind_epoch > request.rewind_epoch
                if is_outdated or await self._sync_state_if_needed():
                    break
        except RpcRejected:
            return False
        except RpcNoResponse:
            if self._peers.group.now() >= timed_out_at:  # a refused connection does not call for more time
                self._backfill_timeout_s = min(1.5 * self._backfill_timeout_s, BACKFILL_RESPONSE_S_MAX)
            raise
        return bool(numbers)

    async def _leave_deep_fork(self, url: str, request: BackfillAction) -> bool:
        """Import the first block in which the committed chain differs from the local one. Return whether there is one.

        A node can get onto a discarded branch by copying from a client that has yet to finish a deep rewind.

        Raises:
            StoreCorrupt: If the store lacks the common ancestor's state. The next start then syncs from the clients.
        """
        chain = self._local.chain
        committed = self.committed
        if committed is None:
            return False

        async def differs(number: int) -> bool:
            return await self._hash_at(url, number) not in (None, chain.canonical_hash(number))

        high = min(chain.head.number, committed.number)
        if chain.canonical_hash(high) is None or not await differs(high) or await self._has_other_history(url):
            return False
        if await self._hash_at(url, committed.number) != committed.hash:  # the client is the one on the wrong branch
            return False
        low = min(chain.oldest_state_number(), high)
        if await differs(low):
            if self._local.persistence is None:
                return False
            raise self._local.persistence.request_repair(REWOUND_BELOW_OLDEST_STATE)
        while high - low > 1:
            middle = (low + high) // 2
            if await differs(middle):
                high = middle
            else:
                low = middle
        block = await BlockFetcher(self._peers, url).block(high)
        await self._local.restore_state(block.header.parent_hash)
        return await self._import_with_ancestors(url, block, request)

    async def _hash_at(self, url: str, number: int) -> bytes | None:
        """Return the hash of a client's block, or None if it has pruned the block, which is then final."""
        try:
            (header,) = await BlockFetcher(self._peers, url).headers(number)
        except RpcRejected as error:
            if error.code == PRUNED_HISTORY:
                return None
            raise
        return header.hash

    async def _import_with_ancestors(self, url: str, block: Block, request: BackfillAction) -> bool:
        """Import a block, preceded by its missing ancestors if it is on another branch.

        Return whether that succeeded.
        """

        async def is_known(block_hash: bytes) -> bool:
            return await self._local.can_build_on(block_hash) or block_hash in self._local.chain

        branch = await BlockFetcher(self._peers, url).branch(block, is_known)
        if self._local.protected.compare(url, BlockRef(branch[0].header.number, branch[0].hash)):
            return False
        if not await self._local.can_build_on(branch[0].header.parent_hash):
            return False
        for each in branch:
            imported = await self._local.import_block(each)
            if imported.status != "VALID":
                self._log.warning("fetched block is invalid", block=each.header.number, error=imported.error, url=url)
                return False
            known = self._local.chain.block(each.hash)
            assert known is not None
            hashes = tuple(transaction.hash for transaction in known.transactions)
            parent_hash = each.header.parent_hash
            self._on_imported(CanonicalBlockEvent(known.number, each.hash, parent_hash, hashes, request.rewind_epoch))
        return True


def _parse_block_ref(response: BatchResponse | None) -> BlockRef | None:
    """Return the block in an `eth_getBlockByNumber` response, or None if it has none."""
    block: Any = response[0] if response is not None else None
    try:
        return BlockRef(to_int(block["number"]), to_bytes(block["hash"], 32))
    except WireError, TypeError, KeyError:
        return None
