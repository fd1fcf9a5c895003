"""The process registry emits one event for each component start, component exit and host outage."""

import msgspec

from flashblocks.actors.cluster.plan import Addresses, ComponentPlan
from flashblocks.actors.cluster.process_registry import Restarts
from flashblocks.actors.hosts.registry import HostRegistry, HostReport


def component(name: str, host: str) -> ComponentPlan:
    return ComponentPlan(component=name, instance="g", group=0, settings={}, addresses=Addresses(), host=host)


PLAN = [component("conductor", "a"), component("builder", "a"), component("ingress", "b")]


def report(**actors: tuple[int, bool]) -> HostReport:
    return HostReport(agent_pid=1, delivered=True, actors={f"g.{name}": found for name, found in actors.items()})


def serving_registry() -> HostRegistry:
    registry = HostRegistry(PLAN)
    registry.on_report("a", report(conductor=(10, True), builder=(11, True)))
    registry.on_report("b", report(ingress=(12, True)))
    return registry


def summarize(emitted: list) -> list[str]:  # type: ignore[type-arg]
    return [" ".join([each.event, str(each.details.get("component", each.details.get("address")))]) for each in emitted]


def test_start_emits_one_event_per_component() -> None:
    registry = HostRegistry(PLAN)
    assert summarize(registry.on_report("a", report(conductor=(10, False)))) == ["host-answers a"]
    assert summarize(registry.on_report("a", report(conductor=(10, True), builder=(11, True)))) == [
        "component-up g/conductor",
        "component-up g/builder",
    ]
    assert not registry.all_reported
    assert summarize(registry.on_report("b", report(ingress=(12, True)))) == [
        "host-answers b",
        "component-up g/ingress",
    ]
    assert registry.all_reported
    assert registry.all_serving
    assert registry.restarts == {}


def test_unchanged_report_emits_nothing() -> None:
    assert serving_registry().on_report("b", report(ingress=(12, True))) == []


def test_restart_is_counted_when_component_returns() -> None:
    registry = serving_registry()
    assert summarize(registry.on_report("b", report(ingress=(0, False)))) == ["component-ended g/ingress"]
    assert registry.pids["g/ingress"] == 0
    assert not registry.all_serving
    assert registry.on_report("b", report(ingress=(13, False))) == []
    assert summarize(registry.on_report("b", report(ingress=(13, True)))) == ["component-up g/ingress"]
    assert registry.restarts["g/ingress"].restarts == 1


def test_detects_restart_between_two_reports() -> None:
    registry = serving_registry()
    assert summarize(registry.on_report("b", report(ingress=(13, True)))) == [
        "component-ended g/ingress",
        "component-up g/ingress",
    ]
    assert registry.restarts["g/ingress"].restarts == 1


def test_restarts_are_counted_by_cause() -> None:
    registry = serving_registry()
    registry.expect_restart(["g/ingress"])
    registry.on_report("b", report(ingress=(13, True)))
    registry.on_report("b", msgspec.structs.replace(report(ingress=(14, True)), killed_for_memory=[13]))
    assert registry.restarts == {"g/ingress": Restarts(2, planned_restarts=1, out_of_memory_kills=1)}


def test_unreachable_host_is_reported_once_and_its_pids_cleared() -> None:
    registry = serving_registry()
    assert summarize(registry.on_unreachable("a", "gone")) == ["host-silent a"]
    assert registry.on_unreachable("a", "gone") == []
    assert registry.pids["g/conductor"] == registry.pids["g/builder"] == 0
    assert registry.reachable == {"b"}


def test_same_pid_after_partition_is_not_a_restart() -> None:
    registry = serving_registry()
    registry.on_unreachable("a", "cut off")
    emitted = registry.on_report("a", report(conductor=(10, True), builder=(20, True)))
    assert summarize(emitted) == ["host-answers a", "component-up g/conductor", "component-up g/builder"]
    assert registry.restarts == {"g/builder": Restarts(1)}
