"""Backfill missed blocks from peer execution clients until the client can follow again.

A client that is far behind first syncs the state, and backfills only the blocks after it.
"""

import asyncio
from collections.abc import Sequence

from flashblocks.actors.execution.live_chain import LiveChain
from flashblocks.actors.execution.sync.state_sync import StateSync
from flashblocks.actors.links.jsonrpc.block_fetcher import WALK_BACK_BLOCKS_MAX, BlockFetcher
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import NOT_FOUND, ExecutionPeers
from flashblocks.execution.chain.chain import UnknownBlock
from flashblocks.execution.chain.persistence import REWOUND_BELOW_OLDEST_STATE
from flashblocks.execution.chain.store import StoreError
from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.primitives.header import ZERO_HASH, Block, Header
from flashblocks.wire.bounded_dict import BoundedDict
from flashblocks.wire.engine import ForkchoiceState
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.keys import Secret

BATCH_BLOCKS = 32
ORPHAN_BLOCKS_MAX = 64
LONG_GAP_BLOCKS = 2 * WALK_BACK_BLOCKS_MAX
"""A longer gap is closed from its old end first. Walking back shows op-node no progress, and a failure loses it."""
RETRY_S = 0.5
RETRIES_MAX = 20


class ChainBackfill:
    """Syncs to one target block at a time; the newest request wins, but op-node's go before a flashblock's.

    Stops after `RETRIES_MAX` until the next request.
    """

    def __init__(self, live: LiveChain, peer_urls: Sequence[str], secret: Secret | None) -> None:
        self._live = live
        self._log = live.log
        self.peers = ExecutionPeers(peer_urls, live.platform.rpc_client, live.platform.monotonic)
        self.state_sync = None
        if live.persistence is not None:
            self.state_sync = StateSync(live, live.chain, live.persistence, self.peers, secret, live.log, live.platform)
        self.target_number: int | None = None
        self._target: bytes | None = None
        self._is_target_preferred = False  # op-node has named it, and no attempt at it has failed
        self._unknown_target: bytes | None = None  # a target whose ancestors the only peer lacks too
        self._forkchoice: ForkchoiceState | None = None
        self._orphans = BoundedDict[bytes, Block](ORPHAN_BLOCKS_MAX)
        self._fetcher = BlockFetcher(self.peers, at_hand=self._orphans)
        self._wake = asyncio.Event()

    def request(self, block_hash: bytes, forkchoice: ForkchoiceState | None = None) -> None:
        """Request this block and its ancestors. If `forkchoice` is given, apply it once the block is imported."""
        if forkchoice is not None:
            self._forkchoice = forkchoice
        self._set_target(block_hash, is_preferred=True)

    def request_parent(self, block_hash: bytes) -> None:
        """Request the parent of a flashblock, unless a block that op-node has named is still to be fetched.

        rollup-boost repeats its recent blocks to a restarted client, and keeps retrying the oldest. That block's parent
        is far behind the head, and the peers may have pruned it.
        """
        if self._target is None or not self._is_target_preferred:
            self._set_target(block_hash, is_preferred=False)

    def _set_target(self, block_hash: bytes, *, is_preferred: bool) -> None:
        self._is_target_preferred = is_preferred
        if self._target != block_hash:
            self._target = block_hash
            self._wake.set()

    def add_orphan(self, block: Block) -> None:
        """Keep a block whose parent is missing, so that it need not be fetched, and request its ancestors."""
        self._orphans[block.hash] = block
        self.request(block.hash)

    def on_head_set(self, block_hash: bytes) -> None:
        """Cancel the deferred forkchoice, because a newer one selected a head that is available locally."""
        self._forkchoice = None
        if self._target == block_hash:
            self._target = None

    async def run(self) -> None:
        """Process backfill requests until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            if self.state_sync is not None:
                tasks.create_task(self.state_sync.download_history())
            await self._process_requests()

    async def _process_requests(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            for _ in range(RETRIES_MAX):
                if self._target is None or await self._sync_to(self._target):
                    break
                try:
                    async with asyncio.timeout(RETRY_S):
                        await self._wake.wait()  # a newer target is tried immediately
                    self._wake.clear()
                except TimeoutError:
                    pass
            else:
                self._target = None  # retries exhausted; the next request starts over
            self.target_number = None

    async def close(self) -> None:
        """Close the connections to the peers."""
        await self.peers.close()

    async def _sync_to(self, target: bytes) -> bool:
        """Import all blocks up to `target`. Return False if this attempt failed."""
        try:
            done = await self._import_up_to(target)
        except (RpcRejected, RpcNoResponse, WireError, ExecutionError, StoreError) as error:
            self._log.warning("backfill failed", target=target, error=str(error))
            if self._target == target:
                self._is_target_preferred = False
            if isinstance(error, StoreError):
                self._live.on_store_error(error)
            elif isinstance(error, RpcRejected) and NOT_FOUND in error.message and len(self.peers.urls) == 1:
                self._unknown_target = target
            return False
        if done and self._target == target:
            self._target = None
            self._orphans.clear()
            self._apply_deferred_forkchoice()
        return done

    def _apply_deferred_forkchoice(self) -> None:
        """Apply the forkchoice that op-node sent while its head block was missing."""
        forkchoice = self._forkchoice
        self._forkchoice = None
        if forkchoice is None or self._live.chain.block_in_memory(forkchoice.head) is None:
            return
        known = [each if each in self._live.chain else ZERO_HASH for each in (forkchoice.safe, forkchoice.finalized)]
        try:
            self._live.set_head(forkchoice.head, known[0], known[1])
        except UnknownBlock as error:
            self._log.warning("failed to set the backfilled block as head", error=str(error))

    async def _import_up_to(self, target: bytes) -> bool:
        tip = await self._fetcher.block(target)
        self.target_number = tip.header.number
        if await self._sync_state_if_needed():
            return False  # the target may now be below the head
        if self._live.persistence is not None and await self._forks_below_oldest_state(tip.header):
            self._live.persistence.repair_reason = REWOUND_BELOW_OLDEST_STATE
            return False
        if tip.header.number - self._live.chain.head.number > LONG_GAP_BLOCKS:
            has_imported = await self._import_by_number(tip.header.number - WALK_BACK_BLOCKS_MAX + 1)
            if not has_imported or self._target != target:
                return False  # the blocks below a newer target are more likely at hand
        missing = await self._fetcher.branch(tip, self._has_state)
        oldest = missing[0].header
        if not await self._has_state(oldest.parent_hash) and not await self._import_by_number(oldest.number):
            return False
        for block in missing:
            if not await self._import(block):
                return False
        self._log.info("backfilled", number=tip.header.number, blocks=len(missing))
        return True

    async def _sync_state_if_needed(self) -> bool:
        assert self.target_number is not None
        sync = self.state_sync
        if sync is None:
            return False
        if self._unknown_target is not None and self._unknown_target == self._target:
            # The chain has stopped, and its last blocks are only in the Raft log. op-node imports them once this client
            # has the blocks before them, so the sync cannot be verified against a committed block.
            (head,) = await self._fetcher.headers("latest")
            if head.number < self.target_number:
                return await sync.sync_if_needed(head.number, lambda: self._target and head.hash)
        return await sync.sync_if_needed(self.target_number, lambda: self._target)

    async def _forks_below_oldest_state(self, target: Header) -> bool:
        """Return whether a peer shows that the target descends from none of the local states, after a deep rewind."""
        chain = self._live.chain
        oldest = chain.oldest_state_number()
        if oldest == chain.genesis_number or (target.number > oldest and target.parent_hash in chain):
            return False
        number = min(oldest, target.number)
        own_hash = chain.canonical_hash(number)
        try:  # one peer answers both calls, so the second header is an ancestor of the first
            newer, older = await self._fetcher.headers(target.number, number)
        except RpcRejected:  # the peers have pruned that block, or do not have the target yet
            return False
        return newer.hash == target.hash and own_hash not in (None, older.hash)

    async def _has_state(self, block_hash: bytes) -> bool:
        """Return whether the chain has the state after a block. A followed block may have lost its own ancestors."""
        await self._live.restore_state(block_hash)
        return self._live.executor.insert_into_chain(block_hash) and self._live.chain.state(block_hash) is not None

    async def _import_by_number(self, end: int) -> bool:
        """Import the peers' canonical blocks after the common ancestor and before `end`; False after a state sync."""
        async for batch in self._fetcher.batches(range(await self._first_to_import(end), end), BATCH_BLOCKS):
            for block in batch:
                if not await self._import(block):
                    raise WireError(f"peer block {block.header.number} does not extend the local chain")
            self._advance_head(batch[-1].header)
            if await self._sync_state_if_needed():
                return False
        return True

    def _advance_head(self, header: Header) -> None:
        """Move the head along during a long backfill, because only that frees memory and saves the progress."""
        live = self._live
        chain = live.chain
        if header.number <= chain.head.number:
            return
        ancestors = chain.ancestor_hashes(header.hash)
        labels = [
            each if (number := chain.number_of(each)) is not None and ancestors(number) == each else ZERO_HASH
            for each in (chain.safe_hash, chain.finalized_hash)
        ]
        live.set_head(header.hash, *labels)
        if live.persistence is not None:
            live.persistence.maintain(chain)

    async def _first_to_import(self, end: int) -> int:
        """Return the number after a block shared with the peers, searching back with a doubling stride."""
        chain = self._live.chain
        number = min(chain.head.number, end - 1)
        stride = 1
        while number > chain.earliest_number:
            (peer_header,) = await self._fetcher.headers(number)
            if chain.canonical_hash(number) == peer_header.hash:
                break
            number = max(number - stride, chain.earliest_number)
            stride = stride * 2
        return number + 1

    async def _import(self, block: Block) -> bool:
        imported = await self._live.import_block(block)
        return imported.status == "VALID"
