"""The Ethereum JSON-RPC of an execution client: the shared read and call methods, plus txpool and miner methods.

Here `pending` is the latest block, except that a nonce counts the open block and the pool. Only the rpc-node
serves a pending state.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from flashblocks._version import package_version
from flashblocks.actors.execution.live_chain import LiveChain
from flashblocks.actors.execution.rpc.call_executor import CallExecutor
from flashblocks.actors.execution.rpc.call_queue import CallQueue
from flashblocks.actors.execution.rpc.calls import RpcCalls
from flashblocks.actors.execution.rpc.debug_raw import RpcDebugRaw
from flashblocks.actors.execution.rpc.debug_trace import RpcDebugTrace
from flashblocks.actors.execution.rpc.fork_state import ForkStateLoader
from flashblocks.actors.execution.rpc.formatting import collect_in_steps
from flashblocks.actors.execution.rpc.historical_states import HistoricalStateReader
from flashblocks.actors.execution.rpc.reads import RpcReads
from flashblocks.actors.execution.rpc.view import ChainView
from flashblocks.actors.execution.sync.backfill import ChainBackfill
from flashblocks.actors.execution.time_slicing import Steps, run_in_slices
from flashblocks.actors.fork.endpoints import ForkFetchError
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.limits import CallLimits
from flashblocks.actors.links.jsonrpc.response_budget import claim_room
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction
from flashblocks.execution.rpc import txpool
from flashblocks.execution.rpc.arguments import parse_address
from flashblocks.execution.rpc.serialization import TRANSACTION_JSON_BYTES, block_json, raw_block
from flashblocks.wire.hexadecimal import data, quantity, to_bytes
from flashblocks.wire.jsonrpc import INVALID_PARAMS, SERVER_ERROR, RpcError

QUERIES_MAX = 8
"""Concurrent log queries, fee histories and proofs. Each delays every iteration of the event loop by a time slice."""
QUERIES_PER_CALLER_MAX = 4


class EthRpc:
    """The handlers of the public RPC port. The engine port serves them too."""

    def __init__(self, live: LiveChain, backfill: ChainBackfill, executor: CallExecutor) -> None:
        self._live = live
        self._backfill = backfill
        self._executor = executor
        self._queries = CallQueue(QUERIES_MAX, QUERIES_PER_CALLER_MAX, executor.queue.wait_s_max)
        historical_states = None if live.persistence is None else live.persistence.historical_states
        self._fork_loader = fork_loader = ForkStateLoader(live.reader)
        historical_reader = (
            None if historical_states is None else HistoricalStateReader(live.chain, historical_states, executor)
        )
        self._view = ChainView(live.chain, historical_reader, fork_loader.with_fork_state)
        self._reads = fork_loader.wrap_methods(
            RpcReads(
                self._view,
                self._run_query,
                self._pool_nonce,
                self._pooled_transaction,
                live.platform.monotonic,
                run_formatting=run_in_slices,  # the other components fetch blocks, and must never be rejected
            )
        )

    def methods(self) -> dict[str, Method]:
        """Return the handlers by RPC method name."""
        limits = CallLimits()
        calls = self._fork_loader.wrap_methods(RpcCalls(self._view, self._executor, limits))
        return {
            **self._reads.methods(),
            **calls.methods(),
            **self._fork_loader.wrap_methods(RpcDebugTrace(self._view, self._executor, limits, calls)).methods(),
            **RpcDebugRaw(self._view, run_in_slices).methods(),
            "web3_clientVersion": _constant_method(f"flashblocks/v{package_version()}/python"),
            "net_peerCount": _constant_method(quantity(len(self._backfill.peers.urls))),
            "eth_sendRawTransaction": self.send_raw_transaction,
            "txpool_status": self.pool_status,
            "txpool_content": self.pool_content,
            "txpool_contentFrom": self.pool_content_from,
            "txpool_inspect": self.pool_inspect,
            "debug_getBadBlocks": self.bad_blocks,
            "flashblocks_partsFor": self.state_deposits_for,
            **self._live.miner.methods(),
        }

    async def _run_query(self, steps: Steps[Any]) -> Any:
        return await self._queries.run(CALLER.get().client_ip(()), partial(run_in_slices, steps))

    async def _pool_nonce(self, sender: bytes, nonce: int) -> int:
        return self._live.pool.next_nonce(sender)

    async def _pooled_transaction(self, tx_hash: bytes) -> Transaction | None:
        return self._live.pool.get(tx_hash)

    async def send_raw_transaction(self, raw: Any) -> str:
        """eth_sendRawTransaction: add a transaction to the pool. Rejections use geth's messages."""
        try:
            return data(await self._live.submit(to_bytes(raw, None, "transaction")))
        except InvalidTransaction as error:
            raise RpcError(SERVER_ERROR, str(error)) from error

    async def pool_status(self) -> dict[str, str]:
        """txpool_status: count the executable transactions and those behind a nonce gap."""
        counts = self._live.pool.counts()
        return {"pending": quantity(counts.pending), "queued": quantity(counts.queued)}

    async def pool_content(self) -> dict[str, Any]:
        """txpool_content: return all pooled transactions by sender and nonce."""
        claim_room(sum(TRANSACTION_JSON_BYTES + 2 * len(tx.data) for tx in self._live.pool.transactions()))
        return await self._read_pool(self._content_of)

    async def pool_content_from(self, account: Any) -> dict[str, Any]:
        """txpool_contentFrom: return one sender's pooled transactions."""
        return self._content_of(parse_address(account))

    async def pool_inspect(self) -> dict[str, Any]:
        """txpool_inspect: return a one-line summary of each pooled transaction, in geth's format."""
        return await self._read_pool(lambda sender: txpool.sender_summary(self._content_of(sender)))

    async def _read_pool(self, read: Callable[[bytes], txpool.SenderContent]) -> dict[str, Any]:
        """Read one sender after the other. In one step, a full pool would stall the flashblocks and the pings."""
        senders = dict.fromkeys(tx.sender for tx in self._live.pool.transactions())
        contents = await self._run_query(collect_in_steps(map(read, senders)))
        return txpool.pool_content(dict(zip(senders, contents, strict=True)))

    def _content_of(self, sender: bytes) -> txpool.SenderContent:
        pool = self._live.pool
        return txpool.sender_content(pool.queue(sender), pool.next_nonce(sender))

    async def bad_blocks(self) -> list[dict[str, Any]]:
        """debug_getBadBlocks: return the most recent invalid blocks, newest first."""
        return [
            {"hash": data(block.hash), "block": block_json(block, full=False), "rlp": data(raw_block(block))}
            for block in reversed(self._live.bad_blocks)
        ]

    async def state_deposits_for(self, transactions: Any) -> list[str]:
        """flashblocks_partsFor: return deposits that import the fork state these deposits need, if any."""
        if not isinstance(transactions, list):
            raise RpcError(INVALID_PARAMS, "expected an array of raw transactions")
        try:
            decoded = [decode_transaction(to_bytes(raw, None, "transaction")) for raw in transactions]
            return [data(raw) for raw in await self._live.state_deposits_for(decoded)]
        except (InvalidTransaction, ForkFetchError) as error:
            raise RpcError(SERVER_ERROR, str(error)) from None


def _constant_method(value: Any) -> Callable[[], Awaitable[Any]]:
    async def handler() -> Any:
        return value

    return handler
