"""`eth_subscribe` over WebSocket and polled filters over HTTP. Both run emitters on the node's chain updates."""

import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Container
from typing import Any, NamedTuple

import orjson
from prometheus_client import CollectorRegistry, Gauge

from flashblocks.actors.execution.rpc.reads import RpcReads
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.notifications import Notifications
from flashblocks.actors.links.jsonrpc.parsing import encode_bounded
from flashblocks.actors.links.jsonrpc.read_pacer import ReadPacer
from flashblocks.actors.links.jsonrpc.response_budget import SMALL_BYTES_MAX, claim_room
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.links.jsonrpc.session import RpcSession
from flashblocks.actors.links.memory_budget import MemoryBudget, Reservation, SharedReservation
from flashblocks.rpc_node.chain_updates import ChainUpdate, HeadChanged, TransactionAccepted
from flashblocks.rpc_node.filters import FilterRegistry, emit_block_hashes
from flashblocks.rpc_node.subscriptions import (
    Emitter,
    FirstSeenTracker,
    Subscription,
    parse_polled_log_filter,
    parse_subscription,
)
from flashblocks.wire.hexadecimal import quantity
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, RpcError
from flashblocks.wire.result_batch import ResultBatch
from flashblocks.wire.sizes import BLOCK_JSON_BYTES_MAX

SUBSCRIPTIONS_PER_SESSION_MAX = 128
SUBSCRIPTIONS_PER_CLIENT_MAX = 1_024
PARAMETER_BYTES_MAX = 64 * 1024
"""Maximum size of the stored parameter of one subscription or filter: about a thousand addresses or topics."""
SUBSCRIPTION_OVERHEAD_BYTES = 8 * 1024
"""Charged per subscription on top of its parameter, because each costs time on every update."""
SUBSCRIPTIONS_BYTES_MAX = 128 * 1024 * 1024
"""Total over all subscriptions. Above it, the client that uses the most loses a connection."""
NOTIFICATION_HEAD = b'{"jsonrpc":"2.0","method":"eth_subscription","params":{"subscription":"%b","result":'
NOTIFICATION_TAIL = b"}}"


def _new_id() -> int:
    return secrets.randbits(127) | 1 << 127


class _SessionSubscriptions(NamedTuple):
    """The subscriptions of one WebSocket session by id, each with the bytes charged for it."""

    reservation: Reservation
    by_id: dict[str, tuple[Subscription, int]]


class RpcSubscriptions:
    """All subscriptions and filters of one rpc-node. Equal subscriptions are evaluated once per update."""

    def __init__(
        self,
        reads: RpcReads,
        get_logs: Method,
        registry: CollectorRegistry,
        wait_until_published: Callable[[], Awaitable[None]],
        now: Callable[[], float],
        trusted_proxies: Container[str] = (),
        poll_bytes_max: int = BLOCK_JSON_BYTES_MAX,
    ) -> None:
        self._now = now
        self._reads = reads
        self._get_logs = get_logs
        self._wait_until_published = wait_until_published
        self._trusted_proxies = trusted_proxies
        self._filters = FilterRegistry(_new_id, poll_bytes_max)
        self._large_polls = ReadPacer()
        self._head_changes = 0  # all updates up to the next change are about one block
        self._sessions: dict[RpcSession, _SessionSubscriptions] = {}
        self._subscribers: dict[Subscription, dict[str, RpcSession]] = {}  # subscribed sessions by subscription id
        self._memory_budget = MemoryBudget(SUBSCRIPTIONS_BYTES_MAX)
        self._counts = Counter[str]()
        self._first_seen = FirstSeenTracker()
        gauge = Gauge("flashblocks_rpc_subscriptions", "Open subscriptions", registry=registry)
        gauge.set_function(self._counts.total)

    def methods(self) -> dict[str, Method]:
        """Return the RPC handlers for both HTTP and WebSocket, by method name."""
        return {
            "eth_newFilter": self.new_filter,
            "eth_newBlockFilter": self.new_block_filter,
            "eth_newPendingTransactionFilter": self.new_pending_filter,
            "eth_getFilterChanges": self.filter_changes,
            "eth_getFilterLogs": self.filter_logs,
            "eth_uninstallFilter": self.uninstall_filter,
        }

    def session_methods(self) -> dict[str, Method]:
        """Return the RPC handlers that need a WebSocket session, by method name."""
        return {"eth_subscribe": self.subscribe, "eth_unsubscribe": self.unsubscribe}

    # Subscriptions

    async def subscribe(self, session: RpcSession, kind: Any, parameter: Any = None) -> str:
        """eth_subscribe: return the new subscription's id."""
        wanted = parse_subscription(kind, parameter)
        size_bytes = SUBSCRIPTION_OVERHEAD_BYTES + len(encode_bounded(parameter, "filter", PARAMETER_BYTES_MAX))
        subscribed = self._sessions.get(session)
        if subscribed is None:
            subscribed = self._sessions[session] = _SessionSubscriptions(
                self._memory_budget.reserve(self._client_address(), session.abort), {}
            )
            session.on_close.append(lambda: self._on_session_closed(session))
        client = subscribed.reservation.address
        if (
            len(subscribed.by_id) >= SUBSCRIPTIONS_PER_SESSION_MAX
            or self._counts[client] >= SUBSCRIPTIONS_PER_CLIENT_MAX
        ):
            raise RpcError(LIMIT_EXCEEDED, "too many subscriptions")
        self._counts[client] += 1
        subscription_id = quantity(_new_id())
        subscribed.by_id[subscription_id] = wanted, size_bytes
        self._subscribers.setdefault(wanted, {})[subscription_id] = session
        subscribed.reservation.grow(size_bytes)
        return subscription_id

    async def unsubscribe(self, session: RpcSession, subscription_id: Any) -> bool:
        """eth_unsubscribe."""
        subscribed = self._sessions.get(session)
        if subscribed is None or not isinstance(subscription_id, str) or subscription_id not in subscribed.by_id:
            return False
        subscribed.reservation.shrink(self._remove_subscription(subscribed, subscription_id))
        return True

    def disconnect_subscribers(self, reason: str) -> None:
        """Close each WebSocket that has a subscription, since a notification cannot carry an error."""
        for session, subscribed in self._sessions.items():
            if subscribed.by_id:
                session.close(reason)

    def _on_session_closed(self, session: RpcSession) -> None:
        subscribed = self._sessions.pop(session)
        for subscription_id in list(subscribed.by_id):
            self._remove_subscription(subscribed, subscription_id)
        subscribed.reservation.shrink()

    def _remove_subscription(self, subscribed: _SessionSubscriptions, subscription_id: str) -> int:
        wanted, size_bytes = subscribed.by_id.pop(subscription_id)
        del self._subscribers[wanted][subscription_id]
        if not self._subscribers[wanted]:
            del self._subscribers[wanted]
        self._counts[subscribed.reservation.address] -= 1
        if not self._counts[subscribed.reservation.address]:
            del self._counts[subscribed.reservation.address]
        return size_bytes

    def on_update(self, update: ChainUpdate) -> None:
        """Pass a chain update to all subscriptions and filters."""
        block = None if isinstance(update, TransactionAccepted) else self._head_changes
        fresh = self._first_seen.extract_new(update)
        if fresh is not None:
            self._notify(fresh, block)
        self._notify(update, block)
        if isinstance(update, HeadChanged):
            self._head_changes += 1
            self._filters.discard_idle_changes(self._now())

    def _notify(self, update: ChainUpdate, block: int | None) -> None:
        self._filters.on_update(update)
        for wanted, subscribers in list(self._subscribers.items()):
            if emitted := wanted(update):
                results = ResultBatch(map(orjson.dumps, emitted))
                memory = SharedReservation(results.stored_bytes)
                for subscription_id, session in list(subscribers.items()):
                    head = NOTIFICATION_HEAD % subscription_id.encode()
                    session.send_each(Notifications(head, results, NOTIFICATION_TAIL, memory), block)

    # Filters

    async def new_filter(self, criteria: Any = None) -> str:
        """eth_newFilter: collect logs of new sealed blocks, and of flashblocks if the range ends at `pending`."""
        encode_bounded(criteria, "filter", PARAMETER_BYTES_MAX)
        return await self._install(parse_polled_log_filter(criteria), {} if criteria is None else criteria)

    async def new_block_filter(self) -> str:
        """eth_newBlockFilter."""
        return await self._install(emit_block_hashes)

    async def new_pending_filter(self, full: bool = False) -> str:
        """eth_newPendingTransactionFilter."""
        return await self._install(parse_subscription("newPendingTransactions", full))

    async def _install(self, emit: Emitter, criteria: Any = None) -> str:
        await self._wait_until_published()  # otherwise the filter could report a block that the caller has already read
        return self._filters.install(emit, self._now(), self._client_address(), criteria)

    def _client_address(self) -> str:
        return CALLER.get().client_ip(self._trusted_proxies)

    async def filter_changes(self, filter_id: Any) -> orjson.Fragment:
        """eth_getFilterChanges.

        If the caller has a receipt from the open block, wait for the seal to include its logs.
        """
        if self._filters.follows_sealed_blocks(filter_id):
            await self._reads.block_number()
        await self._wait_until_published()  # a block becomes readable shortly before its updates are published
        if self._filters.poll_size_bytes(filter_id) > SMALL_BYTES_MAX:
            await self._large_polls.wait()  # the waits above end together
        claim_room(self._filters.poll_size_bytes(filter_id))
        return orjson.Fragment(b"[%b]" % b",".join(self._filters.poll(filter_id, self._now())))

    async def filter_logs(self, filter_id: Any) -> list[Any]:
        """eth_getFilterLogs."""
        logs: list[Any] = await self._get_logs(self._filters.get_criteria(filter_id))
        return logs

    async def uninstall_filter(self, filter_id: Any) -> bool:
        """eth_uninstallFilter."""
        return self._filters.uninstall(filter_id)
