"""Logs of earlier releases, which do not hold the initial members, on a virtual clock and an in-memory network."""

import msgspec
import pytest

from flashblocks.raft.elections import UNANIMOUS_ELECTION_S_MAX
from flashblocks.raft.membership import Membership
from tests.raft.simulated_members import World, address_of, create_world, run
from tests.raft.simulation_steps import append, is_ready_leader, wait_for_claimed_leader


@pytest.fixture
def world(tmp_path, monkeypatch):
    """Five stopped members, of which "n0" ran last and alone."""
    with create_world(tmp_path, 0, monkeypatch) as world:
        world.proposes = False
        world.non_voters = set(world.nodes)
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr(Membership, "is_stored", property(lambda self: True, lambda *_: None), False)
            assert append(world, wait_for_claimed_leader(world))
            for node in world.nodes.values():
                node.crash()
            alone = world.nodes["n0"]
            settings = alone.settings
            alone.settings = msgspec.structs.replace(settings, peers={"n0": address_of("n0")})
            alone.start()
            assert append(world, wait_for_claimed_leader(world))
            alone.crash()
            alone.settings = settings
        for name in ("n1", "n2", "n3", "n4"):
            world.nodes[name].start()
        run(world, 2.0, with_faults=False)
        yield world


def test_stale_majority_waits_for_the_member_that_ran_alone(world: World):
    assert not any(is_ready_leader(node) for node in world.nodes.values())
    world.nodes["n0"].start()
    assert wait_for_claimed_leader(world).name == "n0"
    assert append(world, world.nodes["n0"])
    assert all(node.consensus.membership.is_stored for node in world.nodes.values())


def test_majority_elects_a_leader_if_a_member_stays_away(world: World):
    world.leaders.clear()  # the others know nothing of what n0 did alone
    world.applied.clear()
    world.now += UNANIMOUS_ELECTION_S_MAX
    assert wait_for_claimed_leader(world).consensus.membership.is_stored
