"""`conductor_rewind` refuses an unsafe request before anything is proposed."""

from unittest.mock import AsyncMock, Mock

import pytest

from flashblocks.actors.conductor.rewinds import RewindRpc
from flashblocks.conductor.proposals import NOT_LEADER
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import RpcError
from tests.conductor.chain_builder import ChainBuilder


@pytest.mark.parametrize(
    ("number", "reason", "leads", "error"),
    [
        (2, "why", True, None),
        (1, "why", True, "from L1 again"),
        (2, "", True, "non-empty"),
        (2, "why", False, NOT_LEADER),
    ],
)
async def test_rewind_needs_a_leader_a_reason_and_a_target_that_keeps_the_derived_blocks(number, reason, leads, error):
    chain = ChainBuilder()
    chain.add_blocks(3)
    state = chain.state_machine.state
    control = Mock(core=Mock(may_rewind=leads, derived_head=(2, state.hash_at(2))), rewind=AsyncMock(return_value=2))
    check = Mock(check=AsyncMock(side_effect=lambda _, block_hash: block_hash))
    request = RewindRpc(Mock(replicated_state=state), control, check).rewind(
        hex(number), data(state.hash_at(number)), reason
    )
    if error is None:
        assert await request == "0x2"
        control.rewind.assert_called_once_with(number, state.hash_at(number), reason)
    else:
        with pytest.raises(RpcError, match=error):
            await request
        control.rewind.assert_not_called()


@pytest.mark.parametrize(("number", "error"), [(1, "from L1 again"), (3, "state is pruned"), (4, NOT_LEADER)])
async def test_follower_checks_a_rewind_unless_its_log_lacks_the_target(number, error):
    chain = ChainBuilder()
    chain.add_blocks(3)
    state = chain.state_machine.state
    control = Mock(core=Mock(may_rewind=False, derived_head=(2, state.hash_at(2))))
    check = Mock(check=AsyncMock(side_effect=RpcError(-32000, "state is pruned")))
    with pytest.raises(RpcError, match=error):
        await RewindRpc(Mock(replicated_state=state), control, check).check_rewind(hex(number), None)
