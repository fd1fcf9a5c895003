"""Wallets of a whole cluster are served while a process on their path hangs, and its late work breaks no rule."""

import pytest

from flashblocks.chaos.simulation.schedule import INGRESS
from tests.chaos.simulation.scenario import DefaultScenario, Scenario


@pytest.mark.extended
@pytest.mark.parametrize("hang_s", [2.5, 6.0], ids=["link survives", "link breaks"])
@pytest.mark.parametrize("rewindable", [False, True])
def test_wallets_are_served_while_the_only_ingress_hangs(hang_s, rewindable):
    with Scenario(rewindable=rewindable) as s:
        since = s.clock.now
        with s.clock.as_running_loop():
            s.network.slots[INGRESS].pause()
        s.wait(hang_s)
        assert rewindable or s.longest_outage(since) < 1.5  # a revert pauses the chain
        with s.clock.as_running_loop():
            s.network.slots[INGRESS].wake()
        s.wait(1.0)
        assert s.finish() == {}


@pytest.mark.extended
@pytest.mark.parametrize("offset_s", [0.0, 1.4, 1.6])
def test_a_former_leaders_builder_that_restarts_within_its_block_delays_no_transaction(offset_s):
    with DefaultScenario() as s:
        s.wait(1.0 + offset_s)
        group, sent = s.leader, []
        for step in range(50):
            if step in (6, 16):
                s.act("kill" if step == 6 else "start", group, component="builder")
            sent.append(s.send())
            s.wait(0.05)
            assert step < 10 or s.is_streamed(sent[step - 10]), step
        assert s.leader != group
