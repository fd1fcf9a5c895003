"""Run the product through seeded random fault schedules."""

import gc
import os
import subprocess
import sys
import tempfile
import weakref
from collections import Counter
from pathlib import Path

import msgspec
import pytest

from flashblocks.chaos.history import FaultInjected, FlashblockSeen, GapAnnounced, ObservedBlock
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.cli import Selection, run_seed
from flashblocks.chaos.simulation.cluster import GENESIS_TIME_S, ClusterShape, SimulationOptions, simulate
from tests.chaos.simulation.scenario import DefaultScenario, require

FIXED_SEEDS = 16  # with plain, pruned and development chains
SEEDS_PER_TEST = 8

encode = msgspec.json.Encoder().encode
NEVER = 1 << 40


def failures(outcomes):
    return {outcome.seed: outcome.crash or outcome.rules for outcome in outcomes if not outcome.passed}


def test_finished_simulation_is_freed():
    def run_scenario():
        with DefaultScenario(1) as s:
            return weakref.ref(s.network)

    network = run_scenario()
    run_scenario()
    gc.collect()
    assert network() is None


def test_guarantees_hold_among_upstreams_programs():
    """It costs more than most tests of `make test`, but no other runs the conductor in that stack under faults."""
    run = Selection().create_cluster(3).run()
    assert run.options.upstream and run.report.violations == ()


@pytest.mark.extended
@pytest.mark.timeout(600)
@pytest.mark.parametrize("first", range(0, FIXED_SEEDS, SEEDS_PER_TEST))
def test_guarantees_hold_under_random_schedules(first):
    outcomes = [run_seed(seed, Selection()) for seed in range(first, first + SEEDS_PER_TEST)]
    assert not failures(outcomes)
    assert sum(outcome.leaders > 1 for outcome in outcomes) > SEEDS_PER_TEST / 4, "most schedules must move leadership"
    assert [each.seed for each in outcomes if each.flashblocks <= 10] == [], "the stream must continue in every run"


@pytest.mark.release
@pytest.mark.parametrize("kind", faults.KINDS)
def test_survives_each_fault_kind(kind):
    run = Selection(kinds=(kind,)).create_cluster(0).run()
    assert run.report.violations == ()
    assert {event.kind for event in run.history if isinstance(event, FaultInjected)} == {kind}


@pytest.mark.extended
def test_a_healthy_cluster_streams_every_flashblock_of_every_block():
    run = simulate(
        5, SimulationOptions(shape=ClusterShape(5, 2, 200, -110, 6.0, 0), schedule=(), single_flashblock_from=NEVER)
    )
    assert run.passed and run.leaders == 1
    sizes = Counter(event.number for event in run.history if getattr(event, "source", "") == "proxy-0")
    whole = sorted(sizes)[1:-1]
    assert len(whole) >= 3
    assert all(sizes[number] == 11 for number in whole), "index 0 and ten flashblocks of 200 ms"


@pytest.mark.extended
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


@pytest.mark.extended
def test_upgrade_to_200_ms_blocks_causes_no_failover():
    shape = ClusterShape(3, 2, 200, -110, 3.0, 0)
    run = simulate(2, SimulationOptions(shape=shape, schedule=(), single_flashblock_from=GENESIS_TIME_S + 4))
    assert run.passed and run.leaders == 1, "the stream pauses for two seconds before the first such block"


@pytest.mark.extended
def test_seed_replays_exactly_in_another_process_and_leaves_no_file(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    other, run = (Selection().create_cluster(seed).run() for seed in (1, 0))
    assert encode(other.history) != encode(run.history)
    open_files = [descriptor.resolve() for descriptor in Path("/proc/self/fd").iterdir()]
    assert not [path for path in open_files if tmp_path in path.parents], "see data_directory._release_files"
    assert not list(tmp_path.iterdir())
    code = (
        "import msgspec; from flashblocks.chaos.simulation.cli import Selection; "
        "run = Selection().create_cluster(0).run(); "
        "print(msgspec.json.encode([run.events, run.history]).decode())"
    )
    environment = {**os.environ, "PYTHONHASHSEED": "1"}  # this process's hash seed is normally random
    done = subprocess.run([sys.executable, "-c", code], env=environment, check=True, capture_output=True, timeout=150)
    assert done.stdout.strip() == encode([run.events, run.history])


@pytest.mark.extended
def test_simulated_components_log_nothing(caplog):
    with DefaultScenario() as s:
        s.act("kill", s.followers[0])
        require(s.until(lambda: "the Raft port" in str(s.status(s.leader)["problems"]), 8.0), "the leader would warn")
    assert caplog.messages == []
