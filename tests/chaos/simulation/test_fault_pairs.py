"""Users are served again within two seconds of any lasting fault of the leader's group, and of any pair of them."""

from itertools import combinations

import pytest

from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.schedule import GROUP
from tests.chaos.simulation.scenario import Scenario
from tests.support.seeds import SEED

OUTAGE_S_MAX = 2.0
FAULTS = {
    **{f"{kind}-{each}": (kind, each, 0.0) for kind in (faults.CRASH, faults.HANG) for each in faults.COMPONENTS},
    **{f"edge-cut-{each}": (faults.EDGE_CUT, each, 0.0) for each in (GROUP, "conductor", "builder", "fallback-el")},
    **{kind: (kind, GROUP, 0.5) for kind in (faults.PARTITION, faults.DEAF, faults.MUTE, faults.SLOW)},
    **{kind: (kind, GROUP, 0.0) for kind in (faults.FULL_DISK, faults.FAILED_SYNC, faults.BLOCKED_LOOP)},
    "slow-disk": (faults.SLOW_DISK, GROUP, 0.3),
    "clock-ahead": (faults.WRONG_CLOCK, GROUP, 0.25),
    "clock-behind": (faults.WRONG_CLOCK, GROUP, 0.75),
    "wrong-roots": (faults.WRONG_ROOTS, "builder", 0.0),
    "other-forks": (faults.OUTDATED, GROUP, 0.0),
}


def outage_s(*names, seed=0, apart_s=0.0):
    with Scenario(seed=seed) as s:
        s.wait(s.clock.draw())
        leader, since = s.leader, s.clock.now
        for name in names:
            kind, component, draw = FAULTS[name]
            s.inject(kind, leader, component, draw)
            s.wait(apart_s)
        s.wait(OUTAGE_S_MAX + 1.5)  # a fault may take effect only with the next block
        return s.longest_outage(since)


@pytest.mark.extended
@pytest.mark.parametrize("name", FAULTS)
def test_one_fault(name):
    assert outage_s(name) <= OUTAGE_S_MAX


@pytest.mark.release
@pytest.mark.parametrize(("seed", "first", "second"), [(n, *pair) for n, pair in enumerate(combinations(FAULTS, 2))])
def test_pair_of_faults(seed, first, second):
    assert outage_s(first, second, seed=SEED + seed) <= OUTAGE_S_MAX, "liveness: the outage is too long"
