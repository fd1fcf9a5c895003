"""Seeds that violate a rule for an unknown cause. A change of timing can make one pass without curing its fault."""

import pytest

from flashblocks.chaos.simulation.cli import Selection


@pytest.mark.release
@pytest.mark.xfail(strict=True, raises=AssertionError, reason="either the product or the rule is wrong")
@pytest.mark.parametrize("seed", [128, 10184, 10298, 10838, 11461])
def test_guarantees_hold(seed):
    assert Selection().create_cluster(seed).run().report.violations == ()
