"""Mutation tests: the simulator must expose every mutant, and the checker must catch it."""

import pytest

from flashblocks.chaos.simulation.cli import Selection, run_seed
from flashblocks.chaos.simulation.cluster import SimulatedCluster
from flashblocks.chaos.simulation.mutants import MUTANTS

SEEDS_MAX = 100

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]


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
