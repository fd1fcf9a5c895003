"""How handed-over transactions get into a pool: decoded, their senders known or recovered, a message at a time."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence

from flashblocks.actors.execution.slices import Steps, in_slices
from flashblocks.actors.links.caller import CALLER
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.pool import TransactionPool
from flashblocks.execution.pool.validation import decode_for_pool, validate_size
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.transaction import Transaction, set_trusted_sender
from flashblocks.tracing.context import transaction_root
from flashblocks.wire.jsonrpc import SERVER_ERROR
from flashblocks.wire.transactions import ForwardedTransaction, ForwardResult


async def nothing(transactions: Sequence[Transaction]) -> None:
    """What has to be known of senders before a pool judges them, where the chain is no fork."""


class PoolIntake:
    """The `Take` of a pool's handover port.

    `recover` finds the senders of several transactions, `know` reads their accounts where the chain is a fork.
    `on_submitted(tx_hash)` hears of each that the pool took, with the caller's trace in CALLER. A client that
    `believes` takes a trusted giver's word for the senders. Builders do: they only propose. A client that judges what
    builders propose recovers every sender itself.
    """

    def __init__(
        self,
        pool: TransactionPool,
        recover: Callable[[Sequence[Transaction]], Awaitable[None]],
        on_submitted: Callable[[bytes], None],
        *,
        believes: bool,
        know: Callable[[Sequence[Transaction]], Awaitable[None]] = nothing,
    ) -> None:
        self._know = know
        self._pool, self._recover, self._on_submitted, self._believes = pool, recover, on_submitted, believes

    async def take(
        self, handed: tuple[ForwardedTransaction, ...], trusted: bool, answer: Callable[[Sequence[ForwardResult]], None]
    ) -> None:
        """Decode, recover, add – in the order in which they were handed over."""
        decoded = await in_slices(self._decode_all(handed, trusted and self._believes))
        strangers = [tx for tx in decoded if isinstance(tx, Transaction) and tx.sender_unknown]
        if strangers:
            try:
                await self._recover(strangers)
            except InvalidTransaction:
                pass  # each is asked again below, and the bad one answers for itself
        await self._know([tx for tx in decoded if isinstance(tx, Transaction)])
        # Says to the hooks that these have a trace: each has its own, derived from its hash.
        traced = next((transaction_root(tx.hash) for tx in decoded if isinstance(tx, Transaction)), None)
        CALLER.set(CALLER.get()._replace(traceparent=traced.traceparent if traced and handed[0].traced else ""))
        answer(await in_slices(self._add_all(handed, decoded)))

    def _decode_all(self, handed: tuple[ForwardedTransaction, ...], believe: bool) -> Steps[list[Transaction | str]]:
        decoded = []
        for each in handed:
            decoded.append(self._decode(each, believe))
            yield None
        return decoded

    def _add_all(
        self, handed: tuple[ForwardedTransaction, ...], decoded: list[Transaction | str]
    ) -> Steps[list[ForwardResult]]:
        outcomes = []
        for each, tx in zip(handed, decoded, strict=True):
            refusal = tx if isinstance(tx, str) else self._add(tx)
            outcomes.append(
                ForwardResult(each.number) if refusal is None else ForwardResult(each.number, SERVER_ERROR, refusal)
            )
            yield None
        return outcomes

    def _decode(self, handed: ForwardedTransaction, believe: bool) -> Transaction | str:
        """The transaction, or why it is none."""
        try:
            validate_size(handed.raw, self._pool.limits.transaction_size_bytes_max)
            # Sent again because no block has taken it yet: that must cost next to nothing.
            self._pool.reject_known(keccak256(handed.raw))
            tx = decode_for_pool(handed.raw, self._pool.limits.transaction_size_bytes_max)
        except InvalidTransaction as error:
            return str(error)
        if believe and handed.sender:
            set_trusted_sender(tx, handed.sender)
        return tx

    def _add(self, tx: Transaction) -> str | None:
        """Why the pool refuses it, or None."""
        try:
            self._pool.add(tx, time.time())
        except InvalidTransaction as error:
            return str(error)
        self._on_submitted(tx.hash)
        return None
