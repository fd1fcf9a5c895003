"""A reset of upstream's op-node does not hide another fault of the leader's group."""

import pytest

from flashblocks.conductor.health import Readiness
from tests.chaos.simulation.scenario import among_upstreams_programs, require

pytestmark = pytest.mark.extended


def begin_reset(s):
    slot = s.slot(s.leader, "op-node")
    with s.clock.as_running_loop():
        slot.process.spawn(slot.component.server.call("admin_resetDerivationPipeline", []))
    require(s.until(lambda: slot.component.head is None, 3.0), "the op-node resets")


@pytest.mark.parametrize("action", ["kill", "pause"])
def test_leader_gives_way_if_its_execution_client_fails_during_a_reset(action):
    with among_upstreams_programs(2, reset_s=0.5) as s:
        leader = s.leader
        begin_reset(s)
        s.act(action, leader, component="fallback-el")
        assert s.until(s.has_new_leader(), 2.0)
        assert s.conductor(leader).control.core.control.readiness is Readiness.UNABLE


def test_leader_stays_during_a_reset_if_its_execution_client_responds():
    with among_upstreams_programs(2, reset_s=0.5) as s:
        begin_reset(s)
        assert not s.until(s.has_new_leader(), 2.0)
