import pytest

from flashblocks.conductor.health import ROLLUP_BOOST_HEALTHY, ROLLUP_BOOST_PARTIAL
from flashblocks.conductor.history import TRIAL_S
from flashblocks.conductor.watchdog import BUSY_TIMEOUT_S, START_GRACE_S, ProgressWatchdog


def leader_watchdog(failures: int = 0) -> ProgressWatchdog:
    """Return the watchdog of a leader that claimed its epoch at 100 s, after this many leaders without a commit."""
    watchdog = ProgressWatchdog(slot_s=0.2, block_time_s=2.0)
    for _ in range(failures + 1):
        watchdog.history.on_claim(100.0, "a")
    watchdog.on_claim(100.0, own=True)
    return watchdog


def keep_alive(watchdog: ProgressWatchdog, now: float) -> None:
    watchdog.on_rollup_boost_health(now, None, is_keepalive=True)


def report_builder(watchdog: ProgressWatchdog, *, is_healthy: bool) -> None:
    status = ROLLUP_BOOST_HEALTHY if is_healthy else ROLLUP_BOOST_PARTIAL
    watchdog.on_rollup_boost_health(100.0, status, is_keepalive=False)


def observe(watchdog: ProgressWatchdog, now: float = 100.0, **conditions: bool) -> None:
    watchdog.observe(now, **{"is_stream_idle": False, "is_starting": False, "awaits_reset": False, **conditions})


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
        observe(watchdog, is_stream_idle=True)
        keep_alive(watchdog, now - 0.1)
    watchdog.on_commit(now, own=True)
    observe(watchdog, is_stream_idle=False)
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
    report_builder(watchdog, is_healthy=why != "no builder")
    observe(watchdog, is_stream_idle=why != "no builder")
    watchdog.on_commit(101.0, own=True)
    assert not watchdog.is_stuck(103.5)
    assert watchdog.is_stuck(103.7)


@pytest.mark.parametrize(("failures", "factor"), [(0, 1), (2, 1), (3, 2), (50, 8)])
def test_deadlines_grow_with_the_backoff(failures: int, factor: int) -> None:
    watchdog = leader_watchdog(failures)
    assert watchdog.deadline == pytest.approx(100.0 + (0.6 + START_GRACE_S) * factor)
    assert watchdog.trial_deadline(is_resetting=False) == 100 + 5 * factor
    assert watchdog.trial_deadline(is_resetting=True) == (140 if failures else 105)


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
    observe(watchdog, is_stream_idle=True)
    for second in range(101, 120):
        keep_alive(watchdog, float(second))
        assert not watchdog.is_stuck(second + 0.99)
    observe(watchdog, is_stream_idle=False)
    assert watchdog.is_stuck(120.0)


def stuck_after_fallback_blocks(*, failures=0, behind_s=0.0, has_builder=True, streams_every=0):
    """Return after how many 200 ms blocks without flashblocks the leader is stuck, or None."""
    watchdog = leader_watchdog(failures)
    report_builder(watchdog, is_healthy=has_builder)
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
        keep_alive(watchdog, 101.0)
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


@pytest.mark.parametrize(
    ("conditions", "deadline", "trial_began_at"),
    [({}, 101.1, 100.0), ({"is_starting": True}, 101.1, 103.0), ({"awaits_reset": True}, 106.6, 103.0)],
    ids=str,
)
def test_trial_does_not_run_while_the_leader_cannot_begin_a_block(conditions, deadline, trial_began_at) -> None:
    watchdog = leader_watchdog()
    observe(watchdog, 103.0, **conditions)
    assert watchdog.deadline == pytest.approx(deadline)
    assert watchdog.trial_deadline(is_resetting=False) == trial_began_at + TRIAL_S


def test_resumption_renews_a_leaders_deadlines_and_does_not_arm_a_follower() -> None:
    watchdog = leader_watchdog()
    watchdog.on_resumed(110.0)
    assert watchdog.deadline == pytest.approx(110.6 + START_GRACE_S)
    assert watchdog.trial_deadline(is_resetting=False) == 110.0 + TRIAL_S
    watchdog.on_leadership_lost()
    watchdog.on_resumed(120.0)
    assert watchdog.deadline is None
