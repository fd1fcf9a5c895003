"""No block is proposed far ahead of the quorum's time, whichever clock of the leader's group is wrong."""

from types import SimpleNamespace

import pytest

from flashblocks.actors.conductor.clock_guard import ClockGuard
from flashblocks.conductor.proposals import append_command, seal_with_payload_command
from flashblocks.raft.clocks import ClockTimes
from flashblocks.replicated_state.commands import Claim, RejectionReason
from flashblocks.wire.assembly import assemble
from flashblocks.wire.flashblock import decode_body
from tests.actors.websocket_proxy.upstreams import flashblock_frame

TIMESTAMP = 200
FIRST_FLASHBLOCK = append_command(1, "a", flashblock_frame(TIMESTAMP // 2, 0))
WHOLE_BLOCK = seal_with_payload_command(assemble([decode_body(FIRST_FLASHBLOCK.body)]), 1, "a")


def guard_at(quorum_time, offset_s, block_time_s=2):
    raft = SimpleNamespace(clock_offsets=lambda: None if offset_s is None else ClockTimes(offset_s, offset_s))
    return ClockGuard(raft, lambda: quorum_time + (offset_s or 0), block_time_s)


@pytest.mark.parametrize("command", [FIRST_FLASHBLOCK, WHOLE_BLOCK], ids=["flashblock", "payload"])
@pytest.mark.parametrize(
    ("ahead_s", "offset_s", "is_accepted"),
    [
        (2, 0, True),
        (-86_400, 0, True),
        (6, 3, True),
        (6, -3, True),
        (6.1, 3, False),
        (6.1, 0, False),  # only the op-node's clock is wrong
        (6.1, None, False),  # the other members have not reported their clocks
        (2, None, True),
        (2, 3.1, False),
        (2, -3.1, False),
    ],
)
def test_new_block_needs_a_right_clock_and_a_near_timestamp(command, ahead_s, offset_s, is_accepted):
    rejection = guard_at(TIMESTAMP - ahead_s, offset_s).check(command)
    assert (rejection and rejection.reason) == (None if is_accepted else RejectionReason.WRONG_CLOCK)


def test_wrong_clock_may_claim_and_continue_an_open_block():
    guard = guard_at(TIMESTAMP, 300)
    assert guard.check(Claim(1, "a")) is None
    assert guard.check(append_command(1, "a", flashblock_frame(TIMESTAMP // 2, 1))) is None


def test_development_chain_may_jump_ahead():
    assert guard_at(TIMESTAMP - 86_400, 0, block_time_s=None).check(FIRST_FLASHBLOCK) is None
