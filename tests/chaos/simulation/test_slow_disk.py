"""A leader with a slow disk must be able to transfer leadership."""

import pytest

from flashblocks.raft import node
from tests.chaos.simulation.scenario import Scenario, require

pytestmark = pytest.mark.extended

SYNC_S = 0.15


@pytest.mark.parametrize("writes", [node.TRANSFER_WRITES, 0])
def test_deadline_of_a_transfer_allows_for_the_writes_that_it_awaits(writes, monkeypatch):
    monkeypatch.setattr(node, "TRANSFER_WRITES", writes)
    with Scenario() as s:
        leader, outcomes = s.leader, []
        raft = s.conductor(leader).raft
        s.call(leader, "conductor_pause")  # it keeps sequencing, and does not hand over by itself
        s.slot(leader).disk.sync_s = SYNC_S
        require(s.until(lambda: raft.disk_slow, 3.0), "the disk is slow")

        async def transfer():
            outcomes.append(await raft.transfer_leadership(None, SYNC_S / 3))

        with s.clock.as_running_loop():
            s.operator.start(transfer(), lambda: None)
        assert s.until(lambda: outcomes, 2.0)
        assert isinstance(outcomes[0], node.LeadershipTransferred) == bool(writes)
