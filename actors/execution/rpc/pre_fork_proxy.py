"""Route each RPC read on a forked chain: the live chain answers up to the forked block, the local chain after it.

Nothing that the live chain did after the forked block is served, so a hash is forwarded only once the live chain has
placed it at or before that block.
"""

import functools
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from flashblocks.actors.fork.endpoints import ForkFetchError
from flashblocks.actors.fork.reader import ForkReader
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.execution.rpc.arguments import BlockId, parse_block_id, parse_log_filter
from flashblocks.execution.rpc.fee_history import FEE_HISTORY_BLOCKS_MAX
from flashblocks.wire.bounded_dict import BoundedDict
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import INVALID_PARAMS, SERVER_ERROR, RpcError

HASHES_CACHED_MAX: Final = 10_000
UNKNOWN_HASH_S_MAX: Final = 10.0
"""How long a hash that the endpoint does not know is not looked up again. A lagging node may have answered."""


@dataclass(frozen=True, slots=True)
class ByBlock:
    """The parameter at `position` is a block number, hash, tag or EIP-1898 object."""

    position: int = 0


@dataclass(frozen=True, slots=True)
class ByTransaction:
    """The first parameter is a transaction hash."""


@dataclass(frozen=True, slots=True)
class ByLogFilter:
    """The first parameter is a log filter, with a block range or a block hash."""


@dataclass(frozen=True, slots=True)
class ByBlockCount:
    """The first two parameters are a number of blocks and the newest of them."""


ROUTES: Final[dict[str, ByBlock | ByTransaction | ByLogFilter | ByBlockCount]] = {
    "eth_getBlockByNumber": ByBlock(),
    "eth_getBlockByHash": ByBlock(),
    "eth_getHeaderByNumber": ByBlock(),
    "eth_getHeaderByHash": ByBlock(),
    "eth_getBlockTransactionCountByNumber": ByBlock(),
    "eth_getBlockTransactionCountByHash": ByBlock(),
    "eth_getUncleCountByBlockNumber": ByBlock(),
    "eth_getUncleCountByBlockHash": ByBlock(),
    "eth_getBlockReceipts": ByBlock(),
    "eth_getTransactionByBlockNumberAndIndex": ByBlock(),
    "eth_getTransactionByBlockHashAndIndex": ByBlock(),
    "eth_getRawTransactionByBlockNumberAndIndex": ByBlock(),
    "eth_getRawTransactionByBlockHashAndIndex": ByBlock(),
    "debug_getRawBlock": ByBlock(),
    "debug_getRawHeader": ByBlock(),
    "debug_getRawReceipts": ByBlock(),
    "debug_traceBlockByNumber": ByBlock(),
    "debug_traceBlockByHash": ByBlock(),
    "eth_getBalance": ByBlock(1),
    "eth_getTransactionCount": ByBlock(1),
    "eth_getCode": ByBlock(1),
    "eth_getAccountInfo": ByBlock(1),
    "eth_getStorageValues": ByBlock(1),
    "eth_call": ByBlock(1),
    "eth_estimateGas": ByBlock(1),
    "eth_createAccessList": ByBlock(1),
    "eth_simulateV1": ByBlock(1),
    "debug_traceCall": ByBlock(1),
    "eth_getStorageAt": ByBlock(2),
    "eth_getProof": ByBlock(2),
    "eth_getTransactionByHash": ByTransaction(),
    "eth_getRawTransactionByHash": ByTransaction(),
    "eth_getTransactionReceipt": ByTransaction(),
    "debug_getRawTransaction": ByTransaction(),
    "debug_traceTransaction": ByTransaction(),
    "trace_transaction": ByTransaction(),
    "eth_getLogs": ByLogFilter(),
    "eth_feeHistory": ByBlockCount(),
}
"""How each method names the part of the chain that it reads. `eth_getFilterLogs` calls the routed `eth_getLogs`."""

FEE_HISTORY_DEFAULTS: Final = {
    "baseFeePerGas": "0x0",
    "gasUsedRatio": 0,
    "baseFeePerBlobGas": "0x0",
    "blobGasUsedRatio": 0,
}
"""The per-block arrays of a fee history, each with the value to use if the endpoint omits the array."""


class PreForkProxy:
    """Wraps RPC handlers so that they also serve the live chain's past.

    Args:
        has_block: Returns whether the local chain has the block with this hash.
        has_transaction: Returns whether the transaction with this hash was sent to the local chain.
        now: A monotonic clock in seconds.
    """

    def __init__(
        self,
        reader: ForkReader,
        has_block: Callable[[bytes], bool],
        has_transaction: Callable[[bytes], Awaitable[bool]],
        now: Callable[[], float],
    ) -> None:
        self._reader = reader
        self._pin = reader.file.pin
        self._has_block = has_block
        self._has_transaction = has_transaction
        self._now = now
        # Whether it is pre-fork, and until when
        self._lookups = BoundedDict[tuple[str, bytes], tuple[bool, float]](HASHES_CACHED_MAX)

    def wrap_methods(self, methods: dict[str, Method]) -> dict[str, Method]:
        """Return the handlers, with those in `ROUTES` wrapped."""
        return {name: self.wrap(name, method) if name in ROUTES else method for name, method in methods.items()}

    def wrap(self, name: str, local: Method) -> Method:
        """Return a handler that routes each call of the method `name` to `local`, the live chain, or both."""
        route = ROUTES[name]

        @functools.wraps(local)
        async def handler(*arguments: Any) -> Any:
            match route:
                case ByBlock(position) if position < len(arguments):
                    if (block := await self._pre_fork_block(arguments[position])) is not None:
                        before = map(_without_chain_id, arguments[:position])
                        return await self._forward(name, *before, block, *arguments[position + 1 :])
                case ByTransaction() if arguments:
                    if await self._is_pre_fork_transaction(arguments[0]):
                        return await self._forward(name, *arguments)
                case ByLogFilter() if len(arguments) == 1:
                    return await self._logs(local, *arguments)
                case ByBlockCount() if 1 <= len(arguments) <= 3:
                    return await self._fee_history(local, *arguments)
            return await local(*arguments)

        return handler

    # Blocks and transactions

    async def _pre_fork_block(self, value: Any) -> Any:
        """Return the parameter that names this block to the endpoint, or None if it is not a pre-fork block."""
        try:
            block = parse_block_id(value)
        except WireError:
            return None  # the local handler reports the malformed parameter
        if block.hash is None:
            return self._pre_fork_height(block)
        if not await self._is_pre_fork_block_hash(block.hash):
            return None
        return {key: each for key, each in value.items() if key != "blockNumber"} if isinstance(value, dict) else value

    def _pre_fork_height(self, block: BlockId) -> str | None:
        """Return the number or tag of a pre-fork block, or None for any other block."""
        if block.number is not None and block.number <= self._pin.number:
            return quantity(block.number)
        return block.tag if block.tag == "earliest" else None

    async def _is_pre_fork_block_hash(self, block_hash: bytes) -> bool:
        if block_hash == self._pin.hash:
            return True
        if self._has_block(block_hash):
            return False
        # At the forked block's own height, any other hash belongs to another branch.
        return await self._look_up("eth_getBlockByHash", block_hash, [False], "number", self._pin.number - 1)

    async def _is_pre_fork_transaction(self, value: Any) -> bool:
        try:
            tx_hash = to_bytes(value, 32)
        except WireError:
            return False  # the local handler reports the malformed parameter
        if await self._has_transaction(tx_hash):
            return False
        return await self._look_up("eth_getTransactionByHash", tx_hash, [], "blockNumber", self._pin.number)

    async def _look_up(self, method: str, wanted: bytes, more: list[Any], field: str, number_max: int) -> bool:
        """Return whether the live chain has the hash at or below `number_max`. Raises RpcError if that is unknown."""
        if not self._reader.file.urls:
            return False  # an offline fork has no past, and clients poll for hashes that do not exist yet
        key = method, wanted
        is_pre_fork, expires_at = self._lookups.get(key, (False, float("-inf")))
        if self._now() < expires_at:
            return is_pre_fork
        found = await self._forward(method, data(wanted), *more)
        number = found.get(field) if isinstance(found, dict) else None  # None also for a pending transaction
        is_pre_fork = number is not None and to_int(number, f"the endpoint's {field}") <= number_max
        self._lookups[key] = is_pre_fork, self._now() + UNKNOWN_HASH_S_MAX if number is None else float("inf")
        return is_pre_fork

    # Ranges

    async def _logs(self, local: Method, criteria: Any) -> Any:
        wanted = parse_log_filter(criteria)
        if wanted.block_hash is not None:
            is_pre_fork = await self._is_pre_fork_block_hash(wanted.block_hash)
            return await (self._forward("eth_getLogs", criteria) if is_pre_fork else local(criteria))
        first = self._pre_fork_height(wanted.from_block)
        last = self._pre_fork_height(wanted.to_block)
        if first is None:
            if last is not None:
                raise RpcError(INVALID_PARAMS, "invalid block range params")
            return await local(criteria)
        if last is not None:
            return await self._forward("eth_getLogs", {**criteria, "fromBlock": first, "toBlock": last})
        # The local part goes first, because it rejects an invalid end of the range.
        newer = await local({**criteria, "fromBlock": quantity(self._pin.number + 1)})
        older = await self._forward(
            "eth_getLogs", {**criteria, "fromBlock": first, "toBlock": quantity(self._pin.number)}
        )
        return [*(older or ()), *newer]

    async def _fee_history(self, local: Method, count: Any, newest: Any = "latest", percentiles: Any = None) -> Any:
        if (block := await self._pre_fork_block(newest)) is not None:
            return await self._forward("eth_feeHistory", count, block, percentiles or [])
        newer = await local(count, newest, percentiles)
        missing = min(to_int(count), FEE_HISTORY_BLOCKS_MAX) - len(newer["gasUsedRatio"] or ())
        if missing > 0:
            # A fee history may be shorter than requested, and wallets cannot send transactions without one.
            with suppress(RpcError, WireError):
                older = await self._forward(
                    "eth_feeHistory", quantity(missing), quantity(self._pin.number), percentiles or []
                )
                return _join_fee_histories(older, newer)
        return newer

    async def _forward(self, name: str, *arguments: Any) -> Any:
        try:
            return await self._reader.forward_request(name, list(arguments))
        except ForkFetchError as error:
            raise RpcError(SERVER_ERROR, str(error)) from None


def _without_chain_id(call: Any) -> Any:
    """Remove the `chainId` of a call object. A client gives the fork's, which the live chain would reject."""
    return {key: each for key, each in call.items() if key != "chainId"} if isinstance(call, dict) else call


def _join_fee_histories(older: Any, newer: dict[str, Any]) -> dict[str, Any]:
    """Join the fee histories of two adjacent ranges. Raises WireError if the endpoint's has a different range."""
    ratios = older.get("gasUsedRatio") if isinstance(older, dict) else None
    if not isinstance(ratios, list) or to_int(older.get("oldestBlock")) + len(ratios) != to_int(newer["oldestBlock"]):
        raise WireError("the endpoint's fee history does not end at the forked block")
    defaults = dict(FEE_HISTORY_DEFAULTS)
    if "reward" in newer:
        defaults["reward"] = ["0x0"] * len(newer["reward"][0])
    joined = {
        name: [*(older.get(name) or [default] * len(ratios))[: len(ratios)], *newer[name]]
        for name, default in defaults.items()
    }
    return {"oldestBlock": older["oldestBlock"], **joined}
