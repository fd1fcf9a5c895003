"""What becomes of a load's events. The purpose of the load decides, and each purpose has a class."""

import asyncio
import time
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.chaos import history
from flashblocks.chaos.clients.load_history import LoadHistory

POLL_RECEIPT_S = 0.05
CONCURRENT_RECEIPT_POLLS_MAX = 32
"""Limit on transactions whose receipt is polled at once, so that polling does not overload a lagging node."""


class LoadObserver:
    """Ignores every event, as a load does that only keeps a chain busy. Transactions are named by their hash."""

    needs_stream = False
    """Whether the load must have subscribed before it sends."""
    follows_rewinds = False
    """Whether `on_sealed` must also be called for a transaction that is sealed again after a rewind."""

    def on_delayed(self, due_at: float) -> None:
        """Handle a request that is due, but is sent later or never."""

    def on_signed(self, transaction: str, due_at: float) -> None:
        """Handle a transaction that is about to be sent."""

    def on_accepted(self, transaction: str, at: float, *, is_awaited: bool) -> None:
        """Handle the node's response. The transaction may have been sealed or superseded before that arrived."""

    def on_send_failed(self, transaction: str, error: str) -> None:
        """Handle a send that was rejected, or had no response."""

    def on_stream_event(self, event: history.HistoryEvent) -> None:
        """Handle any event of the stream."""

    def on_streamed(self, transaction: str, number: int) -> None:
        """Handle the first appearance of one of the load's transactions in a flashblock."""

    def on_block(self, block: history.ObservedBlock) -> None:
        """Handle the next sealed block."""

    def on_sealed(self, transaction: str, number: int, at: float) -> None:
        """Handle one of the load's transactions in a sealed block."""

    def on_superseded(self, transaction: str) -> None:
        """Handle one of the load's transactions that was discarded on purpose, or whose nonce is used."""

    def on_rewind(self, number: int) -> None:
        """Handle a rewind, after which `on_block` gets the blocks after `number` again."""

    def on_transactions_returned(self) -> None:
        """Handle that the last rewind has dropped no transaction, so that the chain must include them again."""

    def conclude(self, doubts: Sequence[str], node_error: str) -> dict[str, Any]:
        """Return the verdict's fields of a `LoadReport`, or none if the load has no verdict."""
        return {}


class VerdictObserver(LoadObserver):
    """Runs the checker, for a load that has a verdict of its own."""

    needs_stream = True

    def __init__(self, first_head: int, *, has_stream: bool) -> None:
        self._history = LoadHistory(first_head, has_stream=has_stream)

    def on_accepted(self, transaction: str, at: float, *, is_awaited: bool) -> None:
        """Require that the transaction is sealed."""
        if is_awaited:
            self._history.expect(history.TransactionAcknowledged(at, transaction))

    def on_stream_event(self, event: history.HistoryEvent) -> None:
        """Pass the event to the checker."""
        self._history.record(event)

    def on_block(self, block: history.ObservedBlock) -> None:
        """Pass the block to the checker."""
        self._history.record(block)

    def on_superseded(self, transaction: str) -> None:
        """Stop requiring that the transaction is sealed."""
        self._history.excuse(transaction)

    def on_rewind(self, number: int) -> None:
        """Let the checker forget the discarded blocks."""
        self._history.forget_above(number)

    def on_transactions_returned(self) -> None:
        """Note the doubt, because this load no longer follows a transaction once it is sealed."""
        self._history.is_rewound = True

    def conclude(self, doubts: Sequence[str], node_error: str) -> dict[str, Any]:
        """Return the checker's verdict."""
        return self._history.conclude(doubts, node_error)


class DrillObserver(LoadObserver):
    """Records each transaction's stages in the history of a drill, whose load also runs while the proxies are down.

    Args:
        spawn: Runs a request in the background.
    """

    follows_rewinds = True

    def __init__(
        self,
        record: Callable[[history.HistoryEvent], None],
        rpc: RpcClient,
        spawn: Callable[[Coroutine[Any, Any, None]], None],
        first_head: int,
    ) -> None:
        self._record = record
        self._rpc = rpc
        self._spawn = spawn
        self._sealed_up_to = first_head
        self._poll_count = 0
        self._rewind_count = 0

    def on_delayed(self, due_at: float) -> None:
        """Record the request, which the service levels count even if it is never sent."""
        self._record(history.SendDelayed(due_at))

    def on_signed(self, transaction: str, due_at: float) -> None:
        """Record the send."""
        self._record(history.TransactionSent(time.time(), transaction, due_at))

    def on_accepted(self, transaction: str, at: float, *, is_awaited: bool) -> None:
        """Record the acknowledgement."""
        self._record(history.TransactionAcknowledged(at, transaction))

    def on_send_failed(self, transaction: str, error: str) -> None:
        """Record the failure."""
        self._record(history.SendFailed(time.time(), transaction, error))

    def on_streamed(self, transaction: str, number: int) -> None:
        """Poll for the receipt as a wallet would, and record it if it arrives before the block is sealed."""
        self._spawn(self._poll_receipt(transaction, number, self._rewind_count))

    def on_block(self, block: history.ObservedBlock) -> None:
        """End the polls for this block's receipts."""
        self._sealed_up_to = block.number

    def on_sealed(self, transaction: str, number: int, at: float) -> None:
        """Record the inclusion."""
        self._record(history.TransactionIncluded(at, transaction, number))

    def on_superseded(self, transaction: str) -> None:
        """Record that the transaction can no longer be sealed."""
        self._record(history.TransactionSuperseded(time.time(), transaction))

    def on_rewind(self, number: int) -> None:
        """End the polls, because a receipt may now be of another block."""
        self._rewind_count += 1
        self._sealed_up_to = min(self._sealed_up_to, number)

    async def _poll_receipt(self, transaction: str, number: int, rewind_count: int) -> None:
        if self._poll_count >= CONCURRENT_RECEIPT_POLLS_MAX:
            return
        self._poll_count += 1
        try:
            while self._sealed_up_to < number and self._rewind_count == rewind_count:
                with suppress(RpcNoResponse, RpcRejected):
                    if await self._rpc.call("eth_getTransactionReceipt", transaction) is not None:
                        self._record(history.TransactionPreconfirmed(time.time(), transaction, number))
                        return
                await asyncio.sleep(POLL_RECEIPT_S)
        finally:
            self._poll_count -= 1
