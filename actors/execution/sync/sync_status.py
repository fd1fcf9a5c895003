"""How far a client's own head is behind the newest block that it has heard of, for `eth_syncing` and `status`."""

from collections.abc import Callable
from typing import Any

from flashblocks.actors.execution.sync.state_sync import StateSync
from flashblocks.conductor.lag import HeadHistory, is_in_sync
from flashblocks.wire.hexadecimal import quantity


class SyncStatus:
    """A client is syncing while it backfills, and while its head is not in sync with the announced head.

    Args:
        head: Returns the number of the client's head.
        clock: Returns the monotonic time in seconds.
        backfill_target: Returns the number of the block that a running backfill fetches up to, or None.
        state_sync: None if the client has no store to sync.
        hears_every_block: Whether a skipped number means that the client has missed blocks. Their age is then unknown,
            so it is syncing until it has them all.
    """

    def __init__(
        self,
        head: Callable[[], int],
        clock: Callable[[], float],
        backfill_target: Callable[[], int | None] = lambda: None,
        state_sync: StateSync | None = None,
        *,
        hears_every_block: bool = False,
    ) -> None:
        self._head = head
        self._clock = clock
        self._backfill_target = backfill_target
        self._state_sync = state_sync
        self._history = HeadHistory()
        self._announced = self._starting = head()
        self._announced_at = float("-inf")
        self._hears_every_block = hears_every_block
        self._missed_up_to = 0
        self.has_heard = False
        """Whether any source has named a head."""

    def announce(self, number: int) -> None:
        """Record the chain's head according to a source that is in order. A lower number means a rewind."""
        self.has_heard = True
        self._announced_at = self._clock()
        self._record(number)

    def on_peer_head(self, number: int) -> None:
        """Record a peer's head. The peer may lag or have missed a rewind, so recent announcements take precedence."""
        self.has_heard = True
        if number > self._announced and not is_in_sync(self._clock() - self._announced_at):
            self._record(number)

    def _record(self, number: int) -> None:
        if number == self._announced:
            return
        if self.highest_block() is None:
            self._starting = self._head()
        has_missed = self._hears_every_block and number > max(self._announced, self._head()) + 1
        self._missed_up_to = number if has_missed else min(self._missed_up_to, number)
        self._announced = number
        self._history.record(self._clock(), number)

    def highest_block(self) -> int | None:
        """Return the number of the block that the client is syncing to, or None if it is in sync."""
        head = self._head()
        target = self._backfill_target()
        if target is None and head >= self._missed_up_to and is_in_sync(self._history.lag_s(self._clock(), head)):
            return None
        return max(head, self._announced, target or 0)

    def describe(self) -> dict[str, Any]:
        """Return the fields of `flashblocks_status`."""
        highest = self.highest_block()
        state_sync = {} if self._state_sync is None else self._state_sync.describe()
        return {"syncing": highest is not None, "highest_block": highest, **state_sync}

    async def eth_syncing(self) -> dict[str, str] | bool:
        """eth_syncing: return False if the client is in sync, else its progress."""
        highest = self.highest_block()
        if highest is None:
            return False
        head = self._head()
        result = {
            "startingBlock": quantity(min(self._starting, head)),
            "currentBlock": quantity(head),
            "highestBlock": quantity(highest),
        }
        if self._state_sync is not None and (progress := self._state_sync.progress) is not None:
            result["stateSyncPercent"] = quantity(progress.percent)
            result["syncedTrienodes"] = quantity(progress.nodes)
            result["syncedBytecodes"] = quantity(progress.codes)
            result["syncedBytes"] = quantity(progress.size_bytes)
        return result
