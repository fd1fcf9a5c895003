"""Tests of the lag in seconds that defines "in sync"."""

import pytest

from flashblocks.conductor.health import UnhealthyReason
from flashblocks.conductor.lag import FOLLOWER_BATCH_INTERVAL_S, LAG_S_MAX, HeadHistory, is_in_sync
from tests.conductor.health_helpers import GENESIS_TIME, healthy_monitor, report_status, unhealthy_reason

BLOCK_TIMES_S = (0.2, 0.25, 1.0, 2.0, 12.0)
STEP_MS = 50


def first_lagging_time(block_time_s, head_at):
    """Return the seconds until the monitor reports a lag, or None; the op-node's head is `head_at(seconds)`."""
    monitor = healthy_monitor()
    for ms in range(0, 60_000, STEP_MS):
        now = GENESIS_TIME + ms / 1000
        monitor.committed_heads.record(now, 10 + ms // round(block_time_s * 1000))
        report_status(monitor, now, 10 + head_at(ms / 1000), now)
        if unhealthy_reason(monitor, now) is UnhealthyReason.LAGGING:
            return ms / 1000
    return None


@pytest.mark.parametrize("block_time_s", BLOCK_TIMES_S)
def test_follower_whose_batches_never_reach_the_newest_block_is_in_sync(block_time_s):
    import_s = 0.5
    period_s = FOLLOWER_BATCH_INTERVAL_S + import_s

    def head_at(seconds):
        batch_sent_at = max(0.0, (seconds - import_s) // period_s * period_s)
        return int(batch_sent_at / block_time_s)

    assert first_lagging_time(block_time_s, head_at) is None


@pytest.mark.parametrize("block_time_s", BLOCK_TIMES_S)
def test_stuck_follower_lags_the_same_time_after_its_first_missing_block(block_time_s):
    lagging_at = first_lagging_time(block_time_s, lambda seconds: 0)
    assert lagging_at == pytest.approx(block_time_s + LAG_S_MAX, abs=1.1 * STEP_MS / 1000)


def test_follower_that_advances_too_slowly_lags():
    assert first_lagging_time(0.2, lambda seconds: int(seconds / 0.4)) == pytest.approx(2 * LAG_S_MAX, abs=0.5)


def test_node_that_lost_old_blocks_lags_immediately():
    history = HeadHistory()
    for number in range(100):
        history.record(2.0 * number, number)
    assert is_in_sync(history.lag_s(198.0, 97))
    assert not is_in_sync(history.lag_s(198.0, 96))


def test_blocks_rebuilt_after_a_rewind_count_from_their_new_commit():
    history = HeadHistory()
    for now, number in ((0.0, 5), (1.0, 6), (2.0, 7), (50.0, 5), (51.0, 6)):
        history.record(now, number)
    assert history.lag_s(51.5, 5) == 0.5
