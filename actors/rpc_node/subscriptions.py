"""`eth_subscribe` on WebSockets and polled filters on HTTP: both are emitters that hear the node's events."""

from __future__ import annotations

import secrets
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Container
from typing import Any, NamedTuple

import orjson
from prometheus_client import CollectorRegistry, Gauge

from flashblocks.actors.execution.reads import RpcReads
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.parsing import encode_bounded
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.links.jsonrpc.session import RpcSession
from flashblocks.actors.links.memory_budget import MemoryBudget, Reservation
from flashblocks.execution.rpc.arguments import PENDING, parse_log_filter
from flashblocks.rpc_node.chain_updates import ChainUpdate
from flashblocks.rpc_node.filters import FilterRegistry, emit_block_hashes
from flashblocks.rpc_node.subscriptions import Emitter, FirstSeenTracker, Subscription, parse_subscription
from flashblocks.wire.hexadecimal import quantity
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, RpcError

SUBSCRIPTIONS_PER_SESSION_MAX = 128
SUBSCRIPTIONS_PER_CLIENT_MAX = 1_024
PARAMETER_BYTES_MAX = 64 * 1024
"""Of one subscription or filter, which is kept: a thousand addresses, or as many topics."""
SUBSCRIPTION_BYTES = 8 * 1024
"""What one counts for besides: at every event it costs time."""
SUBSCRIPTIONS_BYTES_MAX = 128 * 1024 * 1024
"""Of all; the client that has the most loses a connection."""


def _new_id() -> int:
    return secrets.randbits(127) | 1 << 127


class _Subscribed(NamedTuple):
    """What one WebSocket has subscribed to, each with its weight in bytes."""

    holding: Reservation
    by_name: dict[str, tuple[Subscription, int]]


class RpcSubscriber:
    """All subscriptions and filters of one rpc-node. What several want alike is made once per event."""

    def __init__(
        self,
        reads: RpcReads,
        registry: CollectorRegistry,
        all_told: Callable[[], Awaitable[None]],
        trusted_proxies: Container[str] = (),
    ) -> None:
        self._reads, self._all_told, self._trusted_proxies = reads, all_told, trusted_proxies
        self._filters = FilterRegistry(_new_id)
        self._sessions: dict[RpcSession, _Subscribed] = {}
        self._wanted: dict[Subscription, dict[str, RpcSession]] = {}  # who wants it, by their subscription's id
        self._held, self._counts = MemoryBudget(SUBSCRIPTIONS_BYTES_MAX), Counter[str]()
        self._first_seen = FirstSeenTracker()
        gauge = Gauge("flashblocks_rpc_subscriptions", "Open subscriptions", registry=registry)
        gauge.set_function(self._counts.total)

    def methods(self) -> dict[str, Method]:
        """Name → coroutine for HTTP and WebSocket."""
        return {
            "eth_newFilter": self.new_filter,
            "eth_newBlockFilter": self.new_block_filter,
            "eth_newPendingTransactionFilter": self.new_pending_filter,
            "eth_getFilterChanges": self.filter_changes,
            "eth_getFilterLogs": self.filter_logs,
            "eth_uninstallFilter": self.uninstall_filter,
        }

    def session_methods(self) -> dict[str, Method]:
        """Name → coroutine for WebSocket alone."""
        return {"eth_subscribe": self.subscribe, "eth_unsubscribe": self.unsubscribe}

    # Subscriptions

    async def subscribe(self, session: RpcSession, kind: Any, parameter: Any = None) -> str:
        """eth_subscribe: the subscription's id."""
        wanted = parse_subscription(kind, parameter)
        size_bytes = SUBSCRIPTION_BYTES + len(encode_bounded(parameter, "filter", PARAMETER_BYTES_MAX))
        mine = self._sessions.get(session)
        if mine is None:
            mine = self._sessions[session] = _Subscribed(self._held.reserve(self._client(), session.abort), {})
            session.on_close.append(lambda: self._closed(session))
        client = mine.holding.address
        if len(mine.by_name) >= SUBSCRIPTIONS_PER_SESSION_MAX or self._counts[client] >= SUBSCRIPTIONS_PER_CLIENT_MAX:
            raise RpcError(LIMIT_EXCEEDED, "too many subscriptions")
        self._counts[client] += 1
        name = quantity(_new_id())
        mine.by_name[name] = wanted, size_bytes
        self._wanted.setdefault(wanted, {})[name] = session
        mine.holding.grow(size_bytes)
        return name

    async def unsubscribe(self, session: RpcSession, name: Any) -> bool:
        """eth_unsubscribe."""
        mine = self._sessions.get(session)
        if mine is None or not isinstance(name, str) or name not in mine.by_name:
            return False
        mine.holding.shrink(self._end(mine, name))
        return True

    def _closed(self, session: RpcSession) -> None:
        mine = self._sessions.pop(session)
        for name in list(mine.by_name):
            self._end(mine, name)
        mine.holding.shrink()

    def _end(self, mine: _Subscribed, name: str) -> int:
        wanted, size_bytes = mine.by_name.pop(name)
        del self._wanted[wanted][name]
        if not self._wanted[wanted]:
            del self._wanted[wanted]
        self._counts[mine.holding.address] -= 1
        if not self._counts[mine.holding.address]:
            del self._counts[mine.holding.address]
        return size_bytes

    def event(self, event: ChainUpdate) -> None:
        """Tell everybody who wants to know."""
        fresh = self._first_seen.extract_new(event)
        if fresh is not None:
            self._tell(fresh)
        self._tell(event)

    def _tell(self, event: ChainUpdate) -> None:
        self._filters.on_update(event)
        for wanted, subscribers in list(self._wanted.items()):
            for result in [orjson.dumps(result) for result in wanted(event)]:
                for name, session in list(subscribers.items()):
                    session.send(_notification(name, result))

    # Filters

    async def new_filter(self, criteria: Any = None) -> str:
        """eth_newFilter: logs of sealed blocks as they come; of flashblocks where the range reaches into `pending`."""
        encode_bounded(criteria, "filter", PARAMETER_BYTES_MAX)
        kind = "pendingLogs" if parse_log_filter(criteria).to_block == PENDING else "logs"
        return self._install(parse_subscription(kind, criteria), {} if criteria is None else criteria)

    async def new_block_filter(self) -> str:
        """eth_newBlockFilter."""
        return self._install(emit_block_hashes)

    async def new_pending_filter(self, full: bool = False) -> str:
        """eth_newPendingTransactionFilter."""
        return self._install(parse_subscription("newPendingTransactions", full))

    def _install(self, emit: Emitter, criteria: Any = None) -> str:
        return self._filters.install(emit, time.monotonic(), self._client(), criteria)

    def _client(self) -> str:
        return CALLER.get().client_ip(self._trusted_proxies)

    async def filter_changes(self, name: Any) -> list[Any]:
        """eth_getFilterChanges. Who has a receipt finds its logs and its block here, when that is sealed."""
        if self._filters.follows_sealed_blocks(name):
            await self._reads.block_number()
        await self._all_told()  # a block can be read a moment before its events come
        return self._filters.poll(name, time.monotonic())

    async def filter_logs(self, name: Any) -> list[Any]:
        """eth_getFilterLogs."""
        return await self._reads.logs(self._filters.get_criteria(name))

    async def uninstall_filter(self, name: Any) -> bool:
        """eth_uninstallFilter."""
        return self._filters.uninstall(name)


def _notification(name: str, result: bytes) -> bytes:
    """One eth_subscription message around a result that is already encoded."""
    head = b'{"jsonrpc":"2.0","method":"eth_subscription","params":{"subscription":"' + name.encode()
    return head + b'","result":' + result + b"}}"
