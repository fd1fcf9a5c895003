"""The ingress's view of the chain: next block's parameters, sender accounts and included transactions.

Flashblocks provide these first if there is a stream. Sealed blocks, fetched from any execution client, are
authoritative. Once the chain has been rewound, a client may be on a discarded branch, and is asked only about blocks
whose hashes the stream has announced.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Any

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.client_list import ClientList
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import TRIES_MAX, ExecutionPeers, expect_object
from flashblocks.actors.links.jsonrpc.hedging import WaitListener
from flashblocks.actors.links.jsonrpc.nonce_queries import DevChainPosition
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.outbox.chain_view import ChainListener
from flashblocks.execution.block.state_edits import state_edits_in
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.accounts import AccountCache
from flashblocks.ingress.validation import AccountState, BlockParameters
from flashblocks.tracing.logs import Logger
from flashblocks.wire.bounded_dict import BoundedDict
from flashblocks.wire.external_stream import decompress_message
from flashblocks.wire.flashblock import Flashblock, decode_body
from flashblocks.wire.flashblock_json import decode_json
from flashblocks.wire.frames import OUTVOTED_REASON, FlashblockFrame, Frame, RewindFrame, SealedFrame
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.keys import Secret
from flashblocks.wire.lineage import Lineage, LineageTracker
from flashblocks.wire.transactions import UNKNOWN_ERA

BLOCK_POLL_S = 0.5
BLOCKS_PER_STEP_MAX = 32
SEEN_FLASHBLOCKS_MAX = 512
BLOCK_HASHES_MAX = 256
HEAD_CALLS = (("eth_chainId", ()), ("eth_getBlockByNumber", ("latest", False)))
STREAMED_BLOCKS = 16
"""Blocks whose streamed balances are kept. A client that is in sync may be fifteen 200 ms blocks behind the stream."""
DEV_STREAMED_BLOCKS = 64
"""A development chain seals on demand, so the client that is asked for an account may be many blocks behind."""


class ChainTracker:
    """Follows the flashblock stream and the sealed blocks for one ingress."""

    listener: ChainListener

    def __init__(
        self,
        stream_urls: Sequence[str],
        execution_urls: Sequence[str],
        log: Logger,
        platform: Platform,
        own_secret: Secret | None = None,
        *,
        is_dev_chain: bool = False,
    ) -> None:
        self._is_dev_chain = is_dev_chain
        self._streamed_blocks = DEV_STREAMED_BLOCKS if is_dev_chain else STREAMED_BLOCKS
        self.block_parameters: BlockParameters | None = None
        self.sealed_number: int | None = None
        self.stream_number = -1
        self._log = log
        self._now = platform.monotonic
        self._accounts = AccountCache(self._streamed_blocks)
        self.peers = ExecutionPeers(execution_urls, platform.rpc_client, platform.monotonic)
        self._stream_tasks = Tasks()
        self._streams = ClientList(
            stream_urls,
            lambda url: platform.frame_client(
                url, self._on_frame, on_foreign=self._on_foreign_message, tasks=self._stream_tasks, secret=own_secret
            ),
        )
        self._new_block = asyncio.Event()
        self._tracker = LineageTracker(None)
        self._block_hashes = BoundedDict[int, Any](BLOCK_HASHES_MAX)  # of reported sealed blocks, by ascending number
        self._seen_digests = BoundedDict[bytes, None](SEEN_FLASHBLOCKS_MAX)
        self._account_fetches: dict[bytes, asyncio.Task[AccountState | None]] = {}

    @property
    def lineage(self) -> Lineage | None:
        """The rewinds that the listener's transactions reflect, or None while that is unknown."""
        return self._tracker.lineage if self._tracker.knows_last_rewind else None

    @property
    def rewind_epoch(self) -> int:
        """The leader epoch of the newest rewind, or 0."""
        return self._tracker.lineage.rewind_epoch

    @property
    def era(self) -> int:
        """The era of the listener's transactions. Only a development chain's rewinds drop any."""
        is_known = self._is_dev_chain and self._tracker.knows_last_rewind and self._streams
        return self._tracker.lineage.era if is_known else UNKNOWN_ERA

    def dev_chain_position(self) -> DevChainPosition | None:
        """Return what a pool must agree with, or None unless this is a development chain that has been rewound."""

        def is_committed(number: int, block_hash: bytes) -> bool:
            return self._tracker.is_committed(number, block_hash) or self._block_hashes.get(number) == data(block_hash)

        return DevChainPosition(self.era, is_committed) if self.era > 0 else None

    def restore(self, stored: Lineage | None) -> None:
        """Before `start`, continue from the rewinds that the listener's stored transactions reflect."""
        self._tracker = LineageTracker(stored)

    async def start(self) -> None:
        """Start connecting to the streams."""
        for stream in self._streams:
            await stream.start()

    async def run(self) -> None:
        """Follow streams and blocks until cancelled. An exception is a bug."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow_blocks())
            tasks.create_task(self._stream_tasks.wait())

    async def set_urls(self, stream_urls: Sequence[str], execution_urls: Sequence[str]) -> None:
        """Replace the streams and the execution clients."""
        await self.peers.set_urls(execution_urls)
        for stream in await self._streams.set_urls(stream_urls):
            await stream.start()

    async def close(self) -> None:
        """Close the connections and cancel pending account fetches."""
        await self._streams.close()
        fetches = list(self._account_fetches.values())
        for task in fetches:
            task.cancel()
        await asyncio.gather(*fetches, return_exceptions=True)
        await self.peers.close()

    # Accounts and block parameters

    def cached_account(self, sender: bytes) -> AccountState | None:
        """Return the sender's cached state, or None."""
        return self._accounts.get(sender, self._now())

    async def fetch_account(self, sender: bytes, on_wait: WaitListener | None = None) -> AccountState | None:
        """Fetch the sender's state from an execution client and merge it into the cache. Return None if that fails.

        Concurrent calls for one sender share a single fetch.
        """
        fetch = self._account_fetches.get(sender)
        if fetch is None:
            fetch = self._account_fetches[sender] = asyncio.create_task(self._query_account(sender, on_wait))
            fetch.add_done_callback(lambda _: self._account_fetches.pop(sender, None))
        return await asyncio.shield(fetch)

    async def _query_account(self, sender: bytes, on_wait: WaitListener | None) -> AccountState | None:
        address = data(sender)
        accounts = self._accounts
        known_number, block = self._committed_block()
        try:
            number, nonce, balance = await self.peers.call_hedged(
                [
                    ("eth_blockNumber", ()),
                    ("eth_getTransactionCount", (address, block)),
                    ("eth_getBalance", (address, block)),
                ],
                "account",
                on_wait,
            )
            account = AccountState(to_int(nonce), to_int(balance))
            number = to_int(number) if known_number is None else known_number
        except (RpcNoResponse, RpcRejected, WireError) as error:
            self._log.warning(
                "account fetch failed; leaving nonce and balance checks to the pools", address=address, error=str(error)
            )
            return None
        return accounts.update(sender, account, self._now(), number) if accounts is self._accounts else None

    def _committed_block(self) -> tuple[int | None, Any]:
        """Return the number and the EIP-1898 name of the block at which state is read, or None and `latest`."""
        head = self._tracker.lineage.head
        if not self.rewind_epoch:
            return None, "latest"
        if self.sealed_number is not None and self.sealed_number in self._block_hashes:
            return self.sealed_number, {"blockHash": self._block_hashes[self.sealed_number]}
        return (None, "latest") if head is None else (head.number, {"blockHash": data(head.block_hash)})

    async def find_block_number(self, transaction: Transaction) -> int | None:
        """Return the number of the sealed block with this transaction, or None if another one used its nonce.

        Raises:
            RpcNoResponse: If no sealed block that was read has used the nonce yet, or no execution client responds.
            RpcRejected: If the execution client returns an error.
            WireError: If the response is malformed.
        """
        epoch = self.rewind_epoch
        receipt, *nonces = await self.peers.call_many(
            [
                ("eth_getTransactionReceipt", (data(transaction.hash),)),
                ("eth_getTransactionCount", (data(transaction.sender), "latest")),
                ("eth_getTransactionCount", (data(transaction.sender), self._committed_block()[1])),
            ]
        )
        if min(map(to_int, nonces)) <= transaction.nonce or epoch != self.rewind_epoch:
            raise RpcNoResponse("no sealed block has used the nonce")
        return None if receipt is None else to_int(expect_object(receipt, "receipt").get("blockNumber"))

    async def get_block_parameters(self, on_wait: WaitListener | None = None) -> BlockParameters:
        """Return the next block's parameters, fetching them if unknown. Raise RpcError if no client responds."""
        if self.block_parameters is not None:
            return self.block_parameters
        try:
            chain_id, block = await self.peers.call_hedged(HEAD_CALLS, "block", on_wait)
            self._set_block_parameters(to_int(chain_id), expect_object(block, "block"))
        except (RpcNoResponse, RpcRejected, WireError) as error:
            raise RpcError(SERVER_ERROR, f"no execution client responds: {error}; try again") from None
        assert self.block_parameters is not None
        return self.block_parameters

    def _set_block_parameters(self, chain_id: int, block: dict[str, Any]) -> None:
        number = to_int(block.get("number"))
        # The open block from the stream has a more recent base fee than a sealed block.
        if self.block_parameters is None or number >= self.stream_number:
            self.block_parameters = BlockParameters(
                chain_id, to_int(block.get("gasLimit")), to_int(block.get("baseFeePerGas"))
            )

    # Stream and sealed blocks

    def _on_frame(self, frame: Frame) -> None:
        if isinstance(frame, RewindFrame):
            self._on_rewind_frame(frame)
        elif isinstance(frame, SealedFrame):
            self._tracker.on_head(self._now(), frame)
        elif isinstance(frame, FlashblockFrame) and frame.digest not in self._seen_digests:
            if frame.epoch:
                parent = SealedFrame(frame.number - 1, frame.parent_hash, frame.epoch, frame.override_base)
                self._tracker.on_head(self._now(), parent)
            if self._tracker.lineage.predates_rewind(frame.epoch):
                return  # from a proxy that has not yet seen the rewind
            self.listener.on_streamed(frame.epoch, frame.payload_id)
            try:
                self._on_flashblock(decode_body(frame.body), frame.traceparent)
            except WireError as error:
                self._log.warning("malformed flashblock", error=str(error))
                return
            self._seen_digests[frame.digest] = None

    def _on_rewind_frame(self, rewind: RewindFrame) -> None:
        is_revert = self._is_dev_chain and rewind.reason != OUTVOTED_REASON
        clear = is_revert and self._tracker.lineage.ends_with_rewind_to(rewind.era)
        if self._tracker.on_rewind(self._now(), rewind):  # a repeated rewind may have a higher `highest_head`
            self.stream_number = min(self.stream_number, rewind.number)
            self._forget_blocks_after(rewind.number)
            self.listener.on_rewind(rewind.number, clear=clear)

    def _forget_blocks_after(self, number: int) -> None:
        if self.sealed_number is not None:
            self.sealed_number = min(self.sealed_number, number)
        for later in [each for each in self._block_hashes if each > number]:
            del self._block_hashes[later]
        self._accounts = AccountCache(self._streamed_blocks)

    def _on_foreign_message(self, message: str | bytes) -> None:
        with contextlib.suppress(WireError):
            self._on_flashblock(decode_json(decompress_message(message)))

    def _on_flashblock(self, flashblock: Flashblock, context: str = "") -> None:
        number = flashblock.number
        base = flashblock.base
        is_new_block = number > self.stream_number
        self.stream_number = max(number, self.stream_number)
        if base is not None and self.block_parameters is not None and number == self.stream_number:
            self.block_parameters = BlockParameters(
                self.block_parameters.chain_id, base.gas_limit, base.base_fee_per_gas
            )
        self._accounts.on_flashblock(number, flashblock.metadata.new_account_balances)
        if self._is_dev_chain and flashblock.index == 0:
            for edit in state_edits_in(flashblock.diff.transactions):
                if edit.nonce is not None:
                    self._accounts.on_nonce_raised(edit.address, edit.nonce)
        hashes = tuple(flashblock.metadata.receipts) or tuple(keccak256(raw) for raw in flashblock.diff.transactions)
        for transaction in filter(None, map(self.listener.get_queued, hashes)):
            self._accounts.on_included(transaction.sender, transaction.nonce)
        self.listener.on_preconfirmed(context, number, flashblock.index, hashes)
        extends_sealed = base is not None and self._block_hashes.get(number - 1) == data(base.parent_hash)
        if self._is_dev_chain and flashblock.is_on_demand and extends_sealed and self.sealed_number == number - 1:
            self._record_sealed(number, data(flashblock.diff.block_hash), hashes)  # its commit has sealed it
        elif is_new_block:
            self._new_block.set()

    async def _follow_blocks(self) -> None:
        """Report the transactions of each sealed block in order, with or without a stream."""
        while True:
            with contextlib.suppress(RpcNoResponse, RpcRejected, WireError):
                await self._read_new_blocks()
            self._new_block.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(BLOCK_POLL_S):
                    await self._new_block.wait()

    async def _read_new_blocks(self) -> None:
        epoch = self.rewind_epoch
        url, latest = await self._read_committed_head()
        newest = to_int(latest.get("number"))
        if self.sealed_number is None:
            self.sealed_number = newest - 1
        head = self._tracker.lineage.head
        if head is not None and newest < min(self.sealed_number, head.number):
            return  # the client has stopped, possibly on blocks that a leader override has replaced
        await self._detect_reorg(url, newest, latest.get("hash"))
        first = max(self.sealed_number + 1, newest - BLOCKS_PER_STEP_MAX)
        for number in range(first, newest + 1):
            block = latest
            if number != newest:
                (found,) = await self.peers.call_many([("eth_getBlockByNumber", (quantity(number), False))], url)
                block = expect_object(found, "block")
            if epoch != self.rewind_epoch or await self._detect_reorg(url, number - 1, block.get("parentHash")):
                return
            if number > self.sealed_number:  # the stream may have been faster
                hashes = [to_bytes(tx_hash, 32) for tx_hash in block.get("transactions", [])]
                self._record_sealed(number, block.get("hash"), hashes)

    async def _read_committed_head(self) -> tuple[str, dict[str, Any]]:
        """Return the URL and the latest block of a client that is on the committed chain, or raise RpcNoResponse."""
        for url in self.peers.round_robin()[:TRIES_MAX]:
            with contextlib.suppress(RpcNoResponse, RpcRejected):
                chain_id, latest = await self.peers.call_many(HEAD_CALLS, url)
                block = expect_object(latest, "block")
                number = to_int(block.get("number"))
                is_announced = self._tracker.is_committed(number, to_bytes(block.get("hash")))
                is_committed = self._tracker.trusts_client(self._now(), url, number) or is_announced
                if is_committed or self.block_parameters is None:
                    self._set_block_parameters(to_int(chain_id), block)
                if is_committed:
                    return url, block
        raise RpcNoResponse("no execution client is known to be on the committed chain")

    def _record_sealed(self, number: int, block_hash: Any, hashes: Sequence[bytes]) -> None:
        self.listener.on_sealed(number, hashes)
        self.sealed_number = number
        self._block_hashes[number] = block_hash

    async def _detect_reorg(self, url: str, number: int, block_hash: Any) -> bool:
        """If another block was reported at this height, go back to the common ancestor and return True.

        No rewind announces that on a third party's stream, or when a leader override replaces sealed blocks.
        The client at `url` may be the only one that has the other branch.
        """
        ancestor = number
        while self._block_hashes.get(ancestor, block_hash) != block_hash:
            (block,) = await self.peers.call_many([("eth_getBlockByHash", (block_hash, False))], url)
            block_hash = expect_object(block, "block").get("parentHash")
            ancestor -= 1
        if ancestor == number:
            return False
        self._forget_blocks_after(ancestor)
        self.listener.on_reorg(ancestor)
        return True
