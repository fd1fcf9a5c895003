"""Old reference cycles are collected when the heap has grown, and otherwise rarely."""

import gc
import sys
import weakref

import pytest

from flashblocks.actors.component.full_collections import GROWTH_FACTOR, INTERVAL_S_MAX, FullCollections


class Loop:
    now = 0.0

    def time(self):
        return self.now

    def call_later(self, delay_s, callback):
        self.timer = callback


class ReferenceCycle:
    def __init__(self):
        self.itself = self


@pytest.mark.parametrize(
    ("growth", "elapsed_s", "is_freed"), [(0, 60, False), (2, 60, True), (0, INTERVAL_S_MAX, True)]
)
def test_old_cycle_is_freed_after_growth_or_a_long_time(growth, elapsed_s, is_freed, request):
    gc.disable()
    request.addfinalizer(gc.enable)
    loop, cycle = Loop(), ReferenceCycle()
    FullCollections(loop).collect_when_due()
    seen = weakref.ref(cycle)
    del cycle
    loop.objects = [object() for _ in range(int(growth * (GROWTH_FACTOR - 1) * sys.getallocatedblocks()))]
    loop.now = elapsed_s
    loop.timer()
    assert (seen() is None) == is_freed
