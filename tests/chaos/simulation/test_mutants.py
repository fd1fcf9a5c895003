"""Mutation tests: the simulator must expose every mutant, and the checker must catch it."""

import pytest

from flashblocks.chaos.simulation.cluster import SimulatedCluster
from flashblocks.chaos.simulation.mutants import MUTANTS, ClusterParts

SEEDS_MAX = 60

pytestmark = pytest.mark.long


def first_violation(mutant, seeds):
    """Return (seed, violation) for the first violation of one of the mutant's expected rules, or None."""
    for seed in seeds:
        run = SimulatedCluster(seed, mutant.options, mutant.parts).run()
        for violation in run.report.violations:
            if violation.rule in mutant.rules and violation.text.startswith(mutant.violation_prefix):
                return seed, violation
    return None


@pytest.mark.parametrize("name", MUTANTS)
def test_mutant_is_caught_and_product_passes_same_seed(name):
    mutant = MUTANTS[name]
    found = first_violation(mutant, range(SEEDS_MAX))
    assert found is not None
    run = SimulatedCluster(found[0], mutant.options, ClusterParts()).run()
    assert run.report.violations == ()


def test_proxy_shields_subscribers_from_deposed_leader():
    mutant = MUTANTS["credulous-proxy"]
    assert first_violation(mutant, range(20)) is not None
    emitting = MUTANTS["follower-emits"]
    for seed in range(20):
        run = SimulatedCluster(seed, emitting.options, emitting.parts).run()
        assert not [one for one in run.report.violations if one.rule in mutant.rules and one.text.startswith("proxy-")]
