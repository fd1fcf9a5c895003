"""Golden transcripts of each conductor's events and actions during failovers. A logic change shows as a diff.

A small change of timing does not: a transcript has no times or hashes, lists each conductor separately under its role,
and ends with an event. `test_bounds.py` checks how long a failover takes.

Regenerate them with: REGENERATE=1 pytest tests/chaos/simulation/test_transcripts.py
"""

import os
import re
from pathlib import Path

import pytest

from flashblocks import story
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.cluster import ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.components import core_of
from flashblocks.chaos.simulation.schedule import LEADER, FaultPlan
from flashblocks.conductor import transcript
from tests.chaos.simulation.scenario import NEVER

TRANSCRIPTS = Path(__file__).parent / "transcripts"
SHAPE = ClusterShape(3, 1, 250, -70, 1.0, 1)
FAULT_AT_S = 2.22  # neither now nor an election timeout later is a flashblock scheduled
WATCHED_S = 3.0
REPLICATION_S = 0.04  # enough for the followers to apply a commit, and less than the time until the next one
OMITTED = re.compile(r" \w*(hash|payload_id)=\w+|(?<=OpNodeStatusEvent) .*")
SCENARIOS = {
    "leader-dies": (faults.CRASH, "group", "BlockSealed"),
    "leader-is-cut-off": (faults.PARTITION, "", "FlashblockAppended"),
    "op-node-dies": (faults.CRASH, "op-node", "FlashblockAppended"),
    "transfer": (faults.TRANSFER, "conductor", "FlashblockAppended"),
    "rewind": (faults.REWIND, "conductor", "FlashblockAppended"),
}
"""The fault, the leader's component that it affects, and the commit of the new epoch that ends the transcript."""


def record_stories(kind, component):
    """Simulate a fault on three groups and two proxies, and return each core's parsed story by component name."""
    plan = FaultPlan(FAULT_AT_S, kind, LEADER, component, 10.0, 0.0)
    options = SimulationOptions(shape=SHAPE, schedule=(plan,), fork_s=NEVER, single_flashblock_from=NEVER, stories=True)
    cluster = SimulatedCluster(1, options)
    # With random delays, one more message would change all later ones, and with them the order of concurrent events.
    cluster.clock.draw = lambda: 0.5
    cluster.clock.run(FAULT_AT_S + WATCHED_S)
    names = [
        f"{group}/{component}" for group in cluster.groups for component in ("conductor", "op-node", "rollup-boost")
    ]
    running = {name: cluster.network.slots[name].component for name in (*names, "proxy-0", "proxy-1")}
    files = {name: list(core_of(one).story.encode_lines()) for name, one in running.items() if one is not None}
    cluster.close()
    return {name: story.read_story(lines) for name, lines in files.items()}


def format_by_role(stories, last_commit):
    """Return each conductor's events and actions from the fault to the new epoch's first `last_commit`."""
    claim = transcript.last_claim_time(stories)
    assert claim is not None and claim > FAULT_AT_S, "leadership or the chain must have changed"
    lines = transcript.transcript_lines(stories, 0, FAULT_AT_S + WATCHED_S)
    end = next(line for line in lines if line.at > claim and last_commit in line.fact)
    old_leader = re.search(r"EpochClaimed epoch=1 node=([\w-]+)", " ".join(line.fact for line in lines))[1]
    roles = {old_leader: "leader"} if end.node == old_leader else {old_leader: "old-leader", end.node: "new-leader"}
    roles |= {node: "follower" for node in stories if node not in roles}
    page = ""
    for node in roles:
        page += f"{node}:\n"
        for line in lines:
            if line.node == node and FAULT_AT_S <= line.at <= end.at + REPLICATION_S:
                page += f"  {line.fact}\n" + "".join(f"    -> {action}\n" for action in line.decided)
    return re.sub(r"sequencer-\d", lambda name: roles[name[0]], OMITTED.sub("", page))


@pytest.mark.extended
@pytest.mark.parametrize("scene", SCENARIOS)
def test_failover_matches_transcript_and_replay_gives_same_actions(scene):
    kind, component, last_commit = SCENARIOS[scene]
    found = record_stories(kind, component)
    conductor_stories = {
        name.split("/")[0]: moments for name, (_, moments, _) in found.items() if name.endswith("/conductor")
    }
    page = format_by_role(conductor_stories, last_commit)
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
