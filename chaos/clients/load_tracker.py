"""Follow a load's transactions through the stream and the sealed blocks, and measure their latencies."""

import asyncio
import time
from array import array
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.chaos import history
from flashblocks.chaos.clients.gas_meter import GasMeter
from flashblocks.chaos.clients.load_observers import LoadObserver
from flashblocks.chaos.clients.load_options import LoadOptions, StreamUnavailable
from flashblocks.chaos.clients.senders import Sender
from flashblocks.chaos.clients.subscribers import Subscriber
from flashblocks.wire.hexadecimal import WireError, data
from flashblocks.wire.urls import url_origin

SUBSCRIBE_S_MAX = 10.0
SEALED_POLL_S = 0.2


class Rewind(NamedTuple):
    """A rewind to block `number`, which began the leader epoch `epoch`."""

    epoch: int
    number: int


class TransactionTiming(msgspec.Struct):
    """One transaction, and the Unix timestamps of its stages; 0 for a stage that it has not reached.

    The stages are observed on separate connections, and so in any order.
    """

    sender: Sender
    raw: bytes
    nonce: int
    due_at: float
    accepted_at: float = 0.0
    streamed_at: float = 0.0
    sealed_at: float = 0.0
    block_number: int = 0
    was_included: bool = False
    """Whether it has been in a flashblock or a block, even one that a rewind has discarded."""
    discard_reason: str = ""
    """Why the chain need not seal it, if so."""
    is_lost: bool = False

    @property
    def is_awaited(self) -> bool:
        """Whether it may yet be sealed."""
        return not (self.sealed_at or self.discard_reason or self.is_lost)

    @property
    def is_waiting(self) -> bool:
        """Whether it may yet be sealed, and is in no flashblock."""
        return self.is_awaited and not self.streamed_at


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
        self,
        rpc: RpcClient,
        streams: Sequence[str],
        options: LoadOptions,
        observer: LoadObserver,
        first_head: int,
        first_epoch: int,
    ) -> None:
        self._rpc = rpc
        self._streams = streams
        self._has_report = not options.is_endless
        self._observer = observer
        self.timings: dict[bytes, TransactionTiming] = {}  # by hash
        self.latencies = Latencies()
        self.gas_meter = GasMeter(rpc)
        self.newest_included_accepted_at = 0.0
        """The latest time at which a transaction was accepted that the chain has included."""
        # Rewinds
        self.rewind: Rewind | None = None
        """The rewind that the load has yet to follow."""
        self.rewind_count = 0
        self._is_rewinding = asyncio.Event()
        self._is_following = asyncio.Event()
        # The stream
        self._subscribed = asyncio.Event()
        self._epoch = first_epoch
        self.streamed_up_to = 0
        self.stream_error = ""
        # The sealed blocks
        self.sealed_up_to = first_head
        self.sealed_count = 0
        self.node_error = ""
        """Why the last attempt to read the new blocks failed, if it did."""

    def on_delayed(self, due_at: float) -> None:
        """Record that a request cannot be sent at its due time."""
        self._observer.on_delayed(due_at)

    def on_signed(self, transaction: bytes, timing: TransactionTiming) -> None:
        """Begin to follow a transaction."""
        self.timings[transaction] = timing
        self._observer.on_signed(data(transaction), timing.due_at)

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
        elif isinstance(event, history.RewindAnnounced) and 0 < self._epoch < event.epoch:  # old ones are repeated
            self._epoch = event.epoch
            self.on_rewind(Rewind(event.epoch, event.number))

    def _on_flashblock(self, flashblock: history.FlashblockSeen) -> None:
        self._epoch = max(self._epoch, flashblock.epoch)
        self.streamed_up_to = flashblock.number
        for text in flashblock.transactions:
            timing = self.timings.get(bytes.fromhex(text[2:]))
            if timing is not None and not timing.streamed_at:
                timing.streamed_at = flashblock.at
                self._on_included(timing, flashblock.number)
                self._observer.on_streamed(text, flashblock.number)

    def _on_included(self, timing: TransactionTiming, number: int) -> None:
        timing.block_number = number
        timing.was_included = True
        self.newest_included_accepted_at = max(self.newest_included_accepted_at, timing.accepted_at)

    # The sealed blocks

    async def watch_blocks(self) -> None:
        """Read each new sealed block until cancelled."""
        while True:
            try:
                await self._read_new_blocks()
                self.node_error = ""
            except (RpcNoResponse, RpcRejected, WireError) as error:
                self.node_error = str(error)
            await asyncio.sleep(SEALED_POLL_S)

    async def _read_new_blocks(self) -> None:
        await self.wait_for_rewind_to_end()
        rewind_count = self.rewind_count
        head = int(await self._rpc.call("eth_blockNumber"), 16)
        while self.sealed_up_to < head:  # above the head, the rpc-node would return the open block
            block = await self._rpc.call("eth_getBlockByNumber", hex(self.sealed_up_to + 1), False)
            if block is None or self.rewind_count != rewind_count:
                return
            self._on_block(history.parse_sealed_block("the node", block), time.time())

    def _on_block(self, block: history.ObservedBlock, at: float) -> None:
        self.sealed_up_to = block.number
        self._observer.on_block(block)
        if self._has_report:
            self.gas_meter.add_block(block.transactions, self.timings)
        for text in block.transactions:
            timing = self.timings.get(bytes.fromhex(text[2:]))
            if timing is not None:
                self.sealed_count += 1
                timing.sealed_at = at
                self._on_included(timing, block.number)
                self._observer.on_sealed(text, block.number, at)
        if not self._observer.follows_rewinds:
            self._retire([key for key, each in self.timings.items() if self._is_finished(each)])

    # Rewinds, and other ways to discard a transaction

    def on_rewind(self, rewind: Rewind) -> None:
        """Pause the load, and forget the blocks after the rewind's target."""
        number = min(rewind.number, (self.rewind or rewind).number)
        self.rewind = Rewind(rewind.epoch, number)
        self.rewind_count += 1
        self._is_following.clear()
        self._is_rewinding.set()
        self.sealed_up_to = min(self.sealed_up_to, number)
        self.streamed_up_to = min(self.streamed_up_to, number)
        for timing in self.timings.values():
            if timing.block_number > number:
                timing.streamed_at = timing.sealed_at = 0.0
                timing.block_number = 0
        self._observer.on_rewind(number)

    async def next_rewind(self) -> Rewind:
        """Wait for a rewind that the load has yet to follow."""
        while self.rewind is None:
            await self._is_rewinding.wait()
        return self.rewind

    def on_rewind_followed(self, *, drops_transactions: bool) -> None:
        """Resume the load, because the node has rewound and the nonces are right."""
        self.rewind = None
        self._is_rewinding.clear()
        self._is_following.set()
        if not drops_transactions:
            self._observer.on_transactions_returned()

    async def wait_for_rewind_to_end(self) -> None:
        """Wait until no rewind remains to be followed."""
        while self.rewind is not None:
            await self._is_following.wait()

    def waiting(self) -> list[tuple[bytes, TransactionTiming]]:
        """Return the transactions that may yet be included, oldest first, each with its hash."""
        return [each for each in self.timings.items() if each[1].is_waiting]

    def discard(self, transaction: bytes, timing: TransactionTiming, reason: str) -> None:
        """Stop expecting a transaction."""
        timing.discard_reason = reason
        self._observer.on_superseded(data(transaction))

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
        """Return whether every accepted transaction is sealed, unless it was discarded or lost."""
        return not self.rewind and not any(each.is_awaited for each in self.timings.values() if each.accepted_at)

    def is_stream_behind(self) -> bool:
        """Return whether the stream may yet deliver a transaction that is already sealed."""
        unstreamed = (each.block_number for each in self.timings.values() if each.sealed_at and not each.streamed_at)
        return bool(self._streams) and max(unstreamed, default=-1) >= self.streamed_up_to

    def never_seen(self) -> list[tuple[bytes, TransactionTiming]]:
        """Return the accepted transactions that were in no flashblock and no sealed block, each with its hash."""
        return [
            (transaction, each)
            for transaction, each in self.timings.items()
            if each.accepted_at and not each.was_included
        ]
