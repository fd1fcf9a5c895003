"""Run the product through hundreds of seeded random fault schedules, which are the same on every run."""

import os
import subprocess
import sys
from collections import Counter

import msgspec
import pytest

from flashblocks.chaos.history import FaultInjected, FlashblockSeen, GapAnnounced, ObservedBlock
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.cli import MODEL, Selection, run_seed
from flashblocks.chaos.simulation.cluster import ClusterShape, SimulationOptions, simulate

GATE_SEEDS = 192
SEEDS_PER_TEST = 8
MANY_SEEDS = 5000

encode = msgspec.json.Encoder().encode
NEVER = 1 << 40


@pytest.mark.parametrize(
    "first",
    [0, *(pytest.param(each, marks=pytest.mark.long) for each in range(SEEDS_PER_TEST, GATE_SEEDS, SEEDS_PER_TEST))],
)
def test_guarantees_hold_under_random_schedules(first):
    outcomes = [run_seed(seed, Selection(execution=MODEL)) for seed in range(first, first + SEEDS_PER_TEST)]
    broken = {outcome.seed: outcome.crash or outcome.rules for outcome in outcomes if not outcome.passed}
    assert not broken
    assert sum(outcome.leaders > 1 for outcome in outcomes) > SEEDS_PER_TEST / 4, "most schedules must move leadership"
    assert all(outcome.flashblocks > 10 for outcome in outcomes), "the stream must continue in every run"


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first", range(10_000, 10_000 + MANY_SEEDS, 500))
def test_thousands_of_schedules(first):
    outcomes = [run_seed(seed, Selection(execution=MODEL)) for seed in range(first, first + 500)]
    assert not {outcome.seed: outcome.crash or outcome.rules for outcome in outcomes if not outcome.passed}


@pytest.mark.parametrize("kind", faults.KINDS)
def test_survives_each_fault_kind(kind):
    run = simulate(0, SimulationOptions(kinds=(kind,)))
    assert run.report.violations == ()
    assert {event.kind for event in run.history if isinstance(event, FaultInjected)} == {kind}


def test_a_healthy_cluster_streams_every_flashblock_of_every_block():
    run = simulate(
        5, SimulationOptions(shape=ClusterShape(5, 2, 200, -110, 6.0, 0), schedule=(), single_flashblock_from=NEVER)
    )
    assert run.passed and run.leaders == 1
    sizes = Counter(event.number for event in run.history if getattr(event, "source", "") == "proxy-0")
    whole = sorted(sizes)[1:-1]
    assert len(whole) >= 3
    assert all(sizes[number] == 11 for number in whole), "index 0 and ten flashblocks of 200 ms"


def test_fork_activation_block_is_not_streamed_and_causes_no_failover():
    run = simulate(1, SimulationOptions(shape=ClusterShape(5, 2, 200, -110, 6.0, 0), schedule=(), fork_s=4))
    assert run.passed and run.leaders == 1, "a leader that has nothing to stream is not stuck"
    silent = {event.number for event in run.history if isinstance(event, ObservedBlock) and event.deposits_only}
    streamed = {
        event.number: event.at for event in run.history if isinstance(event, FlashblockSeen) and event.index == 0
    }
    assert silent == {2} and {1, 3, 4} <= set(streamed), "only the activation block is not streamed"
    assert not [event for event in run.history if isinstance(event, GapAnnounced)]
    assert streamed[3] < 4.5, "the next block is streamed from its beginning"


def test_same_seed_replays_exactly_and_other_seed_differs():
    first = simulate(42)
    second = simulate(42)
    assert encode(first.history) == encode(second.history)
    assert first.schedule == second.schedule and first.events == second.events
    assert encode(simulate(1).history) != encode(first.history)


@pytest.mark.extended
def test_seed_replays_exactly_with_different_python_hash_seed():
    code = (
        "import msgspec; from flashblocks.chaos.simulation.cluster import simulate; "
        "print(msgspec.json.encode(simulate(3).history).hex())"
    )
    # Differs from this process's hash seed, which is normally random.
    environment = {**os.environ, "PYTHONHASHSEED": "1"}
    done = subprocess.run([sys.executable, "-c", code], env=environment, check=True, capture_output=True, timeout=150)
    assert bytes.fromhex(done.stdout.decode()) == encode(simulate(3).history)
