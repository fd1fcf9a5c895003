"""The manual collector frees cycles between blocks and restores the interpreter's settings afterwards."""

import gc
import weakref

import pytest

from flashblocks.actors.execution.garbage_collection import (
    YOUNG_OBJECTS_MAX,
    ManualCollector,
)


class ReferenceCycle:
    """An object that refers to itself, so that only the cyclic collector frees it."""

    def __init__(self) -> None:
        self.itself = self


@pytest.mark.extended
@pytest.mark.parametrize("frozen", [True, False])
def test_objects_frozen_before_stay_frozen(frozen: bool, monkeypatch) -> None:
    monkeypatch.setattr(gc, "get_freeze_count", gc.get_freeze_count.__wrapped__)  # tests/conftest.py caches it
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
