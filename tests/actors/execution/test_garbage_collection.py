"""The manual collector frees cycles between blocks and restores the interpreter's settings afterwards."""

import gc
import weakref

import pytest

from flashblocks.actors.execution.garbage_collection import (
    FULL_COLLECTION_EVERY_CONNECTIONS,
    FULL_COLLECTION_EVERY_S,
    YOUNG_OBJECTS_MAX,
    ManualCollector,
)
from flashblocks.actors.links.memory_budget import ClosedConnections


class ReferenceCycle:
    """An object that refers to itself, so that only the cyclic collector frees it."""

    def __init__(self) -> None:
        self.itself = self


@pytest.mark.extended
@pytest.mark.parametrize("frozen", [True, False])
def test_objects_frozen_before_stay_frozen(frozen: bool) -> None:
    (gc.freeze if frozen else gc.unfreeze)()
    try:
        with ManualCollector():
            assert gc.get_freeze_count() > 0
        assert (gc.get_freeze_count() > 0) == frozen
    finally:
        gc.freeze()  # restore the test session's initial state


def test_cycles_are_freed_between_blocks_and_not_before() -> None:
    thresholds = gc.get_threshold()
    with ManualCollector() as collector:
        cycle = weakref.ref(ReferenceCycle())
        kept = [[] for _ in range(YOUNG_OBJECTS_MAX // 2)]
        assert kept and cycle() is not None
        assert collector.collect() > 0
        assert cycle() is None
    assert gc.get_threshold() == thresholds


def test_young_generation_stays_small_however_many_objects_a_block_creates() -> None:
    with ManualCollector():
        kept = [[] for _ in range(5 * YOUNG_OBJECTS_MAX)]
        assert gc.get_count()[0] <= YOUNG_OBJECTS_MAX < len(kept)


def test_old_generation_is_collected_periodically() -> None:
    now = 0.0
    with ManualCollector(lambda: now) as collector:
        cycle = ReferenceCycle()
        seen = weakref.ref(cycle)
        for _ in range(3):
            collector.collect()
        del cycle
        collector.collect()
        assert seen() is not None, "the cycle has moved to the old generation"
        now = FULL_COLLECTION_EVERY_S
        collector.collect()
        assert seen() is None


def test_many_closed_connections_trigger_a_full_collection(monkeypatch) -> None:
    monkeypatch.setattr(ClosedConnections, "count", 0)
    with ManualCollector() as collector:
        cycle = ReferenceCycle()
        seen = weakref.ref(cycle)
        for _ in range(3):
            collector.collect()
        del cycle
        ClosedConnections.count += FULL_COLLECTION_EVERY_CONNECTIONS
        collector.collect()
        assert seen() is None
