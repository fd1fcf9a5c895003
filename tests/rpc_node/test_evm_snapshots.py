"""Test that a snapshot id can be used once, and that using it discards the later snapshots."""

from flashblocks.rpc_node.events import BlockRef
from flashblocks.rpc_node.evm_snapshots import EvmSnapshot, EvmSnapshots


def test_snapshots_are_nested_and_used_once() -> None:
    snapshots = EvmSnapshots()
    kept = [EvmSnapshot(BlockRef(number, bytes(32))) for number in range(3)]
    names = [snapshots.add(snapshot) for snapshot in kept]
    assert [snapshots.get(name) for name in names] == kept
    snapshots.discard_from(names[1])
    assert [snapshots.get(name) for name in names] == [kept[0], None, None]
    assert snapshots.add(kept[2]) not in names
