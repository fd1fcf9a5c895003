"""Polled filters (`eth_newFilter` and related methods), each an emitter plus its buffered results."""

from collections import Counter, deque
from collections.abc import Callable
from typing import Any

import orjson

from flashblocks.rpc_node.chain_updates import ChainUpdate, HeadChanged
from flashblocks.rpc_node.subscriptions import Emitter, Subscription
from flashblocks.wire.hexadecimal import data, quantity
from flashblocks.wire.jsonrpc import RESPONSE_TOO_LARGE, SERVER_ERROR, RpcError
from flashblocks.wire.result_batch import ResultBatch
from flashblocks.wire.sizes import BLOCK_JSON_BYTES_MAX

FILTERS_MAX = 1_000
CHANGES_BYTES_MAX = 128 * 1024 * 1024  # total over all filters; what equal filters share counts once
REFERENCE_BYTES = 8
ENVELOPE_BYTES_MAX = 256  # what a response has besides its result
IDLE_S_MAX = 300.0
FILTER_NOT_FOUND = "filter not found"


class _Filter:
    __slots__ = ("changes", "criteria", "emit", "owner", "polled_at", "size_bytes")

    def __init__(self, emit: Emitter, owner: str, criteria: Any, now: float) -> None:
        self.emit = emit
        self.owner = owner
        self.criteria = criteria
        self.polled_at = now
        self.changes: deque[ResultBatch] = deque()
        self.size_bytes = 0


class FilterRegistry:
    """The installed filters by id. A filter that is not polled for five minutes is dropped.

    At the filter limit, the owner with the most filters loses its least recently polled one. At the memory limit, the
    filter with the most buffered bytes is dropped. A filter never loses only some of its changes, because its client
    could not notice that.

    `new_id` must return an unguessable number, because knowing the id is the only access control. A poll's
    response has at most `poll_bytes_max`.
    """

    def __init__(self, new_id: Callable[[], int], poll_bytes_max: int = BLOCK_JSON_BYTES_MAX) -> None:
        self._poll_bytes_max = poll_bytes_max
        self._readers: Counter[ResultBatch] = Counter()
        self._size_bytes = 0
        self._new_id = new_id
        self._filters: dict[str, _Filter] = {}

    def install(self, emit: Emitter, now: float, owner: str = "", criteria: Any = None) -> str:
        """Install a filter and return its id. `criteria` is stored for log filters and returned by `get_criteria`."""
        self._drop_idle(now)
        if len(self._filters) >= FILTERS_MAX:
            ((top_owner, _),) = Counter(each.owner for each in self._filters.values()).most_common(1)
            owned = [filter_id for filter_id, each in self._filters.items() if each.owner == top_owner]
            self.uninstall(min(owned, key=lambda filter_id: self._filters[filter_id].polled_at))
        # Share one object among equal emitters, so that an update finds it by identity instead of comparing up to a
        # thousand addresses.
        emit = next((each.emit for each in self._filters.values() if each.emit == emit), emit)
        filter_id = quantity(self._new_id())
        self._filters[filter_id] = _Filter(emit, owner, criteria, now)
        return filter_id

    def uninstall(self, filter_id: Any) -> bool:
        """Remove a filter, and return whether it existed."""
        found = self._filters.pop(filter_id, None) if isinstance(filter_id, str) else None
        if found is not None:
            self._discard_changes(found)
        return found is not None

    def on_update(self, update: ChainUpdate) -> None:
        """Buffer each filter's results for a chain update."""
        emitted: dict[Emitter, ResultBatch] = {}
        for each in self._filters.values():
            if each.emit not in emitted:
                emitted[each.emit] = ResultBatch(map(orjson.dumps, each.emit(update)))
            if (batch := emitted[each.emit]).count:
                each.changes.append(batch)
                self._hold(each, batch)
        while self._size_bytes > CHANGES_BYTES_MAX:
            self.uninstall(max(self._filters, key=lambda filter_id: self._filters[filter_id].size_bytes))

    def poll(self, filter_id: Any, now: float) -> list[bytes]:
        """Return the encoded results since the last poll, and keep those that do not fit a response for the next.

        Raises:
            RpcError: If the filter does not exist, or has a result that no response can hold. That ends the filter.
        """
        self._drop_idle(now)
        found = self._find(filter_id)
        found.polled_at = now
        changes: list[bytes] = []
        room_bytes = self._poll_bytes_max - ENVELOPE_BYTES_MAX
        while found.changes:
            results = self._pop_oldest(found).results()
            for position, result in enumerate(results):
                room_bytes -= len(result) + len(b",")
                if room_bytes >= 0:
                    changes.append(result)
                elif changes:
                    found.changes.appendleft(ResultBatch(results[position:]))
                    self._hold(found, found.changes[0])
                    return changes
                else:
                    self.uninstall(filter_id)
                    raise RpcError(RESPONSE_TOO_LARGE, "response too large")
        return changes

    def poll_size_bytes(self, filter_id: Any) -> int:
        """Return about how much JSON a poll would return. Raise RpcError if the filter does not exist."""
        return min(self._poll_bytes_max, sum(batch.json_bytes for batch in self._find(filter_id).changes))

    def discard_idle_changes(self, now: float) -> None:
        """Free the changes that no poll can return any more. A client may still use such a filter's criteria."""
        for filter_id in self._idle_ids(now):
            self._discard_changes(self._filters[filter_id])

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

    def _idle_ids(self, now: float) -> list[str]:
        return [filter_id for filter_id, each in self._filters.items() if each.polled_at < now - IDLE_S_MAX]

    def _drop_idle(self, now: float) -> None:
        for filter_id in self._idle_ids(now):
            self.uninstall(filter_id)

    def _discard_changes(self, reader: _Filter) -> None:
        while reader.changes:
            self._pop_oldest(reader)

    def _hold(self, reader: _Filter, batch: ResultBatch) -> None:
        reader.size_bytes += batch.stored_bytes
        self._size_bytes += REFERENCE_BYTES + (0 if batch in self._readers else batch.stored_bytes)
        self._readers[batch] += 1

    def _pop_oldest(self, reader: _Filter) -> ResultBatch:
        batch = reader.changes.popleft()
        reader.size_bytes -= batch.stored_bytes
        self._size_bytes -= REFERENCE_BYTES
        self._readers[batch] -= 1
        if not self._readers[batch]:
            del self._readers[batch]
            self._size_bytes -= batch.stored_bytes
        return batch


def emit_block_hashes(update: ChainUpdate) -> list[Any]:
    """Return the hashes of an update's new heads. This is the emitter of a block filter."""
    return [data(block.hash) for block in update.added] if isinstance(update, HeadChanged) else []
