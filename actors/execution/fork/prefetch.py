"""Prefetch the fork state that transactions need, in the background, so that no block waits for the network.

A transaction that touches unfetched state is left out of the flashblock. This module dry-runs it, fetches what it
touches in as few round trips as possible, and makes it eligible again. The fetched state enters the block as a
deposit before the transaction.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from secrets import token_bytes
from typing import Final

from flashblocks.actors.execution.fork.discovery import UNPREDICTABLE_STATE, StateDiscovery
from flashblocks.actors.fork.endpoints import ForkFetchError
from flashblocks.actors.fork.reader import ForkReader
from flashblocks.builder.crash_guard import CrashGuard
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.errors import InvalidTransaction, MissingState
from flashblocks.execution.pool.pool import authorities_of
from flashblocks.execution.pool.validation import FORK_STATE_UNAVAILABLE
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.state.fork_import import encode_import_deposit
from flashblocks.execution.state.world import WorldState
from flashblocks.fork.dry_run import DryRunBlock
from flashblocks.fork.requests import StateKey
from flashblocks.fork.state_cache import ForkStateCache
from flashblocks.tracing.logs import Logger
from flashblocks.wire.bounded_dict import BoundedDict

PREFETCHES_MAX: Final = 256
WAITING_TRACKED_MAX: Final = 4_096
FORK_STATE_BYTES_MAX: Final = 192 * 1024
"""Fork state per import deposit. The rest goes into the next flashblock."""
FETCH_ATTEMPTS_MAX: Final = 2
RETRY_DELAY_S: Final = 2.0
FUTILE_PREFETCHES_MAX: Final = 10
"""Prefetches for one transaction while no other waiting transaction to the same contract runs and moves its slots."""
PREFETCHES_PER_TRANSACTION_MAX: Final = 1_000
LEAD_S_MAX: Final = 16
"""How far ahead the state of a later block is fetched."""


@dataclass(slots=True)
class _WaitingTransaction:
    """A transaction that has missed fork state and has not run since."""

    to: bytes | None
    prefetches: int = 0
    futile_prefetches: int = 0
    skipped_blocks: range = range(0)  # the blocks before the one whose state was fetched ahead


class ForkStatePrefetcher:
    """One execution client's implementation of `flashblocks.builder.prefetch.Prefetcher`."""

    def __init__(
        self, reader: ForkReader, on_done: Callable[[bytes, str], None], log: Logger, guard: CrashGuard
    ) -> None:
        self._reader = reader
        self._on_done = on_done
        self._log = log
        self._tasks: dict[bytes, asyncio.Task[None]] = {}
        self._keys_to_import: dict[StateKey, None] = {}
        self._awaiting_import: set[bytes] = set()  # transactions whose state is imported by the next flashblock
        self._waiting = BoundedDict[bytes, _WaitingTransaction](WAITING_TRACKED_MAX)
        self._has_fetched_state = False
        self._discovery = StateDiscovery(reader, guard)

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
        accounts = [StateKey(each) for tx in transactions for each in (tx.sender, *authorities_of(tx))]
        try:
            await self._reader.read(accounts)
        except ForkFetchError as error:
            raise InvalidTransaction(f"cannot fetch the sender's account from the forked chain: {error}") from None

    def is_prefetching(self, tx_hash: bytes) -> bool:
        """Return whether the transaction is still waiting for its state, so that executing it would fail."""
        return tx_hash in self._tasks or tx_hash in self._awaiting_import

    def prefetch(self, transaction: Transaction, block: OpenBlock) -> None:
        """Start fetching the transaction's state, unless that is in progress or too many prefetches are running."""
        if transaction.hash in self._tasks or len(self._tasks) >= PREFETCHES_MAX:
            return
        waiting = self._waiting.setdefault(transaction.hash, _WaitingTransaction(transaction.to))
        if block.number not in waiting.skipped_blocks:
            prefetching = self._prefetch(transaction, DryRunBlock.from_open_block(block), waiting)
            self._tasks[transaction.hash] = asyncio.ensure_future(prefetching)

    def on_executed(self, transaction: Transaction) -> None:
        """Forget the transaction's prefetches. It may have moved the slots that others to its contract wait for."""
        if self._waiting.pop(transaction.hash, None) is not None:
            for other in list(self._waiting.values()):  # a long-running transaction executes in a thread
                if other.to == transaction.to:
                    other.futile_prefetches = 0

    def has_fetched_state(self) -> bool:
        """Return whether a prefetch has finished since the last call of `state_deposits`."""
        return self._has_fetched_state

    def state_deposits(self, state: WorldState) -> tuple[bytes, ...]:
        """Return deposit transactions that import the fetched state that is missing from `state`."""
        self._has_fetched_state = False
        if not self._keys_to_import:
            self._awaiting_import.clear()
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

    async def state_deposits_for(self, transactions: Sequence[Transaction], block: DryRunBlock) -> list[bytes]:
        """Return the deposits that import the fork state which deposits after `block` need.

        Raises ForkFetchError.
        """
        return self._discovery.deposits(await self._discovery.fetch_in_blocks(block, transactions, [1]), block.state)

    async def _prefetch(self, transaction: Transaction, block: DryRunBlock, waiting: _WaitingTransaction) -> None:
        """Fetch the transaction's state, and report the outcome. A failure drops the transaction."""
        failure = "the prefetch did not complete"
        try:
            failure = await self._fetch_with_retries(transaction, block, waiting)
        except MissingState:  # the block's state was pruned during a long fetch, which goes on in a newer block
            waiting.futile_prefetches = 0
            failure = ""
        finally:
            del self._tasks[transaction.hash]
            if failure:
                self._waiting.pop(transaction.hash, None)
            self._on_done(transaction.hash, failure and FORK_STATE_UNAVAILABLE + failure)

    async def _fetch_with_retries(
        self, transaction: Transaction, block: DryRunBlock, waiting: _WaitingTransaction
    ) -> str:
        """Queue the transaction's state for import. Return why that failed, or an empty string."""
        if waiting.futile_prefetches >= FUTILE_PREFETCHES_MAX or waiting.prefetches >= PREFETCHES_PER_TRANSACTION_MAX:
            return UNPREDICTABLE_STATE
        # A slot may depend on the block's number or time, so fetch for later blocks too. The lead doubles until the
        # endpoint answers before those blocks begin.
        lead = min(2**waiting.futile_prefetches, block.blocks_in(LEAD_S_MAX))
        waiting.prefetches += 1
        waiting.futile_prefetches += 1
        for attempt in range(FETCH_ATTEMPTS_MAX):
            if attempt:
                await asyncio.sleep(RETRY_DELAY_S)
            try:
                keys = await self._discovery.fetch_in_blocks(block, [transaction], [0])
                later_keys = await self._discovery.fetch_in_blocks(block, [transaction], [lead, lead + 1])
            except ForkFetchError as error:
                failure = str(error)
                self._log.warning(
                    "failed to fetch fork state for a transaction", tx_hash=transaction.hash, error=failure
                )
                continue
            if later_keys.keys() - keys.keys():
                waiting.skipped_blocks = range(block.header.number, block.header.number + lead)
            self._keys_to_import |= keys | later_keys
            self._awaiting_import.add(transaction.hash)
            self._has_fetched_state = True
            return ""
        return failure
