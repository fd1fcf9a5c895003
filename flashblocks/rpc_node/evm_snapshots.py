"""Snapshots for `evm_snapshot` and `evm_revert`. They nest, and each can be reverted to once."""

from typing import Any, Final

import msgspec

from flashblocks.rpc_node.events import BlockRef
from flashblocks.rpc_node.requested_time import RequestedTime

SNAPSHOTS_MAX: Final = 10_000


class QueueContents(msgspec.Struct, frozen=True):
    """What waits for a block anywhere in the cluster.

    Attributes:
        transactions: The raw transactions.
        bundles: The parameters of `eth_sendBundle`, by the URL of the builder that has them.
        deposit_ids: The ids of all deposits in the simulated L1, whether or not an L2 block includes them yet.
    """

    transactions: tuple[bytes, ...] = ()
    bundles: dict[str, list[Any]] = {}
    deposit_ids: frozenset[str] = frozenset()


class EvmSnapshot(msgspec.Struct, frozen=True):
    """The head block, the queues, the requested time and the impersonation at the time of an `evm_snapshot` call."""

    block: BlockRef
    queued: QueueContents = msgspec.field(default_factory=QueueContents)
    requested_time: RequestedTime = msgspec.field(default_factory=RequestedTime)
    impersonated: tuple[bytes, ...] = ()
    auto_impersonate: bool = False


class EvmSnapshots(msgspec.Struct):
    """Snapshots by id. Ids count from 1 and are never reused; the oldest snapshot is evicted at the limit.

    Attributes:
        reset_count: How often the chain was reset to genesis.
    """

    reset_count: int = 0
    _next_id: int = 1
    _by_id: dict[int, EvmSnapshot] = {}

    def add(self, snapshot: EvmSnapshot) -> int:
        """Store a snapshot and return its id."""
        snapshot_id = self._next_id
        self._next_id = self._next_id + 1
        self._by_id[snapshot_id] = snapshot
        if len(self._by_id) > SNAPSHOTS_MAX:
            del self._by_id[next(iter(self._by_id))]
        return snapshot_id

    def get(self, snapshot_id: int) -> EvmSnapshot | None:
        """Return the snapshot with this id, or None if it was used or never existed."""
        return self._by_id.get(snapshot_id)

    def blocks(self) -> dict[int, BlockRef]:
        """Return the block of each snapshot, by id."""
        return {snapshot_id: each.block for snapshot_id, each in self._by_id.items()}

    def discard_from(self, snapshot_id: int) -> None:
        """Discard this snapshot and all later ones, after the chain was reverted to it."""
        self._by_id = {other: kept for other, kept in self._by_id.items() if other < snapshot_id}

    def clear(self) -> None:
        """Discard all snapshots, after the chain was reset to genesis."""
        self._by_id.clear()
        self.reset_count += 1
