"""Follow a load's transactions through the stream and the sealed blocks, and measure their latencies."""

from __future__ import annotations

import asyncio
import time
from array import array
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import islice

import msgspec

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.chaos import history
from flashblocks.chaos.clients.gas_meter import GasMeter
from flashblocks.chaos.clients.load_observers import LoadObserver
from flashblocks.chaos.clients.load_options import LoadOptions, StreamUnavailable
from flashblocks.chaos.clients.senders import Sender
from flashblocks.chaos.clients.subscribers import Subscriber
from flashblocks.wire.hexadecimal import WireError, data, to_int
from flashblocks.wire.urls import url_origin

SUBSCRIBE_S_MAX = 10.0
SEALED_POLL_S = 0.2
NONCE_POLL_S = 2.0
NONCES_PER_POLL_MAX = 16


class TransactionTiming(msgspec.Struct):
    """One transaction, and the Unix timestamps of its stages; 0 for a stage that it has not reached.

    The stages are observed on separate connections, and so in any order.
    """

    sender: Sender
    nonce: int
    due_at: float
    accepted_at: float = 0.0
    streamed_at: float = 0.0
    sealed_at: float = 0.0
    block_number: int = 0
    is_superseded: bool = False
    """Whether something else has used its nonce, so that it can never be sealed."""

    @property
    def is_awaited(self) -> bool:
        """Whether it may yet be sealed."""
        return not self.sealed_at and not self.is_superseded


class Latencies:
    """The milliseconds from a transaction's due time to each stage, for the transactions that reached that stage."""

    def __init__(self) -> None:
        self.accepted_ms = array("f")
        self.preconfirmed_ms = array("f")
        self.sealed_ms = array("f")

    def add(self, timing: TransactionTiming) -> None:
        """Add one transaction's latencies."""
        for latencies_ms, at in (
            (self.accepted_ms, timing.accepted_at),
            (self.preconfirmed_ms, timing.streamed_at),
            (self.sealed_ms, timing.sealed_at),
        ):
            if at:
                latencies_ms.append((at - timing.due_at) * 1000)


class LoadTracker:
    """Keeps each transaction's timing until it has passed every stage, and then only its latencies."""

    def __init__(
        self, rpc: RpcClient, streams: Sequence[str], options: LoadOptions, observer: LoadObserver, first_head: int
    ) -> None:
        self._rpc = rpc
        self._streams = streams
        self._has_report = not options.is_endless
        self._observer = observer
        self.timings: dict[bytes, TransactionTiming] = {}  # by hash
        self.latencies = Latencies()
        self.gas_meter = GasMeter(rpc)
        # The stream
        self._subscribed = asyncio.Event()
        self.streamed_up_to = 0
        self.stream_error = ""
        # The sealed blocks
        self._sealed_up_to = first_head
        self.sealed_count = 0
        self.node_error = ""
        """Why the last attempt to read the new blocks failed, if it did."""

    def on_signed(self, transaction: bytes, timing: TransactionTiming) -> None:
        """Begin to follow a transaction."""
        self.timings[transaction] = timing
        self._observer.on_signed(data(transaction))

    def on_accepted(self, transaction: bytes, timing: TransactionTiming) -> None:
        """Record that the node has accepted a transaction."""
        timing.accepted_at = time.time()
        self._observer.on_accepted(data(transaction), timing.accepted_at, is_awaited=timing.is_awaited)

    def on_send_failed(self, transaction: bytes, error: str) -> None:
        """Record that a send was rejected, or had no response."""
        self._observer.on_send_failed(data(transaction), error)

    # The stream

    async def watch_stream(self) -> None:
        """Read the stream until cancelled."""
        await Subscriber(
            "the stream", self._streams, self._on_stream_event, frames=True, on_error=self._on_stream_error
        ).run()

    async def wait_for_subscription(self) -> None:
        """Wait until `watch_stream` has subscribed. Raises StreamUnavailable."""
        try:
            await asyncio.wait_for(self._subscribed.wait(), SUBSCRIBE_S_MAX)
        except TimeoutError:
            origin = url_origin(self._streams[0])
            raise StreamUnavailable(f"cannot subscribe to the stream at {origin}: {self.stream_error}") from None

    def _on_stream_error(self, error: str) -> None:
        self.stream_error = error

    def _on_stream_event(self, event: history.HistoryEvent) -> None:
        self._observer.on_stream_event(event)
        if isinstance(event, history.ConnectionChanged) and event.up:
            self._subscribed.set()
        elif isinstance(event, history.FlashblockSeen):
            self._on_flashblock(event)

    def _on_flashblock(self, flashblock: history.FlashblockSeen) -> None:
        self.streamed_up_to = flashblock.number
        for text in flashblock.transactions:
            timing = self.timings.get(bytes.fromhex(text[2:]))
            if timing is not None and not timing.streamed_at:
                timing.streamed_at = flashblock.at
                self._observer.on_streamed(text, flashblock.number)

    # The sealed blocks

    async def watch_blocks(self) -> None:
        """Read each new sealed block until cancelled."""
        while True:
            try:
                head = int(await self._rpc.call("eth_blockNumber"), 16)
                while self._sealed_up_to < head:  # above the head, the rpc-node would return the open block
                    block = await self._rpc.call("eth_getBlockByNumber", hex(self._sealed_up_to + 1), False)
                    if block is None:
                        break
                    self._on_block(history.parse_sealed_block("the node", block), time.time())
                self.node_error = ""
            except (RpcNoResponse, RpcRejected, WireError) as error:
                self.node_error = str(error)
            await asyncio.sleep(SEALED_POLL_S)

    def _on_block(self, block: history.ObservedBlock, at: float) -> None:
        self._sealed_up_to = block.number
        self._observer.on_block(block)
        if self._has_report:
            self.gas_meter.add_block(block.transactions, self.timings)
        for text in block.transactions:
            timing = self.timings.get(bytes.fromhex(text[2:]))
            if timing is not None:
                self.sealed_count += 1
                timing.sealed_at = at
                timing.block_number = block.number
                self._observer.on_sealed(text, block.number, at)
        if not self._observer.follows_rewinds:
            self._retire([key for key, each in self.timings.items() if self._is_finished(each)])

    # Nonces that the load has lost

    async def watch_nonces(self) -> None:
        """Find the transactions whose nonce a deposit or another sender of their account has used, until cancelled."""
        while True:
            awaited = (each for each in self.timings.items() if each[1].is_awaited)
            oldest = list(islice(awaited, NONCES_PER_POLL_MAX))
            await asyncio.sleep(NONCE_POLL_S)
            with suppress(RpcNoResponse, RpcRejected, WireError):
                for transaction, timing in oldest:
                    if timing.is_awaited and await self._is_superseded(transaction, timing):
                        timing.is_superseded = True
                        self._observer.on_superseded(data(transaction))

    async def _is_superseded(self, transaction: bytes, timing: TransactionTiming) -> bool:
        count = await self._rpc.call("eth_getTransactionCount", timing.sender.address, hex(self._sealed_up_to))
        if to_int(count) <= timing.nonce or timing.sealed_at:
            return False
        # After a rewind, it may be in a block whose number was read before.
        return await self._rpc.call("eth_getTransactionReceipt", data(transaction)) is None

    # The end of a transaction, and of the load

    def _is_finished(self, timing: TransactionTiming) -> bool:
        is_streamed = timing.streamed_at or not self._streams or timing.block_number < self.streamed_up_to
        return bool(timing.accepted_at and timing.sealed_at and is_streamed)

    def _retire(self, transactions: Iterable[bytes]) -> None:
        for timing in map(self.timings.pop, transactions):
            if self._has_report:
                self.latencies.add(timing)

    def retire_all(self) -> None:
        """Stop following the remaining transactions, and add the stages that they have reached to `latencies`."""
        self._retire(list(self.timings))

    def is_all_sealed(self) -> bool:
        """Return whether every accepted transaction is sealed, unless it is superseded."""
        return not any(each.is_awaited for each in self.timings.values() if each.accepted_at)

    def is_stream_behind(self) -> bool:
        """Return whether the stream may yet deliver a transaction that is already sealed."""
        unstreamed = (each.block_number for each in self.timings.values() if each.sealed_at and not each.streamed_at)
        return bool(self._streams) and max(unstreamed, default=-1) >= self.streamed_up_to

    def never_seen(self) -> list[tuple[bytes, TransactionTiming]]:
        """Return the accepted transactions that were in no flashblock and no sealed block, each with its hash."""
        return [
            (transaction, each)
            for transaction, each in self.timings.items()
            if each.accepted_at and not (each.streamed_at or each.sealed_at)
        ]
