"""State sync: a client far behind downloads a recent state instead of executing every block, then the skipped blocks.

The logic is in `state_download`, `sync_pivot` and `history_download` of `flashblocks.execution.chain`. This module
decides when to sync, chooses the peers and retries.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Protocol

from flashblocks.actors.execution.sync.sync_server import (
    BLOCKS_METHOD,
    INFO_METHOD,
    PIVOT_METHOD,
    STATE_METHOD,
    PeerInfo,
    pack,
    unpack,
)
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import ExecutionPeers
from flashblocks.actors.links.platform import Platform
from flashblocks.execution.chain.chain import Chain, HeadChange
from flashblocks.execution.chain.history_download import HistoryDownload, verify_blocks
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.execution.chain.state_download import DownloadProgress, StateDownload
from flashblocks.execution.chain.store import StoredBlock, StoreError
from flashblocks.execution.chain.sync_pivot import PIVOT_DEPTH_BLOCKS_MIN, PivotOffer, install_pivot
from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.primitives.header import Header
from flashblocks.tracing.logs import Logger
from flashblocks.wire.hexadecimal import WireError, data, quantity
from flashblocks.wire.keys import Secret

FAR_BLOCKS_MIN = 512
FAR_BLOCKS_MAX = 8_192
"""A client syncs if it lacks more blocks than it has, within these bounds, or if no peer has its next block."""
PEER_LAG_BLOCKS_MAX = 64
OVERLAP_BLOCKS_MIN = 32  # between two peers' ranges, because a backfill fetches each batch from a single peer
INFO_S_MAX = 1.0
RESPONSE_S_MAX = 8.0  # below the 10 s without progress after which op-node imports the blocks itself
RETRY_S = 1.0
REPLAY_RECHECK_S = 10.0
IDLE_ROUNDS_MAX = 3
ARCHIVE_WAIT_S = 30.0  # for a silent peer that may have the blocks that the others have pruned
HISTORY_RETRY_S = 5.0
HISTORY_PAUSE_RATIO = 2
SEQUENCING_PAUSE_RATIO = 20
"""The history download sleeps this many times as long as a chunk took."""
CHECKPOINT_POLL_S = 0.02

DURING_STATE_SYNC = "during-state-sync"
PEER_ERRORS = (RpcRejected, RpcNoResponse, WireError, ExecutionError)


class SyncingClient(Protocol):
    """The owner of the chain that is synced."""

    def is_sequencing(self) -> bool:
        """Return whether the client is building blocks."""

    async def run_in_chain_thread[T](self, work: Callable[[], T]) -> T:
        """Run `work` in the thread that changes the chain."""

    async def jump_to(self, pivot: Header, install: Callable[[], HeadChange]) -> None:
        """Drop all work on the old head, and run `install` in the thread that changes the chain."""


class StateSync:
    """Syncs one client from its peers. An unpruned archive needs every state, and syncs only as a last resort."""

    def __init__(
        self,
        client: SyncingClient,
        chain: Chain,
        persistence: ChainPersistence,
        peers: ExecutionPeers,
        secret: Secret | None,
        log: Logger,
        platform: Platform,
    ) -> None:
        self.progress: DownloadProgress | None = None
        """Set while a state is being downloaded."""
        self._client = client
        self._chain = chain
        self._persistence = persistence
        self._log = log
        self._platform = platform
        self._peers = peers
        self._secret = secret
        self._failures = Counter[str]()
        self._check_at_s = float("-inf")
        self._pruned_since_s: float | None = None
        self._history = HistoryDownload(persistence, chain)
        self._missing_blocks = self._history.missing_blocks()
        self._peers_earliest = 0  # blocks below it are known to be pruned everywhere
        self._pivot_number: int | None = None
        self._synced = asyncio.Event()
        self._write_lock = asyncio.Lock()

    def describe(self) -> dict[str, Any]:
        """Return the fields of `flashblocks_status`."""
        obtainable = self._chain.earliest_number - self._peers_earliest
        return {
            "state_sync_percent": None if self.progress is None else self.progress.percent,
            "state_sync_bytes": None if self.progress is None else self.progress.size_bytes,
            "state_sync_block": self._pivot_number,
            "missing_history_blocks": max(0, min(self._missing_blocks or 0, obtainable)),
        }

    # State

    async def sync_if_needed(self, highest: int, anchor: Callable[[], bytes | None]) -> bool:
        """Sync the state if that is better than executing the blocks up to `highest`. Return whether the head moved.

        Args:
            anchor: Returns the hash of the newest committed block, or None if the sync is no longer wanted.

        Raises:
            StoreError: If the disk fails. What was downloaded is kept.
        """
        if highest - self._chain.head.number <= PIVOT_DEPTH_BLOCKS_MIN:
            self._pruned_since_s = None
            return False
        if self._platform.monotonic() < self._check_at_s:
            return False
        peers = await self._ask_peers()
        next_number = max(self._chain.head.number, self._chain.genesis_number + 1)
        ahead = [info for info in peers.values() if info.head > self._chain.head.number]  # others may be empty too
        can_replay = _have_blocks_from(ahead, next_number)
        try:
            is_needed = bool(ahead) and self._should_sync(highest, len(peers), can_replay)
            return is_needed and await self._sync(highest, anchor, peers)
        finally:
            self.progress = None
            self._check_at_s = self._platform.monotonic() + (REPLAY_RECHECK_S if can_replay else RETRY_S)

    def _should_sync(self, highest: int, responses: int, can_replay: bool) -> bool:
        retention = self._persistence.files.retention
        needs_every_state = retention.archive and not retention.keep_blocks
        if can_replay:
            self._pruned_since_s = None
            head = self._chain.head.number
            far_blocks = min(max(head - self._chain.genesis_number, FAR_BLOCKS_MIN), FAR_BLOCKS_MAX)
            return not needs_every_state and highest - head > far_blocks
        now = self._platform.monotonic()
        if self._pruned_since_s is None:
            self._pruned_since_s = now
        is_certain = responses == len(self._peers.urls)
        return not needs_every_state or is_certain or now - self._pruned_since_s >= ARCHIVE_WAIT_S

    async def _sync(self, highest: int, anchor: Callable[[], bytes | None], peers: dict[str, PeerInfo]) -> bool:
        """Try the peers in turn, until the state is complete or they have made no progress for a few rounds."""
        progress = self.progress = DownloadProgress()
        idle_rounds = 0
        async with self._without_checkpoints():
            while idle_rounds < IDLE_ROUNDS_MAX:
                size_before = progress.size_bytes
                for url in [url for url, info in peers.items() if info.head >= highest - PEER_LAG_BLOCKS_MAX]:
                    if (anchor_hash := anchor()) is None:
                        return False
                    try:
                        return await self._sync_from(url, anchor_hash, progress)
                    except PEER_ERRORS as error:
                        self._failures[url] += 1
                        self._log.warning("state sync failed; trying another peer", url=url, error=str(error))
                idle_rounds = idle_rounds + 1 if progress.size_bytes == size_before else 0
                await asyncio.sleep(RETRY_S)
                peers = await self._ask_peers()
        return False

    async def _sync_from(self, url: str, anchor_hash: bytes, progress: DownloadProgress) -> bool:
        offers = await self._call(url, list[PivotOffer], PIVOT_METHOD, data(anchor_hash))
        if not offers:
            raise WireError(f"the peer has no state below block 0x{anchor_hash.hex()}")
        pivot = await asyncio.to_thread(offers[0].verify, anchor_hash)
        self._log.info("downloading the state", block=pivot.number, url=url)
        download = StateDownload(self._persistence.files, pivot.state_root, progress)
        while request := await asyncio.to_thread(download.next_request):
            if progress.nodes:
                self._persistence.on_step(DURING_STATE_SYNC)
            chunk = await self._call(url, list[bytes], STATE_METHOD, pack(request))
            if not chunk:
                raise WireError(f"the peer no longer has the state of block {pivot.number}")
            await asyncio.to_thread(download.receive, chunk)
        if pivot.number <= self._chain.head.number:  # op-node has imported the blocks meanwhile
            return False
        install = partial(install_pivot, self._persistence, self._chain, offers[0], download.version)
        await self._client.jump_to(pivot, install)
        self._pivot_number = pivot.number
        self._missing_blocks = await self._client.run_in_chain_thread(self._history.missing_blocks)
        self._synced.set()
        self._log.info("synced the state", block=pivot.number, nodes=progress.nodes, size_bytes=progress.size_bytes)
        return True

    # History

    async def download_history(self) -> None:
        """Download the blocks that syncs have skipped, until cancelled."""
        while True:
            self._synced.clear()
            if self._missing_blocks is None:
                await self._synced.wait()
            peers = await self._ask_peers()
            is_certain = len(peers) == len(self._peers.urls) or self._persistence.files.retention.keep_blocks
            self._peers_earliest = min((info.earliest for info in peers.values()), default=0) if is_certain else 0
            for url, info in peers.items():
                try:
                    while self._missing_blocks is not None and await self._download_blocks(url, info):
                        pass
                except PEER_ERRORS as error:
                    self._failures[url] += 1
                    self._log.warning("history download failed; trying another peer", url=url, error=str(error))
                except StoreError as error:
                    self._log.warning("failed to store old blocks", error=str(error))
                    break
            if self._missing_blocks is not None:
                await asyncio.sleep(HISTORY_RETRY_S)

    async def _download_blocks(self, url: str, info: PeerInfo) -> bool:
        """Download and store one chunk of blocks, or end the download. Return whether the peer may have more."""
        run = self._client.run_in_chain_thread
        began = self._platform.monotonic()
        count, block_hash = await run(lambda: (self._history.missing_blocks(), self._history.next_hash()))
        self._missing_blocks = count
        blocks = []
        if count:
            if info.earliest >= self._chain.earliest_number:
                return False
            chunk = await self._call(url, list[StoredBlock], BLOCKS_METHOD, data(block_hash), quantity(count))
            blocks = await asyncio.to_thread(verify_blocks, chunk[:count], block_hash)
            if not blocks:
                return False
        took_s = self._platform.monotonic() - began
        async with self._without_checkpoints():
            if await run(self._history.next_hash) == block_hash:  # otherwise a sync or pruning came in between
                commit = await run(partial(self._history.append, blocks) if blocks else self._history.finish)
                await asyncio.to_thread(commit)
            self._missing_blocks = await run(self._history.missing_blocks)
        if self._missing_blocks is None:
            self._log.info("downloaded the history", earliest=self._chain.earliest_number)
        await asyncio.sleep(took_s * (SEQUENCING_PAUSE_RATIO if self._client.is_sequencing() else HISTORY_PAUSE_RATIO))
        return True

    # Peers and the store

    async def _ask_peers(self) -> dict[str, PeerInfo]:
        """Return the peers that respond, best first: few failures, not sequencing, and otherwise in random order."""
        urls = self._peers.urls
        calls = (self._call(url, PeerInfo, INFO_METHOD, timeout_s=INFO_S_MAX) for url in urls)
        ranked = []
        for url, info in zip(urls, await asyncio.gather(*calls, return_exceptions=True), strict=True):
            if isinstance(info, PeerInfo):
                ranked.append((self._failures[url], info.sequencing, self._platform.random_float(), url, info))
            elif not isinstance(info, PEER_ERRORS):
                raise info
            elif isinstance(info, RpcRejected) and not self._failures[url]:
                self._failures[url] += 1
                self._log.warning("peer does not serve state sync", url=url, error=str(info))
        return {url: info for *_, url, info in sorted(ranked)}

    async def _call[T](
        self, url: str, kind: type[T], method: str, *params: str, timeout_s: float = RESPONSE_S_MAX
    ) -> T:
        client = self._peers.signing_client(url, self._secret)
        return unpack(await client.call(method, *params, timeout_s=timeout_s), kind)

    @asynccontextmanager
    async def _without_checkpoints(self) -> AsyncIterator[None]:
        """Wait for a checkpoint that is due or being written, and then be the only writer of the database."""
        async with self._write_lock:
            try:
                suspend = partial(self._persistence.suspend, self._chain)
                while not await self._client.run_in_chain_thread(suspend):  # noqa: ASYNC110  another thread writes it
                    await asyncio.sleep(CHECKPOINT_POLL_S)
                yield
            finally:
                self._persistence.is_suspended = False


def _have_blocks_from(peers: Sequence[PeerInfo], number: int) -> bool:
    """Return whether the peers have every block from `number` to the newest head among them.

    A peer that is nearly as far behind as this client, such as the other client of its group, does not suffice.
    """
    if not peers:
        return False
    newest = max(peers, key=lambda info: info.head)
    needed_head = min(newest.head, newest.earliest + OVERLAP_BLOCKS_MIN)
    return any(info.earliest <= number and info.head >= needed_head for info in peers)
