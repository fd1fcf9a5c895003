"""What the ingress knows of the chain: the next block's terms, senders' accounts, and which transactions are in.

Flashblocks tell it first, where there is a stream; sealed blocks, asked of any execution client, have the last word.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Sequence
from typing import Any, Protocol

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import ExecutionPeers, expect_object
from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.accounts import AccountCache
from flashblocks.ingress.validation import AccountState, BlockParameters
from flashblocks.wire.external_stream import decompress_message
from flashblocks.wire.flashblock import Flashblock, decode_body
from flashblocks.wire.flashblock_json import decode_json
from flashblocks.wire.frames import FlashblockFrame, Frame, RewindFrame
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.keccak import keccak256

BLOCK_POLL_S = 0.5
BLOCKS_PER_STEP_MAX = 32
SEEN_FLASHBLOCKS_MAX = 512


class ChainListener(Protocol):
    """Who wants to know, and knows what is on its way."""

    def get_queued(self, tx_hash: bytes) -> Transaction | None:
        """The transaction, while it is on its way."""

    def on_preconfirmed(self, context: str, number: int, index: int, hashes: Sequence[bytes]) -> None:
        """A flashblock holds these; `context` is its frame's trace."""

    def on_sealed(self, number: int, hashes: Sequence[bytes]) -> None:
        """A sealed block holds these."""

    def on_rewind(self, number: int) -> None:
        """A majority withdrew whatever came after this block."""


class ChainTracker:
    """Follows stream and blocks for one ingress."""

    def __init__(
        self,
        stream_urls: Sequence[str],
        execution_urls: Sequence[str],
        listener: ChainListener,
        log: Any,
        own_secret: bytes | None = None,
    ) -> None:
        self.block_parameters: BlockParameters | None = None
        self.sealed_number: int | None = None
        self.stream_number = -1
        self._listener, self._log = listener, log
        self._accounts = AccountCache()
        self._peers = ExecutionPeers(execution_urls)
        self._streams = [
            FrameClient(url, self._on_frame, on_foreign=self._on_foreign_message, secret=own_secret)
            for url in stream_urls
        ]
        self._new_block = asyncio.Event()
        self.rewind_epoch = 0  # the epoch of the last rewind that is known here
        self._seen_digests: dict[bytes, None] = {}
        self._account_fetches: dict[bytes, asyncio.Task[AccountState | None]] = {}

    async def start(self) -> None:
        """Begin to connect."""
        for stream in self._streams:
            await stream.start()

    async def run(self) -> None:
        """Follow until cancelled; ends only with our own bug."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow_blocks())
            for stream in self._streams:
                tasks.create_task(stream.run())

    async def close(self) -> None:
        """Let go of everything."""
        for stream in self._streams:
            await stream.close()
        fetches = list(self._account_fetches.values())
        for task in fetches:
            task.cancel()
        await asyncio.gather(*fetches, return_exceptions=True)
        await self._peers.close()

    # Accounts and terms

    def cached_account(self, sender: bytes) -> AccountState | None:
        """What is known of the sender without asking."""
        return self._accounts.get(sender, time.monotonic())

    async def get_account(self, sender: bytes) -> AccountState | None:
        """What is known of the sender, asked once however many of its transactions come at the same time."""
        known = self.cached_account(sender)
        if known is not None:
            return known
        fetch = self._account_fetches.get(sender)
        if fetch is None:
            fetch = self._account_fetches[sender] = asyncio.create_task(self._fetch_account(sender))
            fetch.add_done_callback(lambda _: self._account_fetches.pop(sender, None))
        return await asyncio.shield(fetch)

    async def _fetch_account(self, sender: bytes) -> AccountState | None:
        address = data(sender)
        try:
            nonce, balance = await self._peers.call_many(
                [("eth_getTransactionCount", (address, "latest")), ("eth_getBalance", (address, "latest"))]
            )
            account = AccountState(to_int(nonce), to_int(balance))
        except (RpcNoResponse, RpcRejected, WireError) as error:
            self._log.warning("account unknown, the pools will judge", address=address, error=str(error))
            return None
        return self._accounts.update(sender, account, time.monotonic())

    async def find_block_number(self, transaction: Transaction) -> int | None:
        """The sealed block that holds it, or None where another one has used its nonce.

        Raises RpcUnknown where neither is so yet, or nobody answers; RpcRefused, WireError.
        """
        receipt, nonce = await self._peers.call_many(
            [
                ("eth_getTransactionReceipt", (data(transaction.hash),)),
                ("eth_getTransactionCount", (data(transaction.sender), "latest")),
            ]
        )
        if receipt is not None:
            return to_int(expect_object(receipt, "receipt").get("blockNumber"))
        if to_int(nonce) <= transaction.nonce:
            raise RpcNoResponse("no sealed block has used the nonce")
        return None

    async def get_block_parameters(self) -> BlockParameters:
        """The next block's terms, asked for where they are not known; raises RpcError when nobody answers."""
        if self.block_parameters is not None:
            return self.block_parameters
        try:
            chain_id, block = await self._peers.call_many(
                [("eth_chainId", ()), ("eth_getBlockByNumber", ("latest", False))]
            )
            self._set_block_parameters(to_int(chain_id), expect_object(block, "block"))
        except (RpcNoResponse, RpcRejected, WireError) as error:
            raise RpcError(SERVER_ERROR, f"no execution client answers: {error}; try again") from None
        assert self.block_parameters is not None
        return self.block_parameters

    def _set_block_parameters(self, chain_id: int, block: dict[str, Any]) -> None:
        number = to_int(block.get("number"))
        # The stream's open block knows the fee better than a sealed one.
        if self.block_parameters is None or number >= self.stream_number:
            self.block_parameters = BlockParameters(
                chain_id, to_int(block.get("gasLimit")), to_int(block.get("baseFeePerGas"))
            )

    # The stream and the blocks

    def _on_frame(self, frame: Frame) -> None:
        if isinstance(frame, RewindFrame) and frame.epoch > self.rewind_epoch:
            self._on_rewind_frame(frame)
        if isinstance(frame, FlashblockFrame) and frame.digest not in self._seen_digests:
            try:
                self._on_flashblock(decode_body(frame.body), frame.traceparent)
            except WireError as error:
                self._log.warning("unreadable flashblock", error=str(error))
                return
            self._seen_digests[frame.digest] = None
            if len(self._seen_digests) > SEEN_FLASHBLOCKS_MAX:
                del self._seen_digests[next(iter(self._seen_digests))]

    def _on_rewind_frame(self, rewind: RewindFrame) -> None:
        affects_us = self.rewind_epoch or self.stream_number > rewind.number  # nothing is, to who has just begun
        self.rewind_epoch = rewind.epoch
        if not affects_us:
            return
        self.stream_number = min(self.stream_number, rewind.number)
        if self.sealed_number is not None:
            self.sealed_number = min(self.sealed_number, rewind.number)
        self._accounts = AccountCache()
        self._listener.on_rewind(rewind.number)

    def _on_foreign_message(self, message: str | bytes) -> None:
        with contextlib.suppress(WireError):
            self._on_flashblock(decode_json(decompress_message(message)))

    def _on_flashblock(self, flashblock: Flashblock, context: str = "") -> None:
        number, base = flashblock.number, flashblock.base
        if number > self.stream_number:
            self.stream_number = number
            self._new_block.set()
        if base is not None and self.block_parameters is not None and number == self.stream_number:
            self.block_parameters = BlockParameters(
                self.block_parameters.chain_id, base.gas_limit, base.base_fee_per_gas
            )
        self._accounts.on_flashblock(number, flashblock.metadata.new_account_balances)
        hashes = tuple(flashblock.metadata.receipts) or tuple(keccak256(raw) for raw in flashblock.diff.transactions)
        for tx_hash in hashes:
            transaction = self._listener.get_queued(tx_hash)
            if transaction is not None:
                self._accounts.on_included(transaction.sender, transaction.nonce)
        self._listener.on_preconfirmed(context, number, flashblock.index, hashes)

    async def _follow_blocks(self) -> None:
        """Which transactions the sealed blocks really hold, in block order, with or without a stream."""
        while True:
            with contextlib.suppress(RpcNoResponse, RpcRejected, WireError):
                await self._read_new_blocks()
            self._new_block.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(BLOCK_POLL_S):
                    await self._new_block.wait()

    async def _read_new_blocks(self) -> None:
        chain_id, latest = await self._peers.call_many(
            [("eth_chainId", ()), ("eth_getBlockByNumber", ("latest", False))]
        )
        block = expect_object(latest, "block")
        self._set_block_parameters(to_int(chain_id), block)
        newest = to_int(block.get("number"))
        if self.sealed_number is None:
            self.sealed_number = newest - 1
        first = max(self.sealed_number + 1, newest - BLOCKS_PER_STEP_MAX)
        for number in range(first, newest + 1):
            if number != newest:
                block = expect_object(await self._peers.call("eth_getBlockByNumber", quantity(number), False), "block")
            else:
                block = expect_object(latest, "block")
            self._listener.on_sealed(number, [to_bytes(tx_hash, 32) for tx_hash in block.get("transactions", [])])
            self.sealed_number = number
