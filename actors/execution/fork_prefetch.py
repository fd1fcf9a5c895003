"""Reading what transactions need of a forked chain, beside the blocks: none of them waits for a network.

A transaction that lacks something is left out of the flashblock. Here it is tried out, what it touches is read, in as
few round trips as it takes, and it is offered again. What it needs comes into the block before it.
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
from flashblocks.wire.hexadecimal import data, quantity

DISCOVERY_ROUNDS_MAX: Final = 64
"""Each finds what the one before led to: as deep as contracts call each other."""
PREFETCHES_MAX: Final = 256
FORK_STATE_BYTES_MAX: Final = 192 * 1024
"""Of a flashblock; the rest comes with the next one."""
PRECEDING_TRANSACTIONS_MAX: Final = 8
ATTEMPTS_MAX: Final = 3
RETRY_DELAY_S: Final = 2.0


DryRunFactory = Callable[[Sequence[Transaction]], Callable[[ForkStateSource], None]]
"""What executes transactions on the newest state, to no avail; `Behind` hears what they touch."""


class ForkStatePrefetcher:
    """`flashblocks.builder.ahead.Ahead` of one execution client."""

    def __init__(
        self,
        reader: ForkReader,
        dry_run: DryRunFactory,
        sender_queue: Callable[[bytes], list[Transaction]],
        on_done: Callable[[bytes, str], None],
        log: Any,
    ) -> None:
        self._reader, self._dry_run, self._sender_queue, self._on_done, self._log = (
            reader,
            dry_run,
            sender_queue,
            on_done,
            log,
        )
        self._tasks: dict[bytes, asyncio.Task[None]] = {}
        self._keys_to_import: dict[StateKey, None] = {}
        self._awaiting_import: set[bytes] = set()  # transactions whose needs come in with the next flashblock
        self._concurrency = asyncio.Semaphore(8)

    @property
    def cache(self) -> ForkStateCache:
        """Everything that this process has read."""
        return self._reader.cache

    async def close(self) -> None:
        """Stop reading."""
        reading = list(self._tasks.values())
        for task in reading:
            task.cancel()
        await asyncio.gather(*reading, return_exceptions=True)
        await self._reader.close()

    async def fetch_accounts(self, transactions: Sequence[Transaction]) -> None:
        """Read the accounts that a pool looks at; raises InvalidTransaction where nobody answers."""
        accounts = [StateKey(tx.sender) for tx in transactions]
        for tx in transactions:
            for authorization in tx.authorization_list:
                try:
                    accounts.append(StateKey(authorization.authority()))
                except InvalidTransaction:
                    continue  # it sets nobody's code
        try:
            await self._reader.read(accounts)
        except ForkFetchError as error:
            raise InvalidTransaction(f"the sender's account cannot be read: {error}") from None

    def is_prefetching(self, tx_hash: bytes) -> bool:
        """Whether to try it is in vain for now."""
        return tx_hash in self._tasks or tx_hash in self._awaiting_import

    def prefetch(self, transaction: Transaction) -> None:
        """Begin to read for it."""
        if transaction.hash in self._tasks or len(self._tasks) >= PREFETCHES_MAX:
            return
        task = asyncio.ensure_future(self._prefetch_with_retries(transaction))
        self._tasks[transaction.hash] = task

    def state_deposits(self, state: WorldState) -> tuple[bytes, ...]:
        """What was read and `state` does not have, as transactions that bring it in."""
        if not self._keys_to_import:
            return ()
        pieces = self.cache.parts(self._keys_to_import).missing_in(state).split(FORK_STATE_BYTES_MAX)
        first, more = next(pieces, None), next(pieces, None)
        if more is None:
            self._awaiting_import.clear()
        if first is None:
            self._keys_to_import.clear()
            return ()
        return (encode_import_deposit(first, token_bytes(8)),)

    async def state_deposits_for(self, transactions: Sequence[Transaction], state: WorldState) -> list[bytes]:
        """What has to be in the chain before these deposits, as others; raises NoAnswer."""
        missing = self.cache.parts(await self._fetch_touched_keys(transactions)).missing_in(state)
        return [encode_import_deposit(piece, token_bytes(8)) for piece in missing.split(FORK_STATE_BYTES_MAX // 2)]

    async def _prefetch_with_retries(self, transaction: Transaction) -> None:
        failure = "nobody has read what it needs of the forked chain"
        try:
            async with self._concurrency:
                for attempt in range(ATTEMPTS_MAX):
                    try:
                        # Those of the same sender before it come first: they may wait for the same.
                        queue = [tx for tx in self._sender_queue(transaction.sender) if tx.nonce < transaction.nonce]
                        together = [*queue[-PRECEDING_TRANSACTIONS_MAX:], transaction]
                        hint = _as_call_object(transaction) if attempt == 0 else None
                        self._keys_to_import |= await self._fetch_touched_keys(together, hint)
                        self._awaiting_import.add(transaction.hash)
                        failure = ""
                        return
                    except ForkFetchError as error:
                        failure = str(error)
                        self._log.warning("the forked chain is not read", tx_hash=transaction.hash, error=failure)
                        await asyncio.sleep(RETRY_DELAY_S)
        finally:
            del self._tasks[transaction.hash]
            self._on_done(transaction.hash, failure)

    async def _fetch_touched_keys(
        self, transactions: Sequence[Transaction], message: dict[str, Any] | None = None
    ) -> dict[StateKey, None]:
        """Everything of the fork that they need, read; endpoints may have a word on `message`. Raises NoAnswer."""
        for round_number in range(DISCOVERY_ROUNDS_MAX):
            recorder, optimistic = AccessRecorder(self.cache), AccessRecorder(self.cache, OPTIMISTIC_SLOT_VALUE)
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
            f"it touches more and more of the forked chain: after {DISCOVERY_ROUNDS_MAX} looks there is still more"
        )


def _as_call_object(transaction: Transaction) -> dict[str, Any]:
    """As eth_createAccessList takes it."""
    to = {} if transaction.to is None else {"to": data(transaction.to)}
    return {
        "from": data(transaction.sender),
        **to,
        "value": quantity(transaction.value),
        "input": data(transaction.data),
    }
