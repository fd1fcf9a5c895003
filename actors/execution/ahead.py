"""Reading what transactions need of a forked chain, beside the blocks: none of them waits for a network.

A transaction that lacks something is left out of the flashblock. Here it is tried out, what it touches is read, in as
few round trips as it takes, and it is offered again. What it needs comes into the block before it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from secrets import token_bytes
from typing import Any, Final

from flashblocks.actors.fork.endpoints import NoAnswer
from flashblocks.actors.fork.reader import ForkReader
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.state.fork_import import encode_import_deposit
from flashblocks.execution.state.world import ForkStateSource, WorldState
from flashblocks.fork.requests import StateKey, with_likely_keys
from flashblocks.fork.state_cache import OPTIMISTIC_SLOT_VALUE, AccessRecorder, ForkStateCache
from flashblocks.wire.hexadecimal import data, quantity

LOOKS_MAX: Final = 64
"""Each finds what the one before led to: as deep as contracts call each other."""
READING_MAX: Final = 256
PARTS_BYTES_MAX: Final = 192 * 1024
"""Of a flashblock; the rest comes with the next one."""
TOGETHER_MAX: Final = 8
TRIES_MAX: Final = 3
AGAIN_S: Final = 2.0


TryOut = Callable[[Sequence[Transaction]], Callable[[ForkStateSource], None]]
"""What executes transactions on the newest state, to no avail; `Behind` hears what they touch."""


class ReadingAhead:
    """`flashblocks.builder.ahead.Ahead` of one execution client."""

    def __init__(
        self,
        reader: ForkReader,
        try_out: TryOut,
        queue: Callable[[bytes], list[Transaction]],
        done: Callable[[bytes, str], None],
        log: Any,
    ) -> None:
        self._reader, self._try_out, self._queue, self._done, self._log = reader, try_out, queue, done, log
        self._reading: dict[bytes, asyncio.Task[None]] = {}
        self._wanted: dict[StateKey, None] = {}
        self._coming: set[bytes] = set()  # transactions whose needs come in with the next flashblock
        self._at_once = asyncio.Semaphore(8)

    @property
    def known(self) -> ForkStateCache:
        """Everything that this process has read."""
        return self._reader.known

    async def close(self) -> None:
        """Stop reading."""
        reading = list(self._reading.values())
        for task in reading:
            task.cancel()
        await asyncio.gather(*reading, return_exceptions=True)
        await self._reader.close()

    async def know(self, transactions: Sequence[Transaction]) -> None:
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
        except NoAnswer as error:
            raise InvalidTransaction(f"the sender's account cannot be read: {error}") from None

    def is_prefetching(self, tx_hash: bytes) -> bool:
        """Whether to try it is in vain for now."""
        return tx_hash in self._reading or tx_hash in self._coming

    def prefetch(self, transaction: Transaction) -> None:
        """Begin to read for it."""
        if transaction.hash in self._reading or len(self._reading) >= READING_MAX:
            return
        task = asyncio.ensure_future(self._read_for(transaction))
        self._reading[transaction.hash] = task

    def state_deposits(self, state: WorldState) -> tuple[bytes, ...]:
        """What was read and `state` does not have, as transactions that bring it in."""
        if not self._wanted:
            return ()
        pieces = self.known.parts(self._wanted).missing_in(state).split(PARTS_BYTES_MAX)
        first, more = next(pieces, None), next(pieces, None)
        if more is None:
            self._coming.clear()
        if first is None:
            self._wanted.clear()
            return ()
        return (encode_import_deposit(first, token_bytes(8)),)

    async def parts_for(self, transactions: Sequence[Transaction], state: WorldState) -> list[bytes]:
        """What has to be in the chain before these deposits, as others; raises NoAnswer."""
        missing = self.known.parts(await self._touched(transactions)).missing_in(state)
        return [encode_import_deposit(piece, token_bytes(8)) for piece in missing.split(PARTS_BYTES_MAX // 2)]

    async def _read_for(self, transaction: Transaction) -> None:
        refusal = "nobody has read what it needs of the forked chain"
        try:
            async with self._at_once:
                for attempt in range(TRIES_MAX):
                    try:
                        # Those of the same sender before it come first: they may wait for the same.
                        queue = [tx for tx in self._queue(transaction.sender) if tx.nonce < transaction.nonce]
                        together = [*queue[-TOGETHER_MAX:], transaction]
                        hint = _as_message(transaction) if attempt == 0 else None
                        self._wanted |= await self._touched(together, hint)
                        self._coming.add(transaction.hash)
                        refusal = ""
                        return
                    except NoAnswer as error:
                        refusal = str(error)
                        self._log.warning("the forked chain is not read", tx_hash=transaction.hash, error=refusal)
                        await asyncio.sleep(AGAIN_S)
        finally:
            del self._reading[transaction.hash]
            self._done(transaction.hash, refusal)

    async def _touched(
        self, transactions: Sequence[Transaction], message: dict[str, Any] | None = None
    ) -> dict[StateKey, None]:
        """Everything of the fork that they need, read; endpoints may have a word on `message`. Raises NoAnswer."""
        for look in range(LOOKS_MAX):
            looking, bolder = AccessRecorder(self.known), AccessRecorder(self.known, OPTIMISTIC_SLOT_VALUE)
            await asyncio.to_thread(self._try_out(transactions), looking)
            if not looking.missing:
                return looking.used
            if looking.missing_slots():
                await asyncio.to_thread(self._try_out(transactions), bolder)
            keys = with_likely_keys(looking.missing, bolder.missing_slots())
            if look == 0 and message is not None and self._reader.recall(keys):
                hinted, _ = await asyncio.gather(self._reader.hint(message), self._reader.read(keys))
                await self._reader.read(hinted)
            else:
                await self._reader.read(keys)
        raise NoAnswer(f"it touches more and more of the forked chain: after {LOOKS_MAX} looks there is still more")


def _as_message(transaction: Transaction) -> dict[str, Any]:
    """As eth_createAccessList takes it."""
    to = {} if transaction.to is None else {"to": data(transaction.to)}
    return {
        "from": data(transaction.sender),
        **to,
        "value": quantity(transaction.value),
        "input": data(transaction.data),
    }
