"""Golden transcripts of each conductor's events and actions during failovers. A logic change shows as a diff.

Regenerate them with: REGENERATE=1 pytest tests/chaos/simulation/test_transcripts.py
"""

import os
from pathlib import Path

import pytest

from flashblocks import story
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.cluster import ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.components import core_of
from flashblocks.chaos.simulation.schedule import LEADER, FaultPlan
from flashblocks.conductor import transcript

TRANSCRIPTS = Path(__file__).parent / "transcripts"
SHAPE = ClusterShape(3, 1, 250, -70, 1.0, 1)
FAULT_AT_S = 2.35
WATCHED_S = 3.0
NO_FORK = 10**6
SCENARIOS = {
    "leader-dies": (faults.CRASH, "group"),
    "leader-is-cut-off": (faults.PARTITION, ""),
    "op-node-dies": (faults.CRASH, "op-node"),
    "transfer": (faults.TRANSFER, "conductor"),
    "rewind": (faults.REWIND, "conductor"),
}


def record_stories(kind, component):
    """Simulate a fault on three groups and two proxies, and return each core's parsed story by component name."""
    plan = FaultPlan(FAULT_AT_S, kind, LEADER, component, 10.0, 0.0)
    cluster = SimulatedCluster(1, SimulationOptions(shape=SHAPE, schedule=(plan,), fork_s=NO_FORK, stories=True))
    cluster.clock.run(FAULT_AT_S + WATCHED_S)
    names = [
        f"{group}/{component}" for group in cluster.groups for component in ("conductor", "op-node", "rollup-boost")
    ]
    running = {name: cluster.network.slots[name].component for name in (*names, "proxy-0", "proxy-1")}
    files = {name: list(core_of(one).story.encode_lines()) for name, one in running.items() if one is not None}
    cluster.close()
    return {name: story.read_story(lines) for name, lines in files.items()}


@pytest.mark.extended
@pytest.mark.parametrize("scene", SCENARIOS)
def test_failover_matches_transcript_and_replay_gives_same_actions(scene):
    found = record_stories(*SCENARIOS[scene])
    conductor_stories = {
        name.split("/")[0]: moments for name, (_, moments, _) in found.items() if name.endswith("/conductor")
    }
    claim = transcript.last_claim_time(conductor_stories)
    assert claim is not None and claim > FAULT_AT_S, "leadership or the chain must have changed"
    page = transcript.format_transcript(
        transcript.transcript_lines(conductor_stories, FAULT_AT_S, claim + 0.3), FAULT_AT_S
    )
    path = TRANSCRIPTS / f"{scene}.txt"
    if os.environ.get("REGENERATE"):
        path.write_text(page)
    assert page == path.read_text()
    for name, (core, moments, _) in found.items():
        assert len(moments) > 10, name
        for moment, decided in story.replay(core, moments):
            assert [transcript.describe(each) for each in decided] == [
                transcript.describe(each) for each in moment.actions
            ], name
            assert decided == moment.actions, name
