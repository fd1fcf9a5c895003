"""A member that loses its disk right after voting must not let a committed entry be replaced.

It learns its term from three of its four peers. That covers every finished election, but not one that only the fourth
peer, the candidate, knows of so far.
"""

import shutil

import pytest

from flashblocks.raft.rejoin import VoteFence
from flashblocks.raft.syncobj import CANDIDATE, LEADER
from flashblocks.raft.transport import FOLLOWER_LINK_TIMEOUT_FACTOR
from flashblocks.replicated_state.state_machine import Accepted, encode_command
from tests.raft.member import next_append
from tests.raft.simulated_members import create_world, run


@pytest.mark.parametrize("has_fence", [True, False])
def test_committed_flashblock_survives_only_with_the_vote_fence(tmp_path, monkeypatch, has_fence):
    if not has_fence:
        monkeypatch.setattr(VoteFence, "blocks", lambda *_: False)
    with create_world(tmp_path, 1, monkeypatch) as world:

        def until(condition, seconds=0.5):
            run(world, seconds, with_faults=False, until=condition)
            return condition()

        def delay(one, *others):
            world.cut_links |= {link for each in others for link in ((one.name, each.name), (each.name, one.name))}

        until(lambda: world.acknowledged, 3.0)
        world.proposes = False
        until(lambda: False, 0.3)
        leader, candidate, voter, late, other = sorted(world.nodes.values(), key=lambda n: n.consensus.role() != LEADER)
        for node in (candidate, late):  # as the production transport does between two followers
            node.transport.timeout_s *= FOLLOWER_LINK_TIMEOUT_FACTOR

        leader.consensus.transfer_leadership(candidate.name, lambda *_: None)
        world.cut_links |= {(candidate.name, each.name) for each in (leader, late, other)}
        world.cut_links.add((voter.name, leader.name))
        assert until(lambda: candidate.consensus.role() == CANDIDATE), "an election has begun"
        until(lambda: False, 0.08)
        assert voter.journal.getVotedForNodeId() == candidate.name, "one member has voted"

        delay(candidate, leader, voter, other)
        voter.crash()
        shutil.rmtree(voter.settings.data_dir)
        leader.transport.close(voter.name)
        world.cut_links.discard((voter.name, leader.name))
        voter.start()
        until(lambda: not voter.consensus.rejoin.is_active, 1.0)

        delay(late, leader, voter, other)
        state, results = leader.consensus.state_machine.state, []
        flashblock = encode_command(next_append(state, state.epoch, leader.name, 10))
        leader.consensus.submit(flashblock, lambda result, reason: results.append(result))
        until(lambda: results, 0.2)
        assert any(isinstance(each, Accepted) for each in results)

        world.cut_links.discard((candidate.name, late.name))
        until(lambda: candidate.consensus.role() == LEADER, 0.2)
        assert all(entry[0][1:] != flashblock for entry in candidate.journal[:])
        assert (candidate.consensus.role() == LEADER) != has_fence
