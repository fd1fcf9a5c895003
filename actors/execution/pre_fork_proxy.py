"""Forward queries about blocks and transactions from before the fork to the live chain's endpoints."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from flashblocks.actors.fork.endpoints import ForkFetchError
from flashblocks.actors.fork.reader import ForkReader
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.wire.hexadecimal import WireError, quantity, to_int
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

BLOCK_PARAMETER_INDEX: Final = {
    "eth_getBalance": 1,
    "eth_getTransactionCount": 1,
    "eth_getCode": 1,
    "eth_getStorageAt": 2,
    "eth_call": 1,
    "eth_getProof": 2,
    "eth_getBlockByNumber": 0,
    "eth_getBlockReceipts": 0,
    "eth_getBlockTransactionCountByNumber": 0,
    "eth_getHeaderByNumber": 0,
}
"""For each method that names a block, the index of that parameter."""
HASH_LOOKUP_S_MAX: Final = 2.0
BY_HASH_METHODS: Final = ("eth_getBlockByHash", "eth_getTransactionByHash", "eth_getTransactionReceipt")
UNKNOWN_HASHES_CACHED_MAX: Final = 10_000


class PreForkProxy:
    """Proxies queries for blocks below `first` to the live chain.

    `is_local(tx_hash)` returns whether a transaction was sent to this chain.
    """

    def __init__(self, reader: ForkReader, first: int, is_local: Callable[[str], bool]) -> None:
        self._reader = reader
        self._first = first
        self._is_local = is_local
        self._unknown: dict[str, None] = {}

    def wrap_methods(self, methods: dict[str, Method]) -> dict[str, Method]:
        """Return the handlers, wrapped so that they also serve pre-fork data."""
        by_number = {
            name: self._wrap_by_number(name, methods[name], at)
            for name, at in BLOCK_PARAMETER_INDEX.items()
            if name in methods
        }
        by_hash: dict[str, Method] = {
            name: self._wrap_by_hash(name, methods[name]) for name in BY_HASH_METHODS if name in methods
        }
        return {**methods, **by_number, **by_hash, "eth_getLogs": self._wrap_get_logs(methods["eth_getLogs"])}

    def _wrap_by_number(self, name: str, method: Method, position: int) -> Method:
        async def handler(*arguments: Any) -> Any:
            if position < len(arguments) and self._is_before_fork(arguments[position]):
                return await self._forward(name, *arguments)
            return await method(*arguments)

        return handler

    def _wrap_by_hash(self, name: str, method: Method) -> Method:
        """Wrap a lookup by hash: if the hash is unknown locally, query the live chain once."""

        async def handler(wanted: Any = None, *more: Any) -> Any:
            found = await method(wanted, *more)
            if found is not None or wanted in self._unknown or self._is_local(wanted):
                return found
            try:
                async with asyncio.timeout(HASH_LOOKUP_S_MAX):
                    found = await self._reader.forward_request(name, [wanted, *more])
            except (TimeoutError, ForkFetchError):
                pass  # not an error: the caller may be polling for a transaction sent to another node
            if found is None:
                self._unknown[wanted] = None
                if len(self._unknown) > UNKNOWN_HASHES_CACHED_MAX:
                    del self._unknown[next(iter(self._unknown))]
            return found

        return handler

    def _wrap_get_logs(self, method: Method) -> Method:
        """Wrap eth_getLogs: a range that starts before the fork returns the logs of both chains."""

        async def handler(criteria: Any = None) -> Any:
            if not isinstance(criteria, dict) or not self._is_before_fork(criteria.get("fromBlock")):
                return await method(criteria)
            if self._is_before_fork(criteria.get("toBlock")):
                return await self._forward("eth_getLogs", criteria)
            older = await self._forward("eth_getLogs", {**criteria, "toBlock": quantity(self._first - 1)})
            return [*older, *await method({**criteria, "fromBlock": quantity(self._first)})]

        return handler

    def _is_before_fork(self, block: Any) -> bool:
        if not isinstance(block, str) or not block.startswith("0x") or len(block) == 66:
            return False
        try:
            return to_int(block) < self._first
        except WireError:
            return False  # the wrapped method reports the malformed parameter

    async def _forward(self, name: str, *arguments: Any) -> Any:
        try:
            return await self._reader.forward_request(name, list(arguments))
        except ForkFetchError as error:
            raise RpcError(SERVER_ERROR, str(error)) from None
