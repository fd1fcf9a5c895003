"""Snapshots that `evm_revert` goes back to: nested, and each good for one return."""

from __future__ import annotations

from typing import Final

import msgspec

from flashblocks.rpc_node.actions import BlockRef

SNAPSHOTS_MAX: Final = 10_000


class EvmSnapshot(msgspec.Struct, frozen=True):
    """The head at that moment, and the transactions that waited then, as they were sent."""

    block: BlockRef
    queued: tuple[bytes, ...] = ()


class EvmSnapshots:
    """By id, counted from 1 and never used again; the oldest go when there are too many."""

    def __init__(self) -> None:
        self._next_id = 1
        self._by_id: dict[int, EvmSnapshot] = {}

    def add(self, snapshot: EvmSnapshot) -> int:
        """Keep it; its id."""
        snapshot_id, self._next_id = self._next_id, self._next_id + 1
        self._by_id[snapshot_id] = snapshot
        if len(self._by_id) > SNAPSHOTS_MAX:
            del self._by_id[next(iter(self._by_id))]
        return snapshot_id

    def get(self, snapshot_id: int) -> EvmSnapshot | None:
        """The snapshot of that id, or None: it was used, or never there."""
        return self._by_id.get(snapshot_id)

    def discard_from(self, snapshot_id: int) -> None:
        """The chain went back to it: it is gone, and so are those taken after it."""
        self._by_id = {other: kept for other, kept in self._by_id.items() if other < snapshot_id}

    def clear(self) -> None:
        """The chain began anew."""
        self._by_id.clear()
