import pytest

from flashblocks.conductor.faults import Fault
from flashblocks.conductor.health import HealthLimits, Readiness, UnhealthyReason
from flashblocks.conductor.lag import LAG_S_MAX
from tests.conductor.health_helpers import (
    GENESIS_TIME,
    LIMITS,
    Monitor,
    healthy_monitor,
    report_status,
    unhealthy_reason,
)


def test_initial_health_is_starting() -> None:
    health = Monitor(LIMITS).evaluate(GENESIS_TIME)
    assert (health.unhealthy_reason, health.readiness, health.healthy) == (
        UnhealthyReason.STARTING,
        Readiness.UNKNOWN,
        False,
    )


def test_healthy_once_all_components_have_responded() -> None:
    monitor = Monitor(LIMITS)
    monitor.on_op_node_connection(True)
    assert unhealthy_reason(monitor, 0.0) is UnhealthyReason.STARTING
    monitor.report_head(0.0, 0, 0.0, 4)
    assert unhealthy_reason(monitor, 0.0) is UnhealthyReason.STARTING
    monitor.on_rollup_boost_health(0.0, 200)
    assert unhealthy_reason(monitor, 0.0) is UnhealthyReason.NONE


def test_op_node_without_head_has_unknown_readiness() -> None:
    monitor = Monitor(LIMITS)
    monitor.on_op_node_connection(True)
    monitor.on_rollup_boost_health(60.0, 200)
    health = monitor.evaluate(60.0)
    assert (health.unhealthy_reason, health.readiness) == (UnhealthyReason.STARTING, Readiness.UNKNOWN)


def test_closed_connection_is_detected_immediately() -> None:
    monitor = healthy_monitor()
    monitor.on_op_node_connection(False)
    assert unhealthy_reason(monitor, GENESIS_TIME) is UnhealthyReason.CONNECTION_DOWN


def test_unresponsive_op_node_is_detected_after_timeout() -> None:
    monitor = healthy_monitor()
    monitor.on_rollup_boost_health(GENESIS_TIME + 0.7, 200)
    assert unhealthy_reason(monitor, GENESIS_TIME + LIMITS.silence_s_max) is UnhealthyReason.NONE
    assert unhealthy_reason(monitor, GENESIS_TIME + LIMITS.silence_s_max + 0.01) is UnhealthyReason.CONNECTION_DOWN


def test_unresponsive_rollup_boost_is_detected_after_timeout() -> None:
    monitor = healthy_monitor()
    later = GENESIS_TIME + LIMITS.silence_s_max + 0.1
    monitor.report_head(later, 10, later, 4)
    assert unhealthy_reason(monitor, later) is UnhealthyReason.ROLLUP_BOOST_DOWN


@pytest.mark.parametrize(
    ("status", "expected", "readiness"),
    [
        (200, UnhealthyReason.NONE, Readiness.READY),
        (206, UnhealthyReason.ROLLUP_BOOST_PARTIAL, Readiness.WITHOUT_BUILDER),
        (503, UnhealthyReason.ROLLUP_BOOST_UNHEALTHY, Readiness.UNABLE),
        (None, UnhealthyReason.ROLLUP_BOOST_DOWN, Readiness.UNABLE),
    ],
)
def test_maps_rollup_boost_status_to_health(status, expected, readiness) -> None:
    monitor = healthy_monitor()
    monitor.on_rollup_boost_health(GENESIS_TIME, status)
    health = monitor.evaluate(GENESIS_TIME)
    assert (health.unhealthy_reason, health.readiness) == (expected, readiness)


def test_tolerates_partial_health_up_to_limit_per_interval() -> None:
    limits = HealthLimits(partial_tolerance_limit=3, partial_tolerance_interval_s=10.0)
    monitor = healthy_monitor(limits=limits)
    seen = []
    for now in (1000.0, 1000.1, 1000.2, 1000.3):
        monitor.on_rollup_boost_health(now, 206)
        seen.append(unhealthy_reason(monitor, now))
    assert seen == [
        UnhealthyReason.NONE,
        UnhealthyReason.NONE,
        UnhealthyReason.NONE,
        UnhealthyReason.ROLLUP_BOOST_PARTIAL,
    ]
    assert monitor.evaluate(1000.3).readiness is Readiness.WITHOUT_BUILDER


def test_tolerated_partial_health_still_lowers_readiness() -> None:
    limits = HealthLimits(partial_tolerance_limit=3, partial_tolerance_interval_s=10.0)
    monitor = healthy_monitor(limits=limits)
    monitor.on_rollup_boost_health(1000.0, 206)
    assert monitor.evaluate(1000.0).readiness is Readiness.WITHOUT_BUILDER


def test_tolerance_limit_and_interval_must_be_set_together() -> None:
    with pytest.raises(ValueError, match="set both the limit and the interval"):
        HealthLimits(partial_tolerance_limit=3)


def test_old_head_at_committed_height_means_chain_stalled() -> None:
    monitor = healthy_monitor()
    at_limit = GENESIS_TIME + LIMITS.unsafe_interval_s
    report_status(monitor, at_limit, 10, GENESIS_TIME)
    assert unhealthy_reason(monitor, at_limit) is UnhealthyReason.NONE, "exactly the interval is healthy"
    report_status(monitor, at_limit + 0.1, 10, GENESIS_TIME)
    health = monitor.evaluate(at_limit + 0.1)
    assert (health.unhealthy_reason, health.readiness) == (UnhealthyReason.CHAIN_STALLED, Readiness.READY)


def test_chain_that_is_catching_up_is_not_stalled() -> None:
    monitor = healthy_monitor()
    for late in range(1, 20):
        report_status(monitor, GENESIS_TIME + late, 10 + late, GENESIS_TIME - 100 + 2 * late)
        assert unhealthy_reason(monitor, GENESIS_TIME + late) is UnhealthyReason.NONE


def test_head_behind_committed_head_is_lagging() -> None:
    monitor = healthy_monitor()
    monitor.committed_heads.record(GENESIS_TIME, 11)
    assert unhealthy_reason(monitor, GENESIS_TIME) is UnhealthyReason.NONE, "one block behind for a moment is normal"
    later = GENESIS_TIME + LAG_S_MAX + 0.1
    report_status(monitor, later, 10, later)
    assert unhealthy_reason(monitor, later) is UnhealthyReason.LAGGING
    monitor.on_block_imported(later, 11)
    assert unhealthy_reason(monitor, later + LIMITS.recovery_s) is not UnhealthyReason.LAGGING


def test_large_lag_is_unhealthy_immediately() -> None:
    monitor = healthy_monitor()
    monitor.committed_heads.record(GENESIS_TIME, 41)
    assert unhealthy_reason(monitor, GENESIS_TIME) is UnhealthyReason.LAGGING


def test_too_few_peers_is_unhealthy() -> None:
    monitor = healthy_monitor()
    report_status(monitor, GENESIS_TIME, 10, GENESIS_TIME, peers=0)
    assert unhealthy_reason(monitor, GENESIS_TIME) is UnhealthyReason.FEW_PEERS


def test_recovery_is_delayed_to_prevent_flapping() -> None:
    monitor = healthy_monitor()
    monitor.on_rollup_boost_health(GENESIS_TIME, 503)
    assert not monitor.evaluate(GENESIS_TIME).healthy
    monitor.on_rollup_boost_health(GENESIS_TIME + 0.1, 200)
    health = monitor.evaluate(GENESIS_TIME + 0.1)
    assert (health.unhealthy_reason, health.readiness) == (UnhealthyReason.ROLLUP_BOOST_UNHEALTHY, Readiness.UNABLE)
    later = GENESIS_TIME + LIMITS.recovery_s + 0.1
    report_status(monitor, later, 10, later)
    assert monitor.evaluate(later).healthy


def test_old_safe_head_is_unhealthy_only_if_check_is_enabled() -> None:
    checked = healthy_monitor(limits=HealthLimits(safe_interval_s=60.0))
    unchecked = healthy_monitor()
    for monitor, expected in ((checked, UnhealthyReason.SAFE_HEAD_OLD), (unchecked, UnhealthyReason.NONE)):
        monitor.report_head(GENESIS_TIME, 10, GENESIS_TIME, 4, GENESIS_TIME - 61)
        assert unhealthy_reason(monitor, GENESIS_TIME) is expected
    checked.report_head(GENESIS_TIME, 10, GENESIS_TIME, 4, GENESIS_TIME - 60)
    assert unhealthy_reason(checked, GENESIS_TIME + LIMITS.recovery_s) is not UnhealthyReason.SAFE_HEAD_OLD


def test_no_fault_hides_another() -> None:
    monitor = healthy_monitor()
    monitor.report_head(GENESIS_TIME, 10, GENESIS_TIME, peers=0)
    monitor.committed_heads.record(GENESIS_TIME, 41)
    monitor.on_rollup_boost_health(GENESIS_TIME, 503)
    health = monitor.evaluate(GENESIS_TIME)
    assert set(monitor.faults.current) == {Fault.FEW_PEERS, Fault.LAGGING, Fault.FALLBACK_EL_UNHEALTHY}
    assert (health.unhealthy_reason, health.readiness) == (UnhealthyReason.LAGGING, Readiness.UNABLE)


def test_restarted_op_node_is_down_until_it_responds() -> None:
    monitor = healthy_monitor()
    monitor.on_op_node_connection(False)
    monitor.on_op_node_connection(True)
    assert unhealthy_reason(monitor, GENESIS_TIME) is UnhealthyReason.CONNECTION_DOWN
