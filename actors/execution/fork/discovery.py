"""Discover and fetch the fork state that transactions touch, by dry-running them until nothing is missing."""

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from secrets import token_bytes
from typing import Any, Final

from flashblocks.actors.fork.endpoints import ForkFetchError
from flashblocks.actors.fork.reader import ForkReader
from flashblocks.builder.crash_guard import CrashGuard
from flashblocks.execution.errors import StateNotFetched
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.state.fork_import import encode_import_deposit
from flashblocks.execution.state.world import ForkStateSource, WorldState
from flashblocks.fork.dry_run import DryRunBlock
from flashblocks.fork.requests import StateKey, with_likely_keys
from flashblocks.fork.state_cache import OPTIMISTIC_SLOT_VALUE, AccessRecorder
from flashblocks.wire.hexadecimal import data, quantity

DISCOVERY_ROUNDS_MAX: Final = 25_000
"""Each round finds at least one new key, and 50 million gas pay for fewer keys than this."""
GUESSING_ROUNDS_MAX: Final = 8
"""Later rounds follow a linked structure, where guessed values lead nowhere."""
LIST_STEP_KEYS_MAX: Final = 3
"""A later round that misses at most this many keys has advanced by one entry of a list."""
LIST_WAIT_S_MAX: Final = 0.25
"""How long one run may hold its thread while it waits for the entries of a list."""
DRY_RUN_CPU_S_MAX: Final = 10.0
CONCURRENT_DRY_RUNS_MAX: Final = 4
DEPOSIT_BYTES_MAX: Final = 96 * 1024
TOO_MANY_ROUNDS: Final = f"more fork state is still needed after {DISCOVERY_ROUNDS_MAX} rounds of fetching"
UNPREDICTABLE_STATE: Final = (
    "it touches other slots in every block, and they could not be fetched before the block ended; send it again, or "
    "use a faster endpoint or a longer --block-time"
)


class ListRecorder(AccessRecorder):
    """A recorder for a run in a worker thread that walks a list, where each slot leads to the next.

    It waits briefly for missing slots, because starting again after each one would take quadratic time.
    """

    def __init__(self, reader: ForkReader) -> None:
        super().__init__(reader.cache)
        self._reader = reader
        self._loop = asyncio.get_running_loop()
        self._wait_left_s = LIST_WAIT_S_MAX

    def slot(self, address: bytes, slot: int) -> int:
        """Record the access and return the slot's value. Raises StateNotFetched to end a run that repeats itself."""
        key = StateKey(address, slot)
        if key in self.missing:  # as in each further step of a gas estimate
            raise StateNotFetched(address, slot)
        if not self.missing and key not in self._reader.cache and self._wait_left_s > 0:
            began_s = time.monotonic()
            with suppress(TimeoutError, ForkFetchError):  # the key is then recorded as missing
                asyncio.run_coroutine_threadsafe(self._reader.read([key]), self._loop).result(self._wait_left_s)
            self._wait_left_s -= time.monotonic() - began_s
        return super().slot(address, slot)


def load_first_from_disk(reader: ForkReader, recorder: AccessRecorder) -> bool:
    """Load the missing keys that are on disk, and return whether the first one was.

    Only the first is certainly needed. The run may have reached the others through a guessed value.
    """
    return next(iter(recorder.missing)) not in reader.load_from_disk(recorder.missing)


def next_recorder(reader: ForkReader, round_number: int, previous: AccessRecorder) -> AccessRecorder:
    """Return the recorder for the round after `round_number`, which used `previous`."""
    walks_list = round_number >= GUESSING_ROUNDS_MAX and len(previous.missing) <= LIST_STEP_KEYS_MAX
    return ListRecorder(reader) if walks_list else AccessRecorder(reader.cache)


class StateDiscovery:
    """Runs dry runs in threads, and fetches the keys that they miss."""

    def __init__(self, reader: ForkReader, guard: CrashGuard | None = None) -> None:
        self._reader = reader
        self._guard = guard or CrashGuard()
        self._threads = asyncio.Semaphore(CONCURRENT_DRY_RUNS_MAX)

    async def fetch_in_blocks(
        self, block: DryRunBlock, transactions: Sequence[Transaction], blocks_ahead: Sequence[int]
    ) -> dict[StateKey, None]:
        """Fetch and return the keys that the transactions touch in each of these blocks.

        Raises:
            ForkFetchError: If a key cannot be fetched.
            MissingState: If the state of `block` was pruned in the meantime. The fetched keys stay cached.
        """

        def dry_run(source: ForkStateSource) -> None:
            for ahead in blocks_ahead:
                block.run(transactions, source, ahead, time.thread_time() + DRY_RUN_CPU_S_MAX, time.thread_time)

        def run(source: ForkStateSource) -> None:
            self._guard.run_marked(transactions, partial(dry_run, source), may_wait=True)

        # The endpoint's hint is the same for every block, so it is requested only for a single one.
        message = _as_call_object(transactions[-1]) if len(blocks_ahead) == 1 and transactions else None
        reader = self._reader
        recorder = AccessRecorder(reader.cache)
        for round_number in range(DISCOVERY_ROUNDS_MAX):
            await self._record(run, recorder)
            if not recorder.missing:
                return recorder.used
            if not load_first_from_disk(reader, recorder):
                keys = list(recorder.missing)
                if round_number < GUESSING_ROUNDS_MAX and not reader.is_rate_limited:
                    optimistic = AccessRecorder(reader.cache, OPTIMISTIC_SLOT_VALUE)
                    if recorder.missing_slots():
                        await self._record(run, optimistic)
                    keys = with_likely_keys(keys, optimistic.missing_slots())
                if message is not None:
                    keys, _ = await asyncio.gather(reader.access_hint(message), reader.read(keys))
                    message = None
                await reader.read(keys)
            recorder = next_recorder(reader, round_number, recorder)
        raise ForkFetchError(TOO_MANY_ROUNDS)

    def deposits(self, keys: Iterable[StateKey], state: WorldState) -> list[bytes]:
        """Return deposits for an op-node to force, which import those of the fetched keys that `state` lacks."""
        missing = self._reader.cache.parts(keys).missing_in(state)
        return [encode_import_deposit(piece, token_bytes(8)) for piece in missing.split(DEPOSIT_BYTES_MAX)]

    async def _record(self, run: Callable[[ForkStateSource], None], recorder: AccessRecorder) -> None:
        async with self._threads:
            with suppress(StateNotFetched):  # from a ListRecorder, which has recorded the key
                await asyncio.to_thread(run, recorder)


def _as_call_object(transaction: Transaction) -> dict[str, Any]:
    """Convert a transaction to the call object of eth_createAccessList."""
    to = {} if transaction.to is None else {"to": data(transaction.to)}
    return {
        "from": data(transaction.sender),
        **to,
        "value": quantity(transaction.value),
        "input": data(transaction.data),
    }
