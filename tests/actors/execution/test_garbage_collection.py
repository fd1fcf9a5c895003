"""The manual collector frees cycles between blocks and restores the interpreter's settings afterwards."""

import gc
import weakref

from flashblocks.actors.execution.garbage_collection import (
    YOUNG_OBJECTS_MAX,
    ManualCollector,
)


class ReferenceCycle:
    """An object that refers to itself, so that only the cyclic collector frees it."""

    def __init__(self) -> None:
        self.itself = self


def test_cycle_that_was_in_use_at_the_start_is_freed_afterwards() -> None:
    client = ReferenceCycle()
    cycle = weakref.ref(client)
    with ManualCollector():
        del client
    gc.collect()
    assert cycle() is None


def test_collectors_may_end_in_the_order_in_which_they_began() -> None:
    thresholds = gc.get_threshold()
    for collector in [ManualCollector().__enter__() for _ in range(2)]:
        collector.__exit__()
    assert gc.get_threshold() == thresholds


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
