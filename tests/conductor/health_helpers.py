"""Helpers for tests of the health monitor."""

from flashblocks.conductor.health import HealthLimits, HealthMonitor, UnhealthyReason

GENESIS_TIME = 1000.0
LIMITS = HealthLimits()


def healthy_monitor(now: float = GENESIS_TIME, limits: HealthLimits = LIMITS) -> HealthMonitor:
    monitor = HealthMonitor(limits)
    monitor.on_committed_head(now, 10)
    monitor.on_op_node_connection(now, True)
    monitor.on_op_node_status(now, 10, now, 4)
    monitor.on_rollup_boost_health(now, 200)
    assert monitor.evaluate(now).healthy
    return monitor


def unhealthy_reason(monitor: HealthMonitor, now: float) -> UnhealthyReason:
    return monitor.evaluate(now).unhealthy_reason


def report_status(monitor: HealthMonitor, now: float, head: int, head_time: float, peers: int = 4) -> None:
    monitor.on_op_node_status(now, head, head_time, peers)
    monitor.on_rollup_boost_health(now, 200)
