"""Polled filters (`eth_newFilter` and related methods), each an emitter plus its buffered results."""

from collections import Counter, deque
from collections.abc import Callable, Iterable
from typing import Any

import orjson

from flashblocks.rpc_node.chain_updates import ChainUpdate, HeadChanged
from flashblocks.rpc_node.subscriptions import Emitter, Subscription
from flashblocks.wire.hexadecimal import data, quantity
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

FILTERS_MAX = 1_000
CHANGES_MAX = 10_000  # per filter
CHANGES_BYTES_MAX = 128 * 1024 * 1024  # total over all filters
IDLE_S_MAX = 300.0
FILTER_NOT_FOUND = "filter not found"


class _Filter:
    __slots__ = ("changes", "criteria", "emit", "owner", "polled_at", "size_bytes")

    def __init__(self, emit: Emitter, owner: str, criteria: Any, now: float) -> None:
        self.emit = emit
        self.owner = owner
        self.criteria = criteria
        self.polled_at = now
        self.changes: deque[bytes] = deque()  # as JSON
        self.size_bytes = 0

    def collect(self, changes: Iterable[bytes]) -> None:
        for change in changes:
            self.changes.append(change)
            self.size_bytes += len(change)
            if len(self.changes) > CHANGES_MAX:
                self.size_bytes -= len(self.changes.popleft())

    def drain(self) -> list[Any]:
        changes = [orjson.loads(change) for change in self.changes]
        self.changes.clear()
        self.size_bytes = 0
        return changes


class FilterRegistry:
    """The installed filters by id. A filter that is not polled for five minutes is dropped.

    At the filter limit, the owner with the most filters loses its least recently polled one. At the memory limit, the
    filter with the most buffered bytes is dropped.

    `new_id` must return an unguessable number, because knowing the id is the only access control.
    """

    def __init__(self, new_id: Callable[[], int]) -> None:
        self._new_id = new_id
        self._filters: dict[str, _Filter] = {}

    def install(self, emit: Emitter, now: float, owner: str = "", criteria: Any = None) -> str:
        """Install a filter and return its id. `criteria` is stored for log filters and returned by `get_criteria`."""
        self._drop_idle(now)
        if len(self._filters) >= FILTERS_MAX:
            ((top_owner, _),) = Counter(each.owner for each in self._filters.values()).most_common(1)
            owned = [filter_id for filter_id, each in self._filters.items() if each.owner == top_owner]
            del self._filters[min(owned, key=lambda filter_id: self._filters[filter_id].polled_at)]
        # Share one object among equal emitters, so that an update finds it by identity instead of comparing up to a
        # thousand addresses.
        emit = next((each.emit for each in self._filters.values() if each.emit == emit), emit)
        filter_id = quantity(self._new_id())
        self._filters[filter_id] = _Filter(emit, owner, criteria, now)
        return filter_id

    def uninstall(self, filter_id: Any) -> bool:
        """Remove a filter, and return whether it existed."""
        return self._filters.pop(filter_id, None) is not None if isinstance(filter_id, str) else False

    def on_update(self, update: ChainUpdate) -> None:
        """Buffer each filter's results for a chain update."""
        emitted: dict[Emitter, list[bytes]] = {}
        for each in self._filters.values():
            if each.emit not in emitted:
                emitted[each.emit] = [orjson.dumps(change) for change in each.emit(update)]
            each.collect(emitted[each.emit])
        while sum(each.size_bytes for each in self._filters.values()) > CHANGES_BYTES_MAX:
            del self._filters[max(self._filters, key=lambda filter_id: self._filters[filter_id].size_bytes)]

    def poll(self, filter_id: Any, now: float) -> list[Any]:
        """Return the filter's results since the last poll. Raise RpcError if the filter does not exist."""
        self._drop_idle(now)
        found = self._find(filter_id)
        found.polled_at = now
        return found.drain()

    def get_criteria(self, filter_id: Any) -> Any:
        """Return a log filter's criteria. Raise RpcError if the filter does not exist or is not a log filter."""
        criteria = self._find(filter_id).criteria
        if criteria is None:
            raise RpcError(SERVER_ERROR, FILTER_NOT_FOUND)
        return criteria

    def follows_sealed_blocks(self, filter_id: Any) -> bool:
        """Return whether the filter collects from sealed blocks. Raise RpcError if it does not exist."""
        emit = self._find(filter_id).emit
        return emit is emit_block_hashes or (isinstance(emit, Subscription) and emit.kind == "logs")

    def __len__(self) -> int:
        return len(self._filters)

    def _find(self, filter_id: Any) -> _Filter:
        found = self._filters.get(filter_id) if isinstance(filter_id, str) else None
        if found is None:
            raise RpcError(SERVER_ERROR, FILTER_NOT_FOUND)
        return found

    def _drop_idle(self, now: float) -> None:
        for filter_id in [filter_id for filter_id, each in self._filters.items() if each.polled_at < now - IDLE_S_MAX]:
            del self._filters[filter_id]


def emit_block_hashes(update: ChainUpdate) -> list[Any]:
    """Return the hashes of an update's new heads. This is the emitter of a block filter."""
    return [data(block.hash) for block in update.added] if isinstance(update, HeadChanged) else []
