"""Long steps run off the event loop, and at low priority if requested."""

import os
import threading

import pytest

from flashblocks.actors.execution.time_slicing import NICENESS, run_in_slices
from flashblocks.execution.pool.pool import LONG_RUNNING_GAS_MIN


def priority():
    return os.getpriority(os.PRIO_PROCESS, threading.get_native_id())


@pytest.mark.parametrize("behind_others", [True, False])
async def test_only_long_steps_run_in_a_thread_with_the_requested_priority(behind_others):
    def steps():
        seen = []
        for gas in (None, 21_000, LONG_RUNNING_GAS_MIN, None):
            yield gas
            seen.append((threading.get_ident(), priority()))
        return seen

    here = threading.get_ident(), priority()
    seen = await run_in_slices(steps(), low_priority=behind_others)
    assert [each == here for each in seen] == [True, True, False, True]
    assert seen[2][1] == (NICENESS if behind_others else here[1])
