import pytest

from flashblocks.rollup_boost.health import VIOLATION_TTL_S, PeerHealth, compute_health
from flashblocks.rollup_boost.selection import ExecutionMode

A = b"a" * 8
B = b"b" * 8


@pytest.mark.parametrize(
    ("mode", "execution", "builder", "status"),
    [
        (ExecutionMode.ENABLED, "", "", 200),
        (ExecutionMode.ENABLED, "", "gone", 206),
        (ExecutionMode.ENABLED, "gone", "", 503),
        (ExecutionMode.ENABLED, "gone", "gone", 503),
        (ExecutionMode.DRY_RUN, "", "gone", 206),
        (ExecutionMode.DISABLED, "", "gone", 200),
        (ExecutionMode.DISABLED, "gone", "", 503),
    ],
)
def test_health_status_for_each_mode_and_failure(
    mode: ExecutionMode, execution: str, builder: str, status: int
) -> None:
    health = compute_health(mode, PeerHealth(failure=execution), PeerHealth(failure=builder))
    assert health.status == status
    assert ("gone" in health.detail) == (status != 200)


def test_disconnect_is_unhealthy_and_reconnect_clears_failures() -> None:
    peer = PeerHealth()
    assert not peer.unhealthy_reason, "without a lifeline, health depends on call results"
    peer.on_connection(True)
    peer.on_call_result("timed out")
    assert peer.unhealthy_reason == "timed out"
    peer.on_connection(False)
    assert peer.unhealthy_reason == "connection lost"
    peer.on_connection(True)
    assert not peer.unhealthy_reason


def test_successful_call_clears_call_failure() -> None:
    peer = PeerHealth()
    peer.on_call_result("refused")
    peer.on_call_result()
    assert not peer.unhealthy_reason


def test_single_failed_poll_is_tolerated() -> None:
    peer = PeerHealth()
    peer.on_poll_result("timed out")
    assert not peer.unhealthy_reason
    peer.on_poll_result("timed out")
    assert peer.unhealthy_reason == "timed out"
    peer.on_poll_result()
    assert not peer.unhealthy_reason


def test_violation_is_cleared_only_by_later_clean_block() -> None:
    peer = PeerHealth()
    peer.record_violation(A, "wrong root", now=0)
    peer.record_violation(A, "and late", now=0)
    peer.record_clean_block(A)
    peer.on_call_result()
    assert peer.unhealthy_reason == "wrong root"
    peer.record_clean_block(B)
    assert not peer.unhealthy_reason


def test_violation_expires() -> None:
    peer = PeerHealth()
    assert peer.expire_violation(now=0) is None
    peer.record_violation(A, "wrong root", now=100)
    assert peer.expire_violation(now=100) == 100 + VIOLATION_TTL_S
    assert peer.unhealthy_reason == "wrong root"
    assert peer.expire_violation(now=100 + VIOLATION_TTL_S) is None
    assert not peer.unhealthy_reason


def test_staleness_counts_only_once_the_chain_has_moved() -> None:
    peer = PeerHealth()
    peer.on_head_age(10_000, 10)
    assert not peer.unhealthy_reason, "an old genesis waits for its first block"
    peer.on_head_age(2, 10)
    peer.on_head_age(10, 10)
    assert not peer.unhealthy_reason, "exactly the limit is fresh"
    peer.on_head_age(11, 10)
    assert peer.unhealthy_reason == "head is 11 s old"
    assert peer.without_chain_age(since_s=90).unhealthy_reason
    peer.at_chain_head_s = 95
    assert not peer.without_chain_age(since_s=90).unhealthy_reason
    assert peer.without_chain_age(since_s=96).unhealthy_reason, "it has fallen behind the chain since"
    peer.on_head_age(1, 10)
    assert not peer.unhealthy_reason
    peer.on_head_age(11, 0)
    assert not peer.unhealthy_reason, "0 switches the check off"
