"""The controller's registry of component processes, built from host reports.

The registry does no I/O: it takes reports and returns events. Components on an unreachable host count as not running.
"""

from collections.abc import Sequence
from typing import Any

import msgspec

from flashblocks.actors.cluster.plan import ComponentPlan
from flashblocks.actors.cluster.preparation import PREPARING_EVENT, event_details
from flashblocks.actors.cluster.process_registry import ProcessRegistry
from flashblocks.actors.component.startup_progress import StartupProgress


class HostReport(msgspec.Struct, frozen=True, kw_only=True):
    """An agent's report on the state of its host."""

    agent_pid: int
    delivered: bool
    order_version: int = 0  # version of the host's cluster spec; 0 if it has none for this run
    actors: dict[str, tuple[int, bool]]
    """(pid, serving) by pid file name. The pid is 0 if the process has exited."""
    preparing: dict[str, StartupProgress] = {}  # by actor name
    killed_for_memory: list[int] = []  # the pids of recent processes


class ProgressEvent(msgspec.Struct, frozen=True):
    """A state change, for the controller's log and the CLI's progress output."""

    event: str
    details: dict[str, Any]


class HostRegistry(ProcessRegistry):
    """The processes of a multi-host cluster, and the hosts that respond."""

    def __init__(self, plan: Sequence[ComponentPlan]) -> None:
        super().__init__(plan)
        self.reachable: set[str] = set()  # host addresses
        self.preparing: dict[str, StartupProgress] = {}

    def on_report(self, address: str, report: HostReport) -> list[ProgressEvent]:
        """Record a report from the host at *address* and return the resulting events."""
        events = []
        if address not in self.reachable:
            events.append(ProgressEvent("host-answers", {"address": address}))
        self.reachable.add(address)
        for each in self.plan:
            if each.host == address:
                events += self._update_component(each, report)
        for name, progress in report.preparing.items():
            if self.preparing.get(name) != progress:
                self.preparing[name] = progress
                events.append(ProgressEvent(PREPARING_EVENT, event_details(name, progress)))
        return events

    def _update_component(self, each: ComponentPlan, report: HostReport) -> list[ProgressEvent]:
        events = []
        pid, serving = report.actors.get(each.pid_file_name, (0, False))
        name = each.actor_name
        before = self.pids.get(name, 0)
        was_serving = name in self.serving
        self.record(name, pid, serving=serving, killed_for_memory=report.killed_for_memory)
        if was_serving and pid != before:
            events.append(ProgressEvent("component-ended", {"component": name, "pid": before, "host": each.host}))
        if serving and (not was_serving or pid != before):
            events.append(ProgressEvent("component-up", {"component": name, "pid": pid, "host": each.host}))
        return events

    def on_unreachable(self, address: str, reason: str) -> list[ProgressEvent]:
        """Record that the host at *address* did not respond, and return the resulting events."""
        for each in self.plan:
            if each.host == address:
                self.record(each.actor_name, 0)
        if address not in self.reachable:
            return []
        self.reachable.discard(address)
        return [ProgressEvent("host-silent", {"address": address, "error": reason})]
