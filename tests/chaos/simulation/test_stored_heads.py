"""What `up` reads from the directories of components is what those components had."""

import shutil

import pytest

from flashblocks.actors.cluster.storage.stored_history import read_stored_history
from flashblocks.chaos.simulation.schedule import RPC_NODES
from flashblocks.raft.stored_log import read_configuration, replay_log
from flashblocks.replicated_state.state_machine import StateMachine
from flashblocks.wire.hexadecimal import quantity
from tests.chaos.simulation.scenario import Scenario, require

pytestmark = pytest.mark.extended


def test_stopped_directories_show_the_heads_and_rewinds_of_their_components(tmp_path):
    with Scenario() as s:
        raft = s.slot(s.leader).disk.path / "raft"
        require(s.until((raft / "snapshot").exists, 30.0), "the log is compacted")
        s.call(s.leader, "conductor_rewind", quantity(s.head(s.leader) - 1), None, "a test")
        s.wait(2.5)
        state = s.conductor(s.leader).raft.replicated_state
        require(state.rewinds, "the chain was rewound")
        replayed = replay_log(raft, StateMachine(0, b""))
        assert (replayed.head, replayed.rewinds) == (state.head, state.rewinds)
        assert read_configuration(raft).voters == tuple(s.groups)
        shutil.copytree(s.network.slots[RPC_NODES[0]].disk.path, tmp_path / "rpc-0/rpc-node")
        found = read_stored_history(tmp_path, with_logs=False).stores["rpc-0/rpc-node"]
        assert (found.head, found.rewind_epoch) == (
            s.network.slots[RPC_NODES[0]].component.driver.chain.head.number,
            state.rewinds[-1].epoch,
        )
