"""Prefetch the fork state that transactions need, in the background, so that no block waits for the network.

A transaction that touches unfetched state is left out of the flashblock. This module dry-runs it, fetches what it
touches in as few round trips as possible, and makes it a candidate again. The fetched state enters the block as a
deposit before the transaction.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from secrets import token_bytes
from typing import Any, Final

from flashblocks.actors.fork.endpoints import ForkFetchError
from flashblocks.actors.fork.reader import ForkReader
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.state.fork_import import encode_import_deposit
from flashblocks.execution.state.world import ForkStateSource, WorldState
from flashblocks.fork.requests import StateKey, with_likely_keys
from flashblocks.fork.state_cache import OPTIMISTIC_SLOT_VALUE, AccessRecorder, ForkStateCache
from flashblocks.tracing.logs import Logger
from flashblocks.wire.hexadecimal import data, quantity

DISCOVERY_ROUNDS_MAX: Final = 64
"""Each round discovers the state that the previous one led to, so this bounds the depth of contract calls."""
PREFETCHES_MAX: Final = 256
FORK_STATE_BYTES_MAX: Final = 192 * 1024
"""Fork state imported per flashblock. The rest goes into the next one."""
PRECEDING_TRANSACTIONS_MAX: Final = 8
ATTEMPTS_MAX: Final = 3
RETRY_DELAY_S: Final = 2.0


DryRunFactory = Callable[[Sequence[Transaction]], Callable[[ForkStateSource], None]]
"""Prepares a dry run of transactions on the newest state. The `ForkStateSource` sees every key they touch."""


class ForkStatePrefetcher:
    """One execution client's implementation of `flashblocks.builder.prefetch.Prefetcher`."""

    def __init__(
        self,
        reader: ForkReader,
        dry_run: DryRunFactory,
        sender_queue: Callable[[bytes], list[Transaction]],
        on_done: Callable[[bytes, str], None],
        log: Logger,
    ) -> None:
        self._reader = reader
        self._dry_run = dry_run
        self._sender_queue = sender_queue
        self._on_done = on_done
        self._log = log
        self._tasks: dict[bytes, asyncio.Task[None]] = {}
        self._keys_to_import: dict[StateKey, None] = {}
        self._awaiting_import: set[bytes] = set()  # transactions whose state is imported by the next flashblock
        self._concurrency = asyncio.Semaphore(8)

    @property
    def cache(self) -> ForkStateCache:
        """All fork state that this process has fetched."""
        return self._reader.cache

    async def close(self) -> None:
        """Cancel all prefetches and close the reader."""
        reading = list(self._tasks.values())
        for task in reading:
            task.cancel()
        await asyncio.gather(*reading, return_exceptions=True)
        await self._reader.close()

    async def fetch_accounts(self, transactions: Sequence[Transaction]) -> None:
        """Fetch the senders and EIP-7702 authorities that the pool needs to validate these transactions.

        Raises:
            InvalidTransaction: If no endpoint responds.
        """
        accounts = [StateKey(tx.sender) for tx in transactions]
        for tx in transactions:
            for authorization in tx.authorization_list:
                try:
                    accounts.append(StateKey(authorization.authority()))
                except InvalidTransaction:
                    continue  # an invalid authorization sets no code
        try:
            await self._reader.read(accounts)
        except ForkFetchError as error:
            raise InvalidTransaction(f"cannot fetch the sender's account from the forked chain: {error}") from None

    def is_prefetching(self, tx_hash: bytes) -> bool:
        """Return whether the transaction is still waiting for its state, so that executing it would fail."""
        return tx_hash in self._tasks or tx_hash in self._awaiting_import

    def prefetch(self, transaction: Transaction) -> None:
        """Start fetching the transaction's state, unless that is in progress or too many prefetches are running."""
        if transaction.hash in self._tasks or len(self._tasks) >= PREFETCHES_MAX:
            return
        task = asyncio.ensure_future(self._prefetch_with_retries(transaction))
        self._tasks[transaction.hash] = task

    def state_deposits(self, state: WorldState) -> tuple[bytes, ...]:
        """Return deposit transactions that import the fetched state that is missing from `state`."""
        if not self._keys_to_import:
            return ()
        pieces = self.cache.parts(self._keys_to_import).missing_in(state).split(FORK_STATE_BYTES_MAX)
        first = next(pieces, None)
        more = next(pieces, None)
        if more is None:
            self._awaiting_import.clear()
        if first is None:
            self._keys_to_import.clear()
            return ()
        return (encode_import_deposit(first, token_bytes(8)),)

    async def state_deposits_for(self, transactions: Sequence[Transaction], state: WorldState) -> list[bytes]:
        """Return the deposits that import the fork state which these deposits need. Raises ForkFetchError."""
        missing = self.cache.parts(await self._fetch_touched_keys(transactions)).missing_in(state)
        return [encode_import_deposit(piece, token_bytes(8)) for piece in missing.split(FORK_STATE_BYTES_MAX // 2)]

    async def _prefetch_with_retries(self, transaction: Transaction) -> None:
        failure = "fetching the transaction's state from the forked chain did not complete"
        try:
            async with self._concurrency:
                for attempt in range(ATTEMPTS_MAX):
                    try:
                        # Run the sender's earlier transactions first: they may be waiting for the same state.
                        queue = [tx for tx in self._sender_queue(transaction.sender) if tx.nonce < transaction.nonce]
                        together = [*queue[-PRECEDING_TRANSACTIONS_MAX:], transaction]
                        hint = _as_call_object(transaction) if attempt == 0 else None
                        self._keys_to_import |= await self._fetch_touched_keys(together, hint)
                        self._awaiting_import.add(transaction.hash)
                        failure = ""
                        return
                    except ForkFetchError as error:
                        failure = str(error)
                        self._log.warning(
                            "failed to fetch fork state for a transaction", tx_hash=transaction.hash, error=failure
                        )
                        await asyncio.sleep(RETRY_DELAY_S)
        finally:
            del self._tasks[transaction.hash]
            self._on_done(transaction.hash, failure)

    async def _fetch_touched_keys(
        self, transactions: Sequence[Transaction], message: dict[str, Any] | None = None
    ) -> dict[StateKey, None]:
        """Fetch and return every fork state key that the transactions touch. Raises ForkFetchError.

        If `message` is given, an endpoint is also asked for an access hint for it.
        """
        for round_number in range(DISCOVERY_ROUNDS_MAX):
            recorder = AccessRecorder(self.cache)
            optimistic = AccessRecorder(self.cache, OPTIMISTIC_SLOT_VALUE)
            await asyncio.to_thread(self._dry_run(transactions), recorder)
            if not recorder.missing:
                return recorder.used
            if recorder.missing_slots():
                await asyncio.to_thread(self._dry_run(transactions), optimistic)
            keys = with_likely_keys(recorder.missing, optimistic.missing_slots())
            if round_number == 0 and message is not None and self._reader.load_from_disk(keys):
                hinted, _ = await asyncio.gather(self._reader.access_hint(message), self._reader.read(keys))
                await self._reader.read(hinted)
            else:
                await self._reader.read(keys)
        raise ForkFetchError(
            f"the transaction still needs more fork state after {DISCOVERY_ROUNDS_MAX} rounds of fetching"
        )


def _as_call_object(transaction: Transaction) -> dict[str, Any]:
    """Convert a transaction to the call object of eth_createAccessList."""
    to = {} if transaction.to is None else {"to": data(transaction.to)}
    return {
        "from": data(transaction.sender),
        **to,
        "value": quantity(transaction.value),
        "input": data(transaction.data),
    }
