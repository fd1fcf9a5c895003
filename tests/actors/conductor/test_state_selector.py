"""Reads and proposals reach the standalone state only during an override, and Raft only past the clock's check."""

from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from flashblocks.actors.conductor.state_selector import StateSelector
from flashblocks.conductor.proposals import append_command
from flashblocks.replicated_state.commands import (
    BlockSealed,
    Claim,
    FlashblockAppended,
    Rejected,
    RejectionReason,
    Rewind,
)
from flashblocks.replicated_state.standalone import StandaloneStateMachine
from flashblocks.wire.flashblock import encode_body
from flashblocks.wire.frames import build_frame
from tests.conductor.chain_builder import GENESIS, NODE, ChainBuilder, flashblock

FIRST = flashblock(1, 0, GENESIS)
BLOCK = append_command(1, NODE, replace(build_frame(FIRST, encode_body(FIRST), GENESIS), single_flashblock=True))


def new_selector(rejection=None):
    state = ChainBuilder().state_machine.state
    raft = Mock(replicated_state=state, propose=AsyncMock(), is_leader=False, disk_slow=False, stall_s=0.0)
    clock = Mock(check=Mock(return_value=rejection), is_wrong=Mock(return_value=rejection is not None))
    return StateSelector(raft, clock, Mock(), genesis=(0, GENESIS))


async def test_wrong_clock_is_reported_and_keeps_a_block_from_raft():
    rejection = Rejected(RejectionReason.WRONG_CLOCK, "")
    selector = new_selector(rejection)
    assert selector.raft_status().clock_wrong
    assert await selector.propose(BLOCK, 1.0) == rejection
    selector.raft.propose.assert_not_called()


@pytest.mark.parametrize("is_active", [False, True])
@pytest.mark.parametrize("command", [BLOCK, Claim(6, NODE), Rewind(6, NODE, 0, GENESIS, "why")])
async def test_only_the_blocks_of_an_active_override_bypass_the_quorum(command, is_active):
    selector = new_selector()
    selector.standalone = StandaloneStateMachine(selector.replicated_state, [Claim(5, NODE)], NODE)
    selector.override_active = is_active
    await selector.propose(command, 1.0)
    is_local = is_active and command is BLOCK
    assert selector.raft.propose.called is not is_local
    changes = [type(each.args[0]) for each in selector.notify.mock_calls]
    assert changes == ([FlashblockAppended, BlockSealed] if is_local else [])
    assert not any(each.args[1] for each in selector.notify.mock_calls), "a replayed flashblock would not be published"
    status = selector.raft_status()
    assert (status.replicated_state.epoch, status.epoch_min, status.standalone) == (5 if is_active else 1, 6, True)


@pytest.mark.parametrize(
    ("field", "value"),
    [("disk_slow", True), ("stall_s", 0.5), ("replicated_state", ChainBuilder(2).state_machine.state)],
)
def test_followers_status_shows_a_change_at_once(field, value):
    selector = new_selector()
    assert not selector.raft_status().is_raft_leader
    setattr(selector.raft, field, value)
    assert getattr(selector.raft_status(), field) == value


def test_leaders_status_lists_only_the_other_voters():
    selector = new_selector()
    selector.raft.configure_mock(is_leader=True, node_id="a")
    selector.raft.members.return_value = [Mock(id=name, voter=name != "c") for name in "abcd"]
    assert [voter.node for voter in selector.raft_status().voters] == ["b", "d"]


def test_wrong_clock_does_not_stop_an_override():
    selector = new_selector(Rejected(RejectionReason.WRONG_CLOCK, ""))
    selector.standalone = StandaloneStateMachine(selector.replicated_state, [], NODE)
    selector.override_active = True
    status = selector.raft_status()
    assert not status.clock_wrong and not status.clocks_disagree


@pytest.mark.parametrize("is_adopted", [False, True])
async def test_only_a_standalone_block_is_exempt_from_the_check_of_this_hosts_clock(is_adopted):
    selector = new_selector()
    if is_adopted:
        selector.standalone = StandaloneStateMachine(selector.replicated_state, [], NODE)
    await selector.propose(BLOCK, 1.0)
    selector._clock.check.assert_called_once_with(BLOCK, is_adopted=is_adopted)


def test_status_tells_a_shared_stall_from_this_hosts_own():
    selector = new_selector()
    selector.raft.configure_mock(stall_s=0.5, shared_stall_s=0.1, is_starved_alone=True)
    status = selector.raft_status()
    assert (status.stall_s, status.shared_stall_s, status.starved_alone) == (0.5, 0.1, True)
