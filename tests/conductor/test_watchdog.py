import pytest

from flashblocks.conductor.history import TRIAL_S
from flashblocks.conductor.watchdog import BUSY_TIMEOUT_S, START_GRACE_S, ProgressWatchdog


def leader_watchdog(failures: int = 0) -> ProgressWatchdog:
    """Return the watchdog of a leader that claimed its epoch at 100 s, after this many leaders without a commit."""
    watchdog = ProgressWatchdog(slot_s=0.2, block_time_s=2.0)
    for _ in range(failures + 1):
        watchdog.history.on_claim(100.0, "a")
    watchdog.on_claim(100.0, own=True)
    return watchdog


def test_follower_is_never_stuck() -> None:
    watchdog = ProgressWatchdog(0.2, 2.0)
    assert watchdog.deadline is None and not watchdog.is_stuck(1e9)
    watchdog = leader_watchdog()
    watchdog.on_leadership_lost()
    assert not watchdog.is_stuck(1e9)


def test_stuck_after_three_missed_slots() -> None:
    watchdog = leader_watchdog()
    watchdog.on_commit(100.2, own=True)
    assert not watchdog.is_stuck(100.79)
    assert watchdog.is_stuck(100.81)


def test_recent_pauses_extend_timeout_temporarily() -> None:
    watchdog = leader_watchdog()
    watchdog.on_commit(100.2, own=True)
    watchdog.on_commit(100.7, own=True)
    assert watchdog.deadline == pytest.approx(100.7 + BUSY_TIMEOUT_S)
    for slot in range(1, 50):
        watchdog.on_commit(100.7 + slot * 0.2, own=True)
    assert watchdog.deadline == pytest.approx(110.5 + 0.6)


@pytest.mark.parametrize(("late_s", "is_announced"), [(0.35, False), (0.74, True), (20.0, True)])
def test_leader_under_load_survives_a_pause_but_not_a_hang(late_s: float, is_announced: bool) -> None:
    watchdog = leader_watchdog()
    watchdog.on_commit(100.0, own=True)
    now = 100.0 + late_s
    if is_announced:
        watchdog.no_flashblocks = True
        watchdog.on_keepalive(now - 0.1)
    watchdog.on_commit(now, own=True)
    watchdog.no_flashblocks = False
    for slot in range(1, 11):
        watchdog.on_commit(now + slot * 0.2, own=True)
    assert not watchdog.is_stuck(now + 2.0 + 1.1)
    assert watchdog.is_stuck(now + 2.0 + 1.5)


@pytest.mark.parametrize(("interval_s", "timeout_s"), [(0.25, 0.6), (0.4, BUSY_TIMEOUT_S)])
def test_successor_counts_late_commits_but_not_the_failover(interval_s: float, timeout_s: float) -> None:
    watchdog = ProgressWatchdog(0.2, 2.0)
    watchdog.on_commit(99.0 - interval_s, own=False)
    watchdog.on_commit(99.0, own=False)
    watchdog.on_claim(100.0, own=True)
    watchdog.on_commit(100.5, own=True)
    assert watchdog.deadline == pytest.approx(100.5 + timeout_s)


def test_new_leader_gets_start_grace_period() -> None:
    watchdog = leader_watchdog()
    assert watchdog.deadline == pytest.approx(100.6 + START_GRACE_S)


@pytest.mark.parametrize("why", ["no builder", "a fork's first block"])
def test_without_flashblocks_a_block_counts_as_progress(why: str) -> None:
    watchdog = leader_watchdog()
    watchdog.has_builder = why != "no builder"
    watchdog.no_flashblocks = why != "no builder"
    watchdog.on_commit(101.0, own=True)
    assert not watchdog.is_stuck(103.5)
    assert watchdog.is_stuck(103.7)


@pytest.mark.parametrize(("failures", "factor"), [(0, 1), (2, 1), (3, 2), (50, 8)])
def test_deadlines_grow_with_the_backoff(failures: int, factor: int) -> None:
    watchdog = leader_watchdog(failures)
    assert watchdog.deadline == pytest.approx(100.0 + (0.6 + START_GRACE_S) * factor)
    assert watchdog.recovery_deadline(is_resetting=False) == 100 + 5 * factor
    assert watchdog.recovery_deadline(is_resetting=True) == (140 if failures else 105)


def test_timeout_resets_after_stable_leadership() -> None:
    watchdog = leader_watchdog(4)
    watchdog.on_commit(100.2, own=True)
    assert watchdog.deadline == pytest.approx(100.2 + 4 * 0.6)
    for slot in range(1, 21):
        watchdog.on_commit(100.2 + slot * (TRIAL_S - 0.2) / 20, own=True)
    assert watchdog.deadline == pytest.approx(100.0 + TRIAL_S + 0.6)


def test_expects_no_commit_before_next_block_slot() -> None:
    watchdog = leader_watchdog()
    watchdog.on_commit(100.2, own=True)
    watchdog.on_head(120.0)
    assert not watchdog.is_stuck(120.5)
    assert watchdog.is_stuck(120.7)


def test_commit_clears_stuck_state() -> None:
    watchdog = leader_watchdog()
    assert watchdog.is_stuck(102.0)
    watchdog.on_commit(102.1, own=True)
    assert not watchdog.is_stuck(102.2)


def test_keepalives_postpone_deadline() -> None:
    watchdog = leader_watchdog()
    watchdog.on_commit(100.2, own=True)
    watchdog.no_flashblocks = True
    for second in range(101, 120):
        watchdog.on_keepalive(float(second))
        assert not watchdog.is_stuck(second + 0.99)
    watchdog.no_flashblocks = False
    assert watchdog.is_stuck(120.0)


def stuck_after_fallback_blocks(*, failures=0, behind_s=0.0, has_builder=True, streams_every=0):
    """Return after how many 200 ms blocks without flashblocks the leader is stuck, or None."""
    watchdog = leader_watchdog(failures)
    watchdog.has_builder = has_builder
    watchdog.on_head(100.0 - behind_s)
    watchdog.on_commit(100.0, own=True)
    for count in range(1, 100):
        now = 100.0 + count * 0.2
        if watchdog.is_stuck(now - 0.01):
            return count - 1
        watchdog.on_commit(now, own=True, fallback=not streams_every or count % streams_every != 0)
        watchdog.on_head(int(now - behind_s - 0.4))  # in whole seconds, and polled a little earlier
    return None


def test_single_flashblock_leader_that_streams_nothing_is_stuck():
    assert stuck_after_fallback_blocks() == 3


@pytest.mark.parametrize(
    "reason",
    [{"behind_s": 60.0}, {"has_builder": False}, {"failures": 3}, {"streams_every": 3}],
    ids=str,
)
def test_fallback_blocks_count_as_progress(reason):
    assert stuck_after_fallback_blocks(**reason) is None


@pytest.mark.parametrize("is_claim", [False, True], ids=["keepalive", "claim"])
def test_unstreamed_block_keeps_the_deadline_until_a_keepalive_or_a_claim(is_claim: bool) -> None:
    watchdog = leader_watchdog()
    watchdog.on_head(100.0)
    watchdog.on_commit(100.8, own=True, fallback=True)
    assert watchdog.deadline == pytest.approx(100.6 + START_GRACE_S)
    if is_claim:
        watchdog.on_claim(101.0, own=True)
    else:
        watchdog.on_keepalive(101.0)
    assert watchdog.deadline == pytest.approx(101.6 + START_GRACE_S * is_claim)


def test_infrequent_unstreamed_block_is_progress_and_no_sign_of_load() -> None:
    watchdog = leader_watchdog()
    watchdog.on_head(100.0)
    watchdog.on_commit(100.0, own=True)
    watchdog.on_commit(102.0, own=True, fallback=True)
    assert watchdog.deadline == pytest.approx(102.6)


def test_reset_allows_a_block_time_and_the_grace_of_a_start() -> None:
    watchdog = leader_watchdog()
    watchdog.on_commit(100.0, own=True)
    watchdog.on_op_node_resetting(100.0)
    assert watchdog.deadline == pytest.approx(102.6 + START_GRACE_S)
