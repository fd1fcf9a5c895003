"""The guarantees hold in thousands of the simulator's schedules."""

import pytest

from flashblocks.chaos.simulation.cli import Selection, run_seed
from tests.support.seeds import seeds


@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("first", range(10_000, 12_000, 50))
def test_thousands_of_schedules(first):
    outcomes = (run_seed(seed, Selection()) for seed in seeds(first, 50))
    assert {each.seed: each.crash or each.rules for each in outcomes if not each.passed} == {}
