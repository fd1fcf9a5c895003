import msgspec
import pytest

from flashblocks.op_node.dev_clock import DevClock
from flashblocks.op_node.slot_clock import Slot
from flashblocks.wire.engine import PayloadAttributes
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.seal_request import REPEAT_S, REQUEST_LIFETIME_S, SealRequest
from tests.op_node.chain import CONFIG, GENESIS, GENESIS_TIME

NOW = float(GENESIS_TIME + 1000)
YEAR_S = 365 * 86_400


def head_at(timestamp: float, number: int = 5):
    return msgspec.structs.replace(GENESIS, number=number, timestamp=int(timestamp), hash=number.to_bytes(32, "big"))


ATTRIBUTES = PayloadAttributes(
    timestamp=1, prev_randao=b"", fee_recipient=b"", parent_beacon_block_root=bytes(32), gas_limit=1
)


def slot(time_s: float, due_s: float) -> Slot:
    return Slot(int(time_s * 1000), int(due_s * 1000))


def test_request_applies_only_in_its_era_and_lifetime() -> None:
    clock = DevClock(CONFIG)
    clock.add_request(NOW, SealRequest(era=1, number=6))
    assert clock.is_seal_requested(NOW, 1, 6, int(NOW))
    assert not clock.is_seal_requested(NOW, 1, 7, int(NOW))
    assert not clock.is_seal_requested(NOW, 2, 6, int(NOW))
    assert not clock.is_seal_requested(NOW + REQUEST_LIFETIME_S, 1, 6, int(NOW))


def test_new_leader_continues_from_a_head_that_is_years_ahead() -> None:
    assert DevClock(CONFIG).next_slot(NOW, 0, head_at(NOW + YEAR_S)) == slot(NOW + YEAR_S + 2, NOW + 2)


@pytest.mark.parametrize(("import_s", "behind_s"), [(2.0, 100), (0.25, 0)], ids=["live", "catching up"])
def test_follower_adopts_a_clock_that_is_behind_only_from_live_heads(import_s: float, behind_s: int) -> None:
    clock = DevClock(CONFIG)
    for count in range(9):
        now = NOW + count * import_s
        head = head_at(NOW - 100 + 2 * count, 5 + count)
        clock.on_head(now, head)
    assert clock.next_slot(now, 0, head) == slot(now + 2 - behind_s, now + 2)


def test_builds_after_rewinds_to_one_block_differ_even_if_the_era_repeats() -> None:
    clock = DevClock(CONFIG)
    head = head_at(NOW)
    assert clock.mark(NOW, head, slot(NOW + 2, NOW + 2), ATTRIBUTES) == ATTRIBUTES
    clock.on_rewind(NOW, 1, head)
    assert len({clock.mark(now, head, slot(NOW + 1, now + 2), ATTRIBUTES) for now in (NOW, NOW + 0.01)}) == 2


def test_request_with_a_timestamp_out_of_range_is_rejected() -> None:
    with pytest.raises(WireError, match="timestamp"):
        SealRequest.from_json(SealRequest(era=0, timestamp=1 << 63).to_json())


@pytest.mark.parametrize(("first_head", "waits"), [(GENESIS, False), (head_at(NOW), True)], ids=["new", "restarted"])
def test_only_a_restarted_op_node_waits_for_repeated_requests(first_head, waits: bool) -> None:
    clock = DevClock(CONFIG)
    clock.on_head(NOW, first_head)
    assert (clock.first_block_at > NOW + REPEAT_S) is waits
    clock.on_head(NOW + 2, head_at(NOW + 2, 6))
    assert clock.first_block_at < NOW + 2
