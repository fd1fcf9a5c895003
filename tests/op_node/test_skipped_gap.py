"""Skipping the blocks that a stopped chain missed, and what later sequencers do without being told about it."""

import msgspec
import pytest

from flashblocks.op_node import origin
from flashblocks.op_node.deposits import UserDeposit
from flashblocks.op_node.driver import SequencerDriver
from flashblocks.op_node.l1 import SimulatedL1
from flashblocks.op_node.references import block_ref_from_payload
from tests.op_node.chain import CONFIG, GENESIS, GENESIS_TIME, envelope
from tests.op_node.driver_steps import advance_to_build

GAP_S = 7 * 3600  # beyond the sequencer drift at both block times
RESUMED_AT = GENESIS_TIME + GAP_S
DEPOSIT = UserDeposit(sender=b"\1" * 20, to=b"\2" * 20, mint=7)
L1 = SimulatedL1(b"tests", GENESIS_TIME)
for number in (2, 5):
    L1.add_deposit(number, bytes([number]), DEPOSIT)


def build(config, head, now, skip_gap_before=0):
    """Have a new sequencer, as after a failover, build one block. Return its reference and attributes."""
    driver = SequencerDriver(config, L1)
    driver.skip_gap_before = skip_gap_before
    driver.on_head(now, head)
    driver.start(now, head.hash)
    attributes = advance_to_build(driver, now).attributes
    return block_ref_from_payload(envelope(head, attributes).payload), attributes


def test_gap_is_skipped_only_on_request_and_only_once():
    assert build(CONFIG, GENESIS, RESUMED_AT + 9)[0].timestamp == GENESIS_TIME + 2
    first, _ = build(CONFIG, GENESIS, RESUMED_AT + 9, RESUMED_AT)
    assert first.timestamp == RESUMED_AT + 10
    assert build(CONFIG, first, RESUMED_AT + 100, RESUMED_AT)[0].timestamp == RESUMED_AT + 12


@pytest.mark.parametrize("denim_time", [None, 0])
def test_origin_catches_up_without_losing_deposits_or_excluding_the_pool(denim_time, monkeypatch):
    monkeypatch.setattr(origin, "JUMP_L1_BLOCKS_MAX", 1024)
    config = msgspec.structs.replace(CONFIG, denim_time=denim_time)
    head, attributes = build(config, GENESIS, RESUMED_AT, RESUMED_AT)
    built = [attributes]
    for _ in range(20):  # restarted without the option
        head, attributes = build(config, head, head.timestamp + 2)
        built.append(attributes)
    assert not any(each.no_tx_pool for each in built)
    assert sum(DEPOSIT.sender in raw for each in built for raw in each.transactions) == 2
    assert head.timestamp - L1.block(head.l1_origin.number).timestamp < config.max_sequencer_drift_s
