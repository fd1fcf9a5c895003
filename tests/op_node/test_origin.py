import msgspec
import pytest

from flashblocks.op_node.origin import NextOriginRequired, catch_up_origin, select_origin
from tests.op_node.chain import CONFIG, GENESIS, GENESIS_TIME, L1


def head_at(timestamp: int, origin: int, sequence_number: int = 0):
    return msgspec.structs.replace(
        GENESIS, timestamp=timestamp, l1_origin=L1.block(origin).id, sequence_number=sequence_number
    )


@pytest.mark.parametrize(
    ("l2_time", "now", "origin", "sequence_number"),
    [
        (8, 10, 0, 6),  # L2 has not reached the next L1 block
        (10, 10.1, 0, 6),  # L2 has reached it, but the L1 block does not exist yet
        (10, 12.0, 1, 0),  # L2 has reached it, and the L1 block exists
        (40, 50, 1, 0),  # behind schedule: the origin advances one block at a time
    ],
)
def test_origin_advances_when_l2_time_reaches_it(l2_time, now, origin, sequence_number) -> None:
    chosen = select_origin(CONFIG, L1, head_at(GENESIS_TIME + l2_time, 0, 5), GENESIS_TIME + now)
    assert (chosen.block.number, chosen.sequence_number, chosen.no_tx_pool) == (origin, sequence_number, False)


def test_origin_does_not_pass_the_blocks_whose_deposits_are_known() -> None:
    head = head_at(GENESIS_TIME + 100, 0, 5)
    now = GENESIS_TIME + 102
    assert select_origin(CONFIG, L1, head, now, synced_number=0).block.number == 0
    selected = select_origin(CONFIG, L1, head, now, synced_number=3)
    assert catch_up_origin(L1, selected, now, now, synced_number=3).block.number == 3


def test_within_the_drift_the_origin_may_lag() -> None:
    head = head_at(GENESIS_TIME + CONFIG.max_sequencer_drift_s - 2, 0, 5)
    assert select_origin(CONFIG, L1, head, GENESIS_TIME).block.number == 0


def test_beyond_the_drift_the_next_origin_is_required() -> None:
    head = head_at(GENESIS_TIME + CONFIG.max_sequencer_drift_s, 0, 5)
    with pytest.raises(NextOriginRequired):
        select_origin(CONFIG, L1, head, GENESIS_TIME)


def test_beyond_the_drift_only_deposits_are_included() -> None:
    head = head_at(GENESIS_TIME + CONFIG.max_sequencer_drift_s + 100, 0, 5)
    chosen = select_origin(CONFIG, L1, head, GENESIS_TIME + 4000)
    assert (chosen.block.number, chosen.no_tx_pool) == (1, True)


def test_the_origin_changes_with_the_second_and_not_within_it() -> None:
    config = msgspec.structs.replace(CONFIG, denim_time=0)
    now = GENESIS_TIME + 12.9
    within = msgspec.structs.replace(head_at(GENESIS_TIME + 12, 0, 59), part_ms=200)
    assert select_origin(config, L1, within, now).sequence_number == 60
    at_the_end = msgspec.structs.replace(within, part_ms=800)
    assert (select_origin(config, L1, at_the_end, now).block.number) == 1
