"""The conductor in front of a rollup-boost that behaves as upstream's does: what was published survives."""

import random

import msgspec
import pytest

from flashblocks.chaos.checking.evaluation import first_sightings, longest_silence_ms
from flashblocks.chaos.history import FlashblockSeen, RewindAnnounced
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.cluster import ClusterParts, ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.raft_rules import NEEDLESS_REWIND
from flashblocks.chaos.simulation.schedule import LEADER, FaultPlan
from flashblocks.chaos.simulation.upstream_boost import UpstreamRollupBoost
from flashblocks.wire.flashblock import decode_body, encode_body
from flashblocks.wire.frames import FlashblockFrame, build_frame

pytestmark = pytest.mark.extended

NEVER = 1 << 40
FLEETS = {"upstream": ("flashblocks",), "no hashes": ("subblocks",), "mixed": ("flashblocks", None, "subblocks")}
release = pytest.mark.release


def simulate(*schedule, fleet="upstream", groups=3, seed=0, parts=None, expected=()):
    shape = ClusterShape(groups, 2, 200, -110, 2.0, 0)
    options = SimulationOptions(
        shape=shape, schedule=schedule, fork_s=NEVER, single_flashblock_from=NEVER, upstream_boosts=FLEETS[fleet]
    )
    run = SimulatedCluster(seed, options, parts).run()
    assert all(violation.rule in expected for violation in run.report.violations), run.report.violations
    return run


def rewinds(run):
    return {event.epoch for event in run.history if isinstance(event, RewindAnnounced)}


@pytest.mark.parametrize(
    ("fleet", "component", "seed"),
    [
        pytest.param(fleet, component, seed, marks=() if (fleet, seed) == ("upstream", 0) else release)
        for fleet in FLEETS
        for component in ("conductor", "rollup-boost", "builder")
        for seed in range(4)
    ],
)
def test_stream_goes_on_within_a_second_after_a_kill(fleet, component, seed):
    at = round(2.2 + 1.2 * random.Random(seed).random(), 3)
    run = simulate(FaultPlan(at, faults.CRASH, LEADER, component, 1.0, 0.0), fleet=fleet, seed=seed)
    assert run.leaders > 1 and not rewinds(run)
    if fleet != "mixed":  # our rollup-boost cannot resume a block without hashes, which is sealed at once instead
        assert longest_silence_ms(first_sightings(run.history), at, at + 2) < 1000


def test_our_rollup_boost_seals_a_block_of_only_deposits_that_was_streamed_without_a_hash(monkeypatch):
    monkeypatch.setitem(FLEETS, "mixed", ("subblocks", None, None))
    run = simulate(FaultPlan(2.04, faults.CRASH, LEADER, "conductor", 1.0, 0.0), fleet="mixed")
    assert run.leaders > 1 and not rewinds(run)


def test_published_transactions_are_sealed_instead_of_a_payload_that_lacks_them():
    """With wrong roots in the stream, getPayload returns the fallback EL's block."""
    run = simulate(FaultPlan(2.3, faults.WRONG_ROOTS, LEADER, "", 1.5, 0.0), groups=1)
    published = [each for each in run.history if isinstance(each, FlashblockSeen) and each.number == 2 and each.index]
    assert any(each.transactions for each in published) and not rewinds(run)


@pytest.mark.parametrize("fleet", ["upstream", pytest.param("mixed", marks=release)])
@pytest.mark.parametrize("is_leader_killed", [False, pytest.param(True, marks=release)])
def test_flashblock_that_cannot_be_executed_is_withdrawn(fleet, is_leader_killed):
    receive = UpstreamRollupBoost._on_frame
    spoiled = []

    def spoil_once(boost, frame):
        if isinstance(frame, FlashblockFrame) and frame.number >= 2 and frame.index >= 2 and not spoiled:
            flashblock = decode_body(frame.body)
            if flashblock.diff.transactions:
                spoiled.append(frame.key)
                diff = msgspec.structs.replace(flashblock.diff, transactions=flashblock.diff.transactions * 2)
                flashblock = msgspec.structs.replace(flashblock, diff=diff)
                frame = build_frame(flashblock, encode_body(flashblock), frame.parent_hash)
        receive(boost, frame)

    parts = ClusterParts(overrides=((UpstreamRollupBoost, "_on_frame", spoil_once),))
    kill = FaultPlan(3.5, faults.CRASH, LEADER, "conductor", 1.0, 0.0)
    runs = (
        simulate(*[kill] * is_leader_killed, fleet=fleet, seed=seed, parts=parts, expected=[NEEDLESS_REWIND])
        for seed in range(10)
    )
    run = next(each for each in runs if spoiled)  # in a mixed fleet, the leader may have our rollup-boost
    assert len(rewinds(run)) == len(run.report.violations) == 1, "no fault of the schedule explains the rewind"
