"""Read the forked block's state from memory, then disk, then an endpoint, fetching each key only once.

A process finds its configuration in `fork.json` next to its genesis file. Only the owner can read that file, because
its URLs may contain API keys.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from flashblocks.actors.component.chain_files import FORK_FILE
from flashblocks.actors.fork.endpoints import EndpointPool, ForkFetchError, Observer
from flashblocks.actors.fork.store import PACE_FILE, ForkStateStore
from flashblocks.actors.fork.transport import HttpTransport
from flashblocks.execution.state.block_state import HISTORY_ADDRESS
from flashblocks.execution.state.fork_import import FetchedState
from flashblocks.fork.failures import Failure
from flashblocks.fork.queries import CallsQuery, HintQuery, StateQuery, UserQuery
from flashblocks.fork.requests import (
    BlockRef,
    RpcRequest,
    StateKey,
    ancestor_hash_keys,
    ancestor_requests,
    parse_ancestor,
)
from flashblocks.fork.state_cache import ForkStateCache

KEYS_PER_READ_MAX: Final = 5_000
SHARED_FAILURES_MAX: Final = 2


class ForkFile(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `fork.json`: the forked block and how to fetch its state. `calls_per_s` 0 is no rate limit."""

    chain_id: int
    number: int
    hash: bytes
    directory: str
    urls: tuple[str, ...] = ()
    calls_per_s: float = 0.0
    pace_path: str = ""
    """The file through which readers share the rate limit; by default it is in `directory`."""

    @property
    def pin(self) -> BlockRef:
        """The forked block's number and hash."""
        return BlockRef(self.number, self.hash)


def read_fork_file(genesis_path: str) -> ForkFile | None:
    """Read the `fork.json` next to a genesis file. Return None if the chain is not a fork."""
    try:
        return msgspec.json.decode(Path(genesis_path).with_name(FORK_FILE).read_bytes(), type=ForkFile)
    except FileNotFoundError:
        return None


def open_reader(genesis_path: str) -> ForkReader | None:
    """Open the fork reader for this genesis file. Return None if the chain is not a fork."""
    file = read_fork_file(genesis_path)
    return None if file is None else ForkReader(file)


class ForkReader:
    """Loads fork state into `cache`, from the disk store or the endpoints."""

    def __init__(
        self, file: ForkFile, transport: HttpTransport | None = None, observer: Observer | None = None
    ) -> None:
        self.file = file
        self.cache = ForkStateCache()
        self._store = ForkStateStore(Path(file.directory))
        pace_path = Path(file.pace_path or Path(file.directory, PACE_FILE))
        self._endpoints = EndpointPool(file.urls, pace_path, file.calls_per_s, transport, observer)
        self._in_flight: dict[StateKey, asyncio.Future[str | None]] = {}

    @property
    def requests(self) -> int:
        """The number of HTTP round trips to the endpoints so far."""
        return self._endpoints.requests

    @property
    def is_rate_limited(self) -> bool:
        """Whether calls are scarce, so that fetching keys on a guess costs more time than it saves."""
        return self._endpoints.is_rate_limited

    async def close(self) -> None:
        """Close the connections and the store."""
        await self._endpoints.close()
        self._store.close()

    def load_from_disk(self, keys: Iterable[StateKey]) -> list[StateKey]:
        """Load these keys from disk into `cache`, and return those that are still missing."""
        wanted = [key for key in dict.fromkeys(keys) if key not in self.cache]
        if wanted:
            self.cache.add(self._store.find(wanted))
        return [key for key in wanted if key not in self.cache]

    async def read(self, keys: Iterable[StateKey]) -> None:
        """Ensure that these keys are in `cache`. Concurrent reads of a key share one fetch.

        Raises:
            ForkFetchError: If the endpoints stop making progress. What they answered until then is kept.
        """
        wanted = self.load_from_disk(keys)
        shared_failures = 0
        while wanted:
            others = [self._in_flight[key] for key in wanted if key in self._in_flight]
            await self._fetch([key for key in wanted if key not in self._in_flight])
            if not others:
                return
            await asyncio.wait(others)
            wanted = self.load_from_disk(wanted)
            # The other read may have failed over another key, so try again, but do not queue behind every failure.
            error = next(filter(None, (other.result() for other in others)), None)
            shared_failures += error is not None
            if wanted and shared_failures >= SHARED_FAILURES_MAX:
                raise ForkFetchError(error)

    async def read_ancestors(self) -> list[StateKey]:
        """Fetch the hashes of the blocks before the fork, for a chain without EIP-2935. Raises ForkFetchError."""
        keys = ancestor_hash_keys(self.file.pin)
        if self.load_from_disk(keys) and self.file.urls:
            query = CallsQuery(ancestor_requests(self.file.pin), parse_ancestor)
            await self._endpoints.run(query, f"the blocks before block {self.file.number}")
            self._keep(FetchedState({}, {HISTORY_ADDRESS: dict(slot for one in query.results for slot in one.items())}))
        return keys

    async def forward_request(self, method: str, parameters: list[Any]) -> Any:
        """Forward a user's request about pre-fork data to an endpoint and return its result.

        Raises:
            RpcError: The endpoint's own error, such as a revert, with its code and data.
            ForkFetchError: If no endpoint answers, so that the result is unknown.
        """
        if not self.file.urls:
            raise ForkFetchError(
                f"cannot serve data from before the fork at block {self.file.number} while the fork is offline"
            )
        query = UserQuery(RpcRequest(method, parameters))
        try:
            await self._endpoints.run(query, f"the result of {method}")
        except ForkFetchError:
            if query.outcome is None:
                raise
        if isinstance(query.outcome, Failure):
            assert query.outcome.error is not None
            raise query.outcome.error
        return query.outcome

    async def access_hint(self, transaction: dict[str, Any]) -> list[StateKey]:
        """Return the keys that an endpoint predicts the transaction will touch, or none if no endpoint can tell."""
        query = HintQuery(transaction, self.file.pin)
        with suppress(ForkFetchError):
            await self._endpoints.run(query, "an access list")
        return query.keys or []

    async def _fetch(self, keys: list[StateKey]) -> None:
        if keys and not self.file.urls:
            raise ForkFetchError(
                f"the requested state of forked block {self.file.number} is not cached: start once without "
                "--fork-offline"
            )
        fetching = {key: asyncio.get_running_loop().create_future() for key in keys}
        self._in_flight |= fetching
        error = None
        try:
            for at in range(0, len(keys), KEYS_PER_READ_MAX):
                query = StateQuery(keys[at : at + KEYS_PER_READ_MAX], self.file.pin, self._on_state)
                await self._endpoints.run(query, f"the state of block {self.file.number}")
        except ForkFetchError as failed:
            error = str(failed)
            raise
        finally:
            self._release([key for key, fetched in fetching.items() if not fetched.done()], error)

    def _on_state(self, parts: FetchedState) -> None:
        self._keep(parts)
        self._release(map(StateKey, parts.accounts))
        for address, slots in parts.slots.items():
            self._release(StateKey(address, int.from_bytes(slot, "big")) for slot in slots)

    def _keep(self, parts: FetchedState) -> None:
        self._store.save(parts)
        self.cache.add(parts)

    def _release(self, keys: Iterable[StateKey], error: str | None = None) -> None:
        """Wake the other reads that wait for these keys."""
        for key in keys:
            self._in_flight.pop(key).set_result(error)
