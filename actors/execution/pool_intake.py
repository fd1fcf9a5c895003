"""Add forwarded transactions to the pool, one batch at a time: decode them, then trust or recover their senders."""

import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from flashblocks.actors.execution.time_slicing import Steps, run_in_slices
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.execution.errors import InvalidTransaction, StateNotFetched
from flashblocks.execution.pool.pool import TransactionPool
from flashblocks.execution.pool.validation import FORK_STATE_UNAVAILABLE, decode_for_pool, validate_size
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.transaction import Transaction, set_trusted_sender
from flashblocks.tracing.context import forwarding_traceparent, transaction_root
from flashblocks.wire.jsonrpc import SERVER_ERROR
from flashblocks.wire.transactions import EARLIER_ERA_MESSAGE, ForwardedTransaction, ForwardResult


async def skip_account_fetch(transactions: Sequence[Transaction]) -> None:
    """Do nothing: a chain that is not forked has no accounts to fetch before validation."""


class PoolIntake:
    """The `BatchHandler` behind a pool's forwarding endpoint.

    Args:
        recover: Recovers the senders of several transactions.
        on_submitted: Called with the hash of each accepted transaction, with the caller's trace in CALLER.
        trust_senders: Whether to accept the senders claimed by an authenticated forwarder. Builders do, because they
            only propose. A client that validates their proposals recovers every sender itself.
        fetch_accounts: Fetches the senders' accounts on a forked chain.
        clock: Returns the arrival time of a transaction, in Unix seconds.
        accepts_era: Returns whether no rewind has dropped a transaction, given its hash and era.
    """

    def __init__(
        self,
        pool: TransactionPool,
        recover: Callable[[Sequence[Transaction]], Awaitable[None]],
        on_submitted: Callable[[bytes], None],
        *,
        trust_senders: bool,
        fetch_accounts: Callable[[Sequence[Transaction]], Awaitable[None]] = skip_account_fetch,
        clock: Callable[[], float] = time.time,
        accepts_era: Callable[[bytes, int], bool] = lambda tx_hash, era: True,
    ) -> None:
        self._accepts_era = accepts_era
        self._clock = clock
        self._fetch_accounts = fetch_accounts
        self._pool = pool
        self._recover = recover
        self._on_submitted = on_submitted
        self._trust_senders = trust_senders

    async def receive(
        self,
        forwarded: tuple[ForwardedTransaction, ...],
        trusted: bool,
        respond: Callable[[Sequence[ForwardResult]], None],
    ) -> None:
        """Decode a forwarded batch, recover its senders, add it to the pool in order, and respond with the results."""
        decoded = await run_in_slices(self._decode_all(forwarded, trusted and self._trust_senders))
        transactions = [tx for tx in decoded if isinstance(tx, Transaction)]
        if unrecovered := [tx for tx in transactions if tx.sender_unknown]:
            with suppress(InvalidTransaction):  # each is recovered again below, where only the invalid one is rejected
                await self._recover(unrecovered)
        with suppress(InvalidTransaction):  # only the transactions whose accounts are still missing are rejected below
            await self._fetch_accounts(transactions)
        # Signal to the callbacks that this batch is traced. Each transaction has its own trace, derived from its hash.
        traceparent = transaction_root(transactions[0].hash).traceparent if transactions and forwarded[0].traced else ""
        CALLER.set(CALLER.get()._replace(traceparent=traceparent))
        respond(await run_in_slices(self._add_all(forwarded, decoded)))

    def _decode_all(
        self, forwarded: tuple[ForwardedTransaction, ...], trust_sender: bool
    ) -> Steps[list[Transaction | str]]:
        decoded = []
        for each in forwarded:
            decoded.append(self._decode(each, trust_sender))
            yield None
        return decoded

    def _add_all(
        self, forwarded: tuple[ForwardedTransaction, ...], decoded: list[Transaction | str]
    ) -> Steps[list[ForwardResult]]:
        outcomes = []
        caller = CALLER.get()
        for each, tx in zip(forwarded, decoded, strict=True):
            if each.is_trace_requested and isinstance(tx, Transaction):  # the header applies to this hash alone
                CALLER.set(caller._replace(traceparent=forwarding_traceparent(tx.hash, is_requested=True)))
            rejection = tx if isinstance(tx, str) else self._add(tx, each.era)
            outcomes.append(
                ForwardResult(each.number) if rejection is None else ForwardResult(each.number, SERVER_ERROR, rejection)
            )
            yield None
        return outcomes

    def _decode(self, forwarded: ForwardedTransaction, trust_sender: bool) -> Transaction | str:
        """Return the decoded transaction, or the rejection reason."""
        try:
            validate_size(forwarded.raw, self._pool.limits.transaction_size_bytes_max)
            # Transactions are resent until a block includes them, so a duplicate must be rejected cheaply.
            self._pool.reject_known(keccak256(forwarded.raw))
            tx = decode_for_pool(forwarded.raw, self._pool.limits.transaction_size_bytes_max)
        except InvalidTransaction as error:
            return str(error)
        if trust_sender and forwarded.sender:
            set_trusted_sender(tx, forwarded.sender)
        return tx

    def _add(self, tx: Transaction, era: int) -> str | None:
        """Add the transaction to the pool. Return the rejection reason, or None if it was accepted."""
        if not self._accepts_era(tx.hash, era):
            return EARLIER_ERA_MESSAGE
        try:
            self._pool.add(tx, self._clock())
        except InvalidTransaction as error:
            return str(error)
        except StateNotFetched as error:
            return f"{FORK_STATE_UNAVAILABLE}no endpoint returned the account 0x{error.address.hex()}"
        self._on_submitted(tx.hash)
        return None
