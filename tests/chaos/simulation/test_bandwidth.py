"""Links with a rate, and a whole cluster with large blocks on them."""

import pytest

from flashblocks.chaos.simulation.bandwidth import PARTIAL, Backlog, Bottleneck
from flashblocks.chaos.simulation.kernel import VirtualClock
from tests.chaos.simulation.scenario import Scenario, require


@pytest.mark.parametrize(("breaks_at_s", "arrivals_s"), [(9.0, [1.0, 1.5, 1.5]), (0.2, [0.62])])
def test_connections_share_the_rate_and_a_broken_one_gives_up_its_share(breaks_at_s, arrivals_s):
    clock, arrivals = VirtualClock(0), []

    def deliver(message):
        arrivals.append((clock.now, message))

    link = Bottleneck(clock, 8.0)
    first, second = Backlog(deliver, lambda: clock.now > breaks_at_s), Backlog(deliver, lambda: False)
    for backlog, size in (first, 1_000_000), (first, 1), (second, 500_000):
        link.send(backlog, bytes(size))
    assert first.size_bytes == 1_000_001
    clock.run(2.0)
    assert [at for at, message in arrivals if message is not PARTIAL] == pytest.approx(arrivals_s, abs=0.01)
    assert (arrivals[0][1], first.size_bytes) == (PARTIAL, 0)


@pytest.mark.extended
@pytest.mark.parametrize("leader_dies", [False, True])
def test_group_that_missed_large_blocks_catches_up_and_completes_a_quorum(leader_dies):
    with Scenario(seed=1, calldata_bytes=40_000, link_mbit=12.0) as s:  # a third of the seeds need up to 2.4 s
        leader, (lagging, _), has_new_leader = s.leader, s.followers, s.has_new_leader()
        s.act("kill", lagging)
        s.wait(2.0)
        s.act("start", lagging)
        s.act("pause", lagging)
        s.wait(3.0)
        s.act("wake", lagging)
        missed = s.conductor(leader).raft.replicated_state.sealed_since(s.head(lagging))
        require(sum(block.size_bytes for block in missed) > 1_000_000, "it has missed more than 0.5 s of the link")
        s.wait(0.5)
        if leader_dies:
            s.inject("crash", leader, "conductor")
        since = s.clock.now
        s.wait(4.0)
        assert s.longest_silence(since) < (2.0 if leader_dies else 0.6)
        assert (s.head(s.leader) - s.head(lagging) <= 1, has_new_leader()) == (True, leader_dies)
        assert s.finish() == {}
