"""Read the forked block's state from memory, then disk, then an endpoint, fetching each key only once.

A process finds its configuration in `fork.json` next to its genesis file. Only the owner can read that file, because
its URLs may contain API keys.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from flashblocks.actors.component.chain_files import FORK_FILE
from flashblocks.actors.fork.endpoints import EndpointPool, ForkFetchError
from flashblocks.actors.fork.store import ForkStateStore
from flashblocks.fork.endpoint import Endpoint
from flashblocks.fork.requests import (
    BlockHashMismatch,
    BlockRef,
    ProofUnavailable,
    RpcRequest,
    StateKey,
    access_hint_request,
    ancestor_hash_keys,
    ancestor_requests,
    parse_access_hint,
    parse_ancestor_responses,
    parse_state_responses,
    state_requests,
)
from flashblocks.fork.state_cache import ForkStateCache
from flashblocks.wire.hexadecimal import WireError

KEYS_PER_READ_MAX: Final = 5_000
HASH_MISMATCH_ATTEMPTS: Final = 5


class ForkFile(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `fork.json`: the forked block and how to fetch its state. `calls_per_s` 0 is no rate limit."""

    chain_id: int
    number: int
    hash: bytes
    directory: str
    urls: tuple[str, ...] = ()
    calls_per_s: float = 0.0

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

    def __init__(self, file: ForkFile) -> None:
        self.file = file
        self.cache = ForkStateCache()
        self._store = ForkStateStore(Path(file.directory))
        self._endpoints = EndpointPool(file.urls, f"block {file.number}", self._reserve_calls)
        self._in_flight: dict[StateKey, asyncio.Future[None]] = {}

    @property
    def requests(self) -> int:
        """The number of HTTP round trips to the endpoints so far."""
        return self._endpoints.requests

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
        """Ensure that these keys are in `cache`. Concurrent reads of a key share one fetch. Raises ForkFetchError."""
        wanted = self.load_from_disk(keys)
        others = [self._in_flight[key] for key in wanted if key in self._in_flight]
        fresh = [key for key in wanted if key not in self._in_flight]
        if fresh:
            done = asyncio.get_running_loop().create_future()
            self._in_flight.update(dict.fromkeys(fresh, done))
            try:
                for at in range(0, len(fresh), KEYS_PER_READ_MAX):
                    await self._fetch(fresh[at : at + KEYS_PER_READ_MAX])
            finally:
                for key in fresh:
                    del self._in_flight[key]
                done.set_result(None)
        if others:
            await asyncio.wait(others)
            if any(key not in self.cache for key in wanted):
                await self.read(wanted)  # the concurrent fetch failed, so fetch the keys here

    async def read_ancestors(self) -> list[StateKey]:
        """Fetch the hashes of the blocks before the fork, for a chain without EIP-2935. Raises ForkFetchError."""
        keys = ancestor_hash_keys(self.file.pin)
        if self.load_from_disk(keys) and self.file.urls:
            endpoint, results = await self._endpoints.query(lambda _: ancestor_requests(self.file.pin))
            try:
                parts = parse_ancestor_responses(results)
            except WireError as error:
                raise ForkFetchError(f"{endpoint.display_name}: {error}") from None
            self._store.save(parts)
            self.cache.add(parts)
        return keys

    async def forward_request(self, method: str, parameters: list[Any]) -> Any:
        """Forward a request about pre-fork data to an endpoint and return its result. Raises ForkFetchError."""
        if not self.file.urls:
            raise ForkFetchError(
                f"cannot serve data from before the fork at block {self.file.number} while the fork is offline"
            )
        _, results = await self._endpoints.query(lambda _: [RpcRequest(method, parameters)])
        return results[0]

    async def access_hint(self, transaction: dict[str, Any]) -> list[StateKey]:
        """Return the keys that an endpoint predicts the transaction will touch, or none if no endpoint can tell."""
        if not self.file.urls:
            return []

        def build_requests(endpoint: Endpoint) -> Sequence[RpcRequest]:
            return [
                access_hint_request(method, transaction, self.file.pin, by_hash=endpoint.by_hash)
                for method in endpoint.hint_methods[:1]
            ]

        while True:
            try:
                endpoint, results = await self._endpoints.query(build_requests)
            except ForkFetchError:
                return []
            if not results or results[0] is not None:
                return parse_access_hint(results[0]) if results else []
            endpoint.hint_methods = endpoint.hint_methods[1:]

    async def _fetch(self, keys: list[StateKey]) -> None:
        if not self.file.urls:
            raise ForkFetchError(
                f"the requested state of forked block {self.file.number} is not cached: start once without "
                "--fork-offline"
            )
        request_options: dict[str, bool] = {}

        def build_requests(endpoint: Endpoint) -> Sequence[RpcRequest]:
            request_options.update(by_hash=endpoint.by_hash, proofs=endpoint.prefers_proofs)
            return state_requests(keys, self.file.pin, **request_options)

        for _ in range(HASH_MISMATCH_ATTEMPTS):
            endpoint, results = await self._endpoints.query(build_requests)
            try:
                parts = parse_state_responses(keys, self.file.pin, results, **request_options)
            except ProofUnavailable as error:
                text = str(error)
                endpoint.has_proofs = False
                continue
            except BlockHashMismatch as error:
                text = str(error)
                await asyncio.sleep(0.2)
                continue
            except WireError as error:
                raise ForkFetchError(f"{endpoint.display_name}: {error}") from None
            self._store.save(parts)
            self.cache.add(parts)
            return
        raise ForkFetchError(f"{endpoint.display_name}: {text}")

    def _reserve_calls(self, calls: int) -> float:
        return self._store.reserve_calls(calls, self.file.calls_per_s, time.time()) if self.file.calls_per_s else 0.0
