"""A lost host is one event, and so is its return."""

from types import SimpleNamespace

from flashblocks.actors.hosts.host_losses import SILENT_POLLS_MIN, ControllerHostLoss, HostLosses
from flashblocks.tracing.events import Kind

ROLES = {"a": ["sequencer-0"], "b": ["sequencer-1"]}


def summary(events):
    return [(each.kind, each.target, each.start) for each in events]


def test_silent_host_is_lost_once_from_its_last_response_and_returns():
    losses = HostLosses()
    losses.on_response("a", 100)
    events = []
    for now in range(101, 200):
        losses.on_response("b", now)
        events += losses.poll(ROLES, now)
    assert summary(events) == [(Kind.HOST_LOST, "a", 100)]
    assert "sequencer-0" in events[0].detail
    losses.on_response("a", 200)
    assert summary(losses.poll(ROLES, 200)) == [(Kind.HOST_BACK, "a", 100)]


def test_new_agent_is_a_restart_and_no_loss():
    losses = HostLosses()
    for now, pid in enumerate((7, 7, 8, 8)):
        losses.on_response("a", now, pid)
    assert summary(losses.poll(ROLES, 4)) == [(Kind.RESTART, "a/agent", 1)]


def test_pause_of_the_controller_and_a_removed_host_are_no_loss():
    losses = HostLosses()
    losses.on_response("a", 100)
    assert losses.poll(ROLES, 5000) == []
    assert not any(losses.poll({}, 5000) for _ in range(2 * SILENT_POLLS_MIN))


def test_agent_reports_the_controllers_host_unless_the_controller_had_lost_it_before():
    spec = SimpleNamespace(
        ray_address="head:6379",
        placement=SimpleNamespace(keepers=["edge", "old"]),
        plan=lambda: [SimpleNamespace(host="edge", instance="rpc-0")],
    )
    silent = {"edge", "old"}
    watch = ControllerHostLoss(lambda _: silent)
    assert watch.poll(spec, None, {"edge"}) == []
    assert summary(watch.poll(spec, 100, {"edge"})) == [(Kind.HOST_LOST, "edge", 100)]
    assert watch.poll(spec, 100, {"edge"}) == []
    assert watch.is_lost
    silent.remove("edge")
    assert summary(watch.poll(spec, None, {"edge"})) == [(Kind.HOST_BACK, "edge", 100)]
    assert not watch.is_lost
