"""Mutation tests: the simulator must expose every mutant, and the checker must catch it."""

from itertools import islice

import pytest

from flashblocks.chaos.simulation.cli import Selection, run_seed
from flashblocks.chaos.simulation.cluster import SimulatedCluster
from flashblocks.chaos.simulation.liveness import NOT_SERVED
from flashblocks.chaos.simulation.mutants import MUTANTS

SEEDS_MAX = 100

pytestmark = [pytest.mark.release, pytest.mark.timeout(1200)]


@pytest.mark.parametrize("name", MUTANTS)
def test_mutant_is_caught_and_product_passes_same_seed(name):
    selection = Selection(mutant=name)
    seed = next(each for each in range(SEEDS_MAX) if set(run_seed(each, selection).rules) & set(MUTANTS[name].rules))
    print(f"{name} needs {seed + 1} seeds")
    assert SimulatedCluster(seed, selection.options_for(seed)).run().report.violations == ()


@pytest.mark.parametrize(("name", "is_shielded"), [("follower-emits", True), ("credulous-proxy", False)])
def test_proxy_shields_subscribers_from_deposed_leader(name, is_shielded):
    runs = (Selection(mutant=name).create_cluster(seed).run() for seed in range(5))
    stale = (each.text for run in runs for each in run.report.violations if each.rule == "stale epoch")
    assert any(text.startswith("proxy-") for text in stale) != is_shielded


def test_a_fifth_of_the_default_seeds_catch_a_leader_that_never_hands_over():
    selection = Selection(mutant="no-handover")
    seeds = range(25)
    assert all(selection.options_for(seed) == Selection().options_for(seed) for seed in seeds)
    caught = (seed for seed in seeds if NOT_SERVED in run_seed(seed, selection).rules)
    assert len(list(islice(caught, 5))) == 5
