"""Load shedding at the rpc-node, by the delay from a transaction's arrival until this node can serve its receipt.

An ingress sheds load too, but does not see the time spent in the rpc-node, and is asked only after the rpc-node has
paid for decoding the transaction and recovering its sender.
"""

import asyncio
from collections.abc import Awaitable, Callable

from flashblocks.actors.rpc_node.driver import PendingDriver
from flashblocks.actors.rpc_node.send_pacer import SendPacer
from flashblocks.execution.pool.load_shedding import (
    BUSY_MESSAGE,
    HOLD_S,
    NONCE_GAP_MESSAGE,
    HeldTransactions,
    LoadShedder,
)
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.rpc_node.chain_updates import ChainUpdate, InclusionChanged
from flashblocks.rpc_node.sent_transactions import SentTransactions
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, RpcError

WAITING_S_MAX = 60.0  # a transaction that waits longer is stuck for another reason, and is not part of the backlog


class OverloadGuard:
    """Tracks the admitted transactions until they are included, and rejects new ones while that takes too long."""

    def __init__(self, driver: PendingDriver, pacer: SendPacer, now: Callable[[], float]) -> None:
        self._driver = driver
        self._pacer = pacer
        self._now = now
        self._shedder = LoadShedder()
        self._held = HeldTransactions()
        self._waiting = SentTransactions(seconds_max=WAITING_S_MAX)
        self._forwarding_s = 0.0  # of the latest transaction
        driver.listeners.append(self._on_update)

    def check_undecoded(self, raw: bytes, client_ip: str) -> None:
        """Raise RpcError if the transaction can be rejected without decoding it."""
        if self._shedder.rejects_undecoded(self._now(), client_ip, raw):
            raise RpcError(LIMIT_EXCEEDED, BUSY_MESSAGE)

    async def forward(
        self,
        transaction: Transaction,
        client_ip: str,
        arrived_at: float,
        send: Callable[[Transaction, str], Awaitable[None]],
    ) -> None:
        """Admit a transaction and `send` it. Raise RpcError if it is rejected, here or by `send`.

        Its delay counts from `arrived_at`, because on a saturated node much of it passes before the admission.
        """
        if transaction.nonce in self._waiting.nonces(transaction.sender):  # a repeat or replacement adds no backlog
            return await send(transaction, client_ip)
        message = self._admit(transaction, client_ip, arrived_at)
        if message == NONCE_GAP_MESSAGE:
            message = await self._admit_after_predecessor(transaction, client_ip, arrived_at)
        else:
            self._held.release(transaction.sender, transaction.nonce + 1)
        if message is not None:
            raise RpcError(LIMIT_EXCEEDED, message)
        try:
            await send(transaction, client_ip)
        except RpcError:
            self._waiting.discard(transaction.hash)
            raise
        self._forwarding_s = self._now() - arrived_at

    def on_dropped(self, tx_hash: bytes) -> None:
        """Stop tracking a transaction that an ingress dropped."""
        self._waiting.discard(tx_hash)

    def _admit(self, transaction: Transaction, client_ip: str, arrived_at: float) -> str | None:
        now = self._now()
        self._shedder.record_forwarded(now, self._forwarding_s, len(self._waiting))
        queued = self._waiting.nonces(transaction.sender)
        message = self._shedder.admit(
            now, client_ip, transaction.sender, transaction.nonce, queued, lambda: self._next_nonce(transaction)
        )
        if message is None:
            self._waiting.add(transaction, arrived_at)
        return message

    async def _admit_after_predecessor(self, transaction: Transaction, client_ip: str, arrived_at: float) -> str | None:
        outcome: asyncio.Future[str | None] = asyncio.get_running_loop().create_future()

        def retry() -> None:
            if not outcome.done():  # otherwise the call was cancelled
                outcome.set_result(self._admit(transaction, client_ip, arrived_at))

        if not self._held.hold(transaction.sender, transaction.nonce, retry):
            return NONCE_GAP_MESSAGE
        try:
            await asyncio.wait((outcome,), timeout=HOLD_S)
            if not outcome.done():
                await self._pacer.wait()  # on a saturated node, the missing nonce may have arrived long ago
        except asyncio.CancelledError:
            outcome.cancel()
            raise
        finally:
            if outcome.cancelled() or not outcome.done():
                self._held.release(transaction.sender, transaction.nonce)
        return outcome.result()

    def _next_nonce(self, transaction: Transaction) -> int:
        """Return the sender's next nonce in the pending state, or the transaction's own if that is unknown."""
        state = (self._driver.pending() or self._driver.chain.head).state
        if state is None or (state.is_forked and state.stored_account(transaction.sender) is None):
            return transaction.nonce
        return state.nonce(transaction.sender)

    def _on_update(self, update: ChainUpdate) -> None:
        waiting = self._waiting
        if waiting and isinstance(update, InclusionChanged) and not update.removed:
            now = self._now()
            waited_s = [now - at for tx in update.transactions if (at := waiting.sent_at(tx.hash)) is not None]
            waiting.on_sealed(update.transactions)
            self._shedder.record_completed(now, waited_s, len(waiting))
