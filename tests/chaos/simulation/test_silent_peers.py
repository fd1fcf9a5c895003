"""Wallets of a whole cluster are served while a process on their path hangs, and its late work breaks no rule."""

import pytest

from flashblocks.chaos.simulation.schedule import INGRESS
from tests.chaos.simulation.scenario import Scenario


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
