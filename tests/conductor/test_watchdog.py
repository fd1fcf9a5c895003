import pytest

from flashblocks.conductor.watchdog import (
    BRIEF_LEADERSHIPS_MAX,
    PAUSE_TOLERANCE_FACTOR,
    STABLE_LEADERSHIP_S,
    START_GRACE_S,
    STUCK_PENALTY_S,
    TIMEOUT_DOUBLINGS_MAX,
    ProgressWatchdog,
)


def leader_watchdog(brief_before: int = 0) -> ProgressWatchdog:
    """Return the watchdog of a leader that claimed its epoch at 100 s, after `brief_before` brief leaderships."""
    watchdog = ProgressWatchdog(slot_s=0.2, block_time_s=2.0)
    for _ in range(brief_before):
        watchdog.on_claim(99.0, own=False)
        watchdog.on_commit(99.5, own=False)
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
    assert watchdog.deadline == pytest.approx(100.7 + PAUSE_TOLERANCE_FACTOR * 0.5)
    for slot in range(1, 50):
        watchdog.on_commit(100.7 + slot * 0.2, own=True)
    assert watchdog.deadline == pytest.approx(110.5 + 0.6)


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


@pytest.mark.parametrize(
    "brief", [0, BRIEF_LEADERSHIPS_MAX, BRIEF_LEADERSHIPS_MAX + 1, BRIEF_LEADERSHIPS_MAX + TIMEOUT_DOUBLINGS_MAX, 50]
)
def test_timeout_doubles_with_each_brief_leadership(brief: int) -> None:
    deadline = leader_watchdog(brief).deadline
    doublings = min(max(brief - BRIEF_LEADERSHIPS_MAX, 0), TIMEOUT_DOUBLINGS_MAX)
    assert deadline == pytest.approx(100.0 + (0.6 + START_GRACE_S) * 2**doublings)


def test_timeout_resets_after_stable_leadership() -> None:
    watchdog = leader_watchdog(BRIEF_LEADERSHIPS_MAX + 2)
    watchdog.on_commit(100.2, own=True)
    assert watchdog.deadline == pytest.approx(100.2 + 4 * 0.6)
    for slot in range(1, 21):
        watchdog.on_commit(100.2 + slot * (STABLE_LEADERSHIP_S - 0.2) / 20, own=True)
    assert watchdog.deadline == pytest.approx(100.0 + STABLE_LEADERSHIP_S + 0.6)


def test_timeout_resets_after_other_nodes_stable_leadership() -> None:
    watchdog = leader_watchdog(BRIEF_LEADERSHIPS_MAX + 2)
    watchdog.on_claim(102.0, own=False)
    watchdog.on_commit(102.0 + STABLE_LEADERSHIP_S, own=False)
    watchdog.on_claim(108.0, own=True)
    assert watchdog.deadline == pytest.approx(108.6 + START_GRACE_S)


def test_expects_no_commit_before_next_block_slot() -> None:
    watchdog = leader_watchdog()
    watchdog.on_commit(100.2, own=True)
    watchdog.on_head(120.0)
    assert not watchdog.is_stuck(120.5)
    assert watchdog.is_stuck(120.7)


def test_stuck_leader_stays_stuck_for_penalty_period() -> None:
    watchdog = leader_watchdog()
    assert watchdog.is_stuck(102.0)
    watchdog.on_leadership_lost()
    assert watchdog.is_stuck(102.0 + STUCK_PENALTY_S - 0.1)
    assert not watchdog.is_stuck(102.0 + STUCK_PENALTY_S)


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


def stuck_after_fallback_blocks(*, brief_before=0, behind_s=0.0, has_builder=True, streams_every=0):
    """Return after how many 200 ms blocks without flashblocks the leader is stuck, or None."""
    watchdog = ProgressWatchdog(slot_s=0.2, block_time_s=2.0)
    for _ in range(brief_before):
        watchdog.on_claim(99.0, own=False)
    watchdog.on_claim(100.0, own=True)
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
    [{"behind_s": 60.0}, {"has_builder": False}, {"brief_before": BRIEF_LEADERSHIPS_MAX + 1}, {"streams_every": 3}],
    ids=str,
)
def test_fallback_blocks_count_as_progress(reason):
    assert stuck_after_fallback_blocks(**reason) is None
