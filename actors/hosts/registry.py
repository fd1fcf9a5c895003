"""The controller's registry of component processes, built from host reports.

The registry does no I/O: it takes reports and returns events. Components on an unreachable host count as not running.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from flashblocks.actors.cluster.plan import ComponentPlan
from flashblocks.actors.cluster.preparation import PREPARING_EVENT, event_details
from flashblocks.actors.cluster.restarts import RestartCounter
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


class ProcessRegistry:
    """The pids, restart counts and serving states of the components in a plan."""

    def __init__(self, plan: Sequence[ComponentPlan]) -> None:
        self.pids: dict[str, int] = {}  # by actor name; 0 if not running or its host is unreachable
        self.restarts = RestartCounter()
        self.serving: set[str] = set()
        self.reachable: set[str] = set()  # host addresses
        self._plan = plan
        self.preparing: dict[str, StartupProgress] = {}
        self._last_pids: dict[str, int] = {}  # the last nonzero pid of each actor

    @property
    def all_serving(self) -> bool:
        """Whether every component is serving."""
        return len(self.serving) == len(self._plan)

    @property
    def all_reported(self) -> bool:
        """Whether every component has a recorded pid, even if that is 0."""
        return len(self.pids) == len(self._plan)

    def set_plan(self, plan: Sequence[ComponentPlan]) -> None:
        """Replace the plan, and forget the components that it no longer has."""
        self._plan = plan
        for name in self.pids.keys() - {each.actor_name for each in plan}:
            self.serving.discard(name)
            self.restarts.forget(name)
            for by_name in (self.pids, self._last_pids):
                by_name.pop(name, None)

    def on_report(self, address: str, report: HostReport) -> list[ProgressEvent]:
        """Record a report from the host at *address* and return the resulting events."""
        events = []
        if address not in self.reachable:
            events.append(ProgressEvent("host-answers", {"address": address}))
        self.reachable.add(address)
        for each in self._plan:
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
        before = self.pids.get(each.actor_name, 0)
        if pid != before and name in self.serving:
            self.serving.discard(name)
            events.append(ProgressEvent("component-ended", {"component": name, "pid": before, "host": each.host}))
        if pid:
            if (last := self._last_pids.get(name, pid)) != pid:
                self.restarts.record(name, out_of_memory=last in report.killed_for_memory)
            self._last_pids[name] = pid
        self.pids[name] = pid
        if serving and name not in self.serving:
            self.serving.add(name)
            events.append(ProgressEvent("component-up", {"component": name, "pid": pid, "host": each.host}))
        return events

    def on_unreachable(self, address: str, reason: str) -> list[ProgressEvent]:
        """Record that the host at *address* did not respond, and return the resulting events."""
        for each in self._plan:
            if each.host == address:
                self.pids[each.actor_name] = 0
                self.serving.discard(each.actor_name)
        if address not in self.reachable:
            return []
        self.reachable.discard(address)
        return [ProgressEvent("host-silent", {"address": address, "error": reason})]
