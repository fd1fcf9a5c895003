"""Sealing on demand: requests to a development chain's op-nodes and builders, and waits for their blocks.

The rpc-node does not know the leader, so it asks every group, and repeats a request until its own chain shows the
result. A request names an absolute height or time (`wire.seal_request`), so a failover neither loses nor doubles it.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, nullcontext
from typing import Any

import msgspec

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.client_list import ClientList
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.rpc_node.driver import PendingDriver
from flashblocks.actors.rpc_node.settings import Settings
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.rpc.serialization import RpcBlock, block_time_ms
from flashblocks.rpc_node.chain_updates import (
    BlockInvalidated,
    ChainRewound,
    ChainUpdate,
    FlashblockAppended,
    HeadChanged,
)
from flashblocks.rpc_node.events import BlockRef
from flashblocks.rpc_node.next_block import next_header
from flashblocks.rpc_node.requested_time import RequestedTime
from flashblocks.wire.hexadecimal import data, to_bytes, to_int
from flashblocks.wire.jsonrpc import METHOD_NOT_FOUND, SERVER_ERROR, RpcError
from flashblocks.wire.keys import Secret
from flashblocks.wire.payload_id import era_for_rewind_count
from flashblocks.wire.seal_request import FLUSH_METHOD, ON_DEMAND_PREFIX, REPEAT_S, SEAL_METHOD, SealRequest

BLOCK_STEP_S = 1  # from a block that was sealed on demand to the next
RESPONSE_S_MAX = 1.0
STALL_S_MAX = 30.0
"""How long a call waits while the chain does not change."""
DEPOSIT_BLOCKS_MAX = 3  # a deposit that takes longer is queued only at an op-node that is not the leader
INCLUSION_FLASHBLOCKS_MAX = 25
"""Flashblocks after which a transaction is no longer awaited. By then the ingress has sent it again."""
JUMP_FLASHBLOCKS_MAX = 100  # after which a leader that has not changed the time never will


class Sealer:
    """Has blocks sealed ahead of their slots, and waits until this node has them.

    Attributes:
        requested_time: The change of the clock that the next transaction or mined block applies.
    """

    def __init__(
        self, settings: Settings, driver: PendingDriver, jwt_secret: Secret | None, platform: Platform
    ) -> None:
        def connect(url: str) -> RpcClient:
            return platform.rpc_client(url, jwt_secret=jwt_secret, timeout_s=RESPONSE_S_MAX)

        self.requested_time = RequestedTime()
        self.tasks = Tasks()
        self._driver = driver
        self._chain = driver.chain
        self._clients = {
            SEAL_METHOD: ClientList(settings.deposit_urls, connect),
            FLUSH_METHOD: ClientList(settings.execution_urls, connect),
        }
        self._without_method: set[str] = set()  # the URLs of fallback ELs and of external binaries
        self._has_own_clients = settings.state_edits  # an external client cannot build a single flashblock
        self._sealed_for_read = -1
        self._last_request: SealRequest | None = None
        self._leader_head: tuple[int, BlockRef] | None = None  # the era and the head in the latest response
        self._changed = asyncio.Event()
        driver.listeners.append(self._on_update)

    async def close(self) -> None:
        """Stop sending and close the connections."""
        await self.tasks.close()
        await asyncio.gather(*(clients.close() for clients in self._clients.values()))

    async def set_urls(self, settings: Settings) -> None:
        """Ask these groups from now on."""
        await self._clients[SEAL_METHOD].set_urls(settings.deposit_urls)
        await self._clients[FLUSH_METHOD].set_urls(settings.execution_urls)

    @property
    def has_subsecond_blocks(self) -> bool:
        """Whether blocks are single flashblocks, so that none is ever published while it is open."""
        return block_time_ms(self._chain.head) is not None

    @property
    def _builds_on_demand(self) -> bool:
        """Whether a block that is requested before it opens is built as a single flashblock."""
        return self._has_own_clients and not self.has_subsecond_blocks

    @property
    def _next_era(self) -> int:
        return era_for_rewind_count(self._driver.era + 1)

    @property
    def is_paused(self) -> bool:
        """Whether the leader, as far as this node knows, waits for a request before it opens the next block."""
        head = self._chain.head
        last = self._last_request
        if last is None or (last.era, last.number) != (self._driver.era, head.number):
            return False
        return self._driver.pending() is None and not last.covers(head.number + 1, head.header.timestamp)

    def newest_block(self) -> RpcBlock:
        """Return the open block, or the head if none is open."""
        return self._driver.pending() or self._chain.head

    def requested_timestamp(self) -> int:
        """Return the timestamp that a client has requested for the next block, or 0."""
        return self.requested_time.next_timestamp(self._chain.head, self._driver.pending())

    def next_header(self, newest: RpcBlock | None = None) -> Header:
        """Return the number, time and fees of the block that a transaction sent now will be in."""
        return next_header(self._chain.spec, newest or self.newest_block(), BLOCK_STEP_S, self.requested_timestamp())

    def seal_for_read(self, number: int) -> None:
        """Ask once for a block that a client's read waits for."""
        self._sealed_for_read = number
        self._request(SealRequest(era=self._driver.era, number=number))

    def on_raw_sent(self, tx_hash: bytes) -> None:
        """Have a transaction published now if it follows such a read: its client sends one transaction at a time."""
        if self.is_paused:
            self.open_block()
        if self._sealed_for_read == self._chain.head.number:
            self._broadcast(FLUSH_METHOD, data(tx_hash))

    def open_block(self, timestamp: int = 0) -> None:
        """End the leader's pause after a seal on demand, so that the next block opens, at `timestamp` if given."""
        if self._driver.pending() is None and not self.has_subsecond_blocks:
            self._request(self.request_for(max(timestamp, self._chain.head.header.timestamp + BLOCK_STEP_S)))

    def request_block_for(self, tx_hash: bytes) -> int:
        """Request the next block for a transaction that is about to be sent, and return its number.

        The leader starts the block while the transaction is on its way. Return 0 if the leader has not paused.
        """
        if not self.is_paused or not self._builds_on_demand:
            return 0
        number = self._chain.head.number + 1
        self._request(SealRequest(era=self._driver.era, number=number, single_flashblock=True, required_tx=tx_hash))
        return number

    async def wait_until_sealed_or_open(self, number: int) -> None:
        """Wait until a requested block is sealed, or the leader has opened an ordinary block in its place."""

        def is_sealed_or_open() -> bool:
            pending = self._driver.pending()
            is_open = pending is not None and not pending.header.parent_beacon_root.startswith(ON_DEMAND_PREFIX)
            return is_open or self._chain.head.number >= number

        await self.wait_until(is_sealed_or_open)

    async def seal_through(self, number: int, timestamp: int = 0, interval_s: int = 0) -> None:
        """Seal the blocks up to this height. With `timestamp`, they are `interval_s` apart and end at that time."""
        if self._chain.head.number >= number:
            return
        request = SealRequest(
            era=0, number=number, timestamp=timestamp, interval_s=interval_s, single_flashblock=self._has_own_clients
        )
        with self._requesting(request):
            await self.wait_until(lambda: self._chain.head.number >= number)

    async def seal_open_block(self) -> None:
        """Seal the open block if it has more than its L1 attributes, so that the head has every receipt."""
        pending = self._driver.pending()
        if pending is not None and pending.transaction_count > 1:
            await self.seal_through(pending.number)
        await self._driver.wait_until_published()  # a block's transactions are found just before it is the head

    async def seal_at(self, timestamp: int) -> None:
        """Seal the blocks before this time, and one that has it."""
        pending = self._driver.pending()
        is_too_early = pending is not None and pending.header.timestamp < timestamp
        await self.seal_through(self._chain.head.number + 1 + is_too_early, timestamp)
        if self._chain.head.header.timestamp < timestamp:  # the leader had just opened a block
            await self.seal_through((await self.advance_to(timestamp)).number)

    async def advance_to(self, timestamp: int) -> RpcBlock:
        """Seal the blocks before this time, and return the newest block once it has that time or a later one."""
        if all(client.url in self._without_method for client in self._clients[SEAL_METHOD]):
            raise RpcError(SERVER_ERROR, "external op-nodes cannot change the time; start the chain without them")
        give_up_at = self._driver.flashblock_count + JUMP_FLASHBLOCKS_MAX

        def has_jumped() -> bool:
            return self.newest_block().header.timestamp >= timestamp

        with nullcontext() if has_jumped() else self._requesting(SealRequest(era=0, timestamp=timestamp)):
            await self.wait_until(lambda: has_jumped() or self._driver.flashblock_count >= give_up_at)
        if not has_jumped():
            raise RpcError(SERVER_ERROR, "the leader does not change the time; start its op-node with --rewindable")
        return self.newest_block()

    @contextmanager
    def block_after_rewind(self, timestamp: int, deposits: Sequence[bytes]) -> Iterator[None]:
        """Request this time and these deposits for the first block after the rewind that is made in the context."""
        request = SealRequest(era=self._next_era, timestamp=timestamp, deposits=tuple(deposits))
        with self._requesting(request, keep_era=True):
            yield

    async def rewind_to(self, target: BlockRef, commit: Callable[[], Awaitable[int]]) -> None:
        """Run `commit`, which rewinds the chain and returns the epoch, and wait until this node and the leader follow.

        If sealed blocks are dropped, the leader then pauses as after a seal on demand instead of opening a block. The
        next send or mine then needs one commit instead of three.
        """
        driver = self._driver
        may_pause = self._builds_on_demand and self._chain.genesis_number < target.number < self._chain.head.number
        request = SealRequest(era=self._next_era, number=target.number)
        self._leader_head = None

        def has_followed() -> bool:
            if driver.rewind_epoch < epoch or self._chain.canonical_hash(target.number) != target.hash:
                return False
            has_paused = may_pause and self._leader_head == (driver.era, target)
            return has_paused or self.newest_block().number > target.number

        with self._requesting(request, keep_era=True) if may_pause else nullcontext():
            epoch = await commit()
            async with _fail_if_stalled():
                while not has_followed():
                    await self._changed.wait()

    def request_for(self, timestamp: int) -> SealRequest:
        """Return the request that gives the next block to be opened this timestamp."""
        return SealRequest(era=self._driver.era, timestamp=timestamp)

    def request_for_deposits(self, timestamp: int) -> SealRequest | None:
        """Return the request to send along with forced deposits, so that the leader starts their block at once."""
        if timestamp:
            return self.request_for(timestamp)
        if not self._builds_on_demand:
            return None
        number = self.newest_block().number + 1
        self._last_request = SealRequest(era=self._driver.era, number=number, single_flashblock=True)
        return self._last_request

    async def seal_deposit(self, tx_hash: bytes, timestamp: int = 0) -> bool:
        """Seal the block that takes a forced deposit, at `timestamp` if given. Return False if no block takes it."""
        if timestamp:
            await self.advance_to(timestamp)
        for _ in range(DEPOSIT_BLOCKS_MAX):
            head = self._chain.head
            if (number := self._number_of(tx_hash)) is not None:
                await self.seal_through(number)
                return True
            await self.seal_through(head.number + 1)
        return self._chain.find_transaction(tx_hash) is not None

    async def preconfirm(self, tx_hashes: Sequence[bytes], is_dropped: Callable[[bytes], object]) -> int:
        """Have pool transactions published now. Return the number of the last block with any of them, or 0."""
        give_up_at = self._driver.flashblock_count + INCLUSION_FLASHBLOCKS_MAX
        waiting = list(tx_hashes)
        flushed_on = None

        def is_done() -> bool:
            nonlocal waiting, flushed_on
            waiting = [each for each in waiting if self._number_of(each) is None and not is_dropped(each)]
            if waiting and flushed_on is not self._chain.head:  # once per block
                flushed_on = self._chain.head
                self.open_block()
                self._broadcast(FLUSH_METHOD, data(waiting[-1]))
            return not waiting or self._driver.flashblock_count >= give_up_at

        await self.wait_until(is_done)
        return max((self._number_of(each) or 0 for each in tx_hashes), default=0)

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition on the chain. Raise RpcError if the chain stalls or is rewound first."""
        epoch = self._driver.rewind_epoch
        while not condition():
            async with _fail_if_stalled():
                await self._changed.wait()
            if self._driver.rewind_epoch != epoch:
                raise RpcError(SERVER_ERROR, "the chain was rewound during this call")

    def _number_of(self, tx_hash: bytes) -> int | None:
        pending = self._driver.pending()
        if pending is not None and pending.find(tx_hash) is not None:
            return pending.number
        found = self._chain.find_transaction(tx_hash)
        return None if found is None else found[0].number

    @contextmanager
    def _requesting(self, request: SealRequest, *, keep_era: bool = False) -> Iterator[None]:
        async def repeat() -> None:
            while True:
                self._request(request if keep_era else msgspec.structs.replace(request, era=self._driver.era))
                await asyncio.sleep(REPEAT_S)

        task = self.tasks.spawn(repeat(), "seal request")
        try:
            yield
        finally:
            if task is not None:
                task.cancel()

    def _request(self, request: SealRequest) -> None:
        self._last_request = request
        self._broadcast(SEAL_METHOD, request.to_json())

    def _broadcast(self, method: str, parameter: Any) -> None:
        for client in self._clients[method]:
            if client.url not in self._without_method:
                self.tasks.spawn(self._send(client, method, parameter), method)

    async def _send(self, client: RpcClient, method: str, parameter: Any) -> None:
        epoch = self._driver.machine.epoch
        try:
            head = await client.call(method, parameter)
        except RpcNoResponse:
            return  # a process that does not respond is not the leader for long
        except RpcRejected as rejected:
            if rejected.code == METHOD_NOT_FOUND:
                self._without_method.add(client.url)
            return
        if not head:
            return
        block = BlockRef(head["number"], to_bytes(head["hash"], 32))
        if self._driver.machine.epoch == epoch:  # after a rewind, an open block may have the same hash
            self._driver.on_sealed(block)
        self._leader_head = to_int(parameter["era"]), block
        self._notify()

    def _on_update(self, update: ChainUpdate) -> None:
        if isinstance(update, HeadChanged) and update.added and self._sealed_for_read == self._chain.head.number:
            self.open_block()  # the reader is about to send a raw transaction
        if isinstance(update, FlashblockAppended | HeadChanged | BlockInvalidated | ChainRewound):
            self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()


@asynccontextmanager
async def _fail_if_stalled() -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(STALL_S_MAX):
            yield
    except TimeoutError:
        raise RpcError(SERVER_ERROR, "the chain is not advancing; check the cluster with: flashblocks status") from None
