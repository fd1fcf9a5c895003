"""The events of lost hosts. The controller notices them, and an agent notices the loss of the controller's own."""

import time
from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass

from flashblocks.actors.cluster.plan import ComponentPlan
from flashblocks.actors.hosts.spec import ClusterSpec
from flashblocks.tracing.events import Event, Kind

RESPONDS_AGAIN = "it responds again"
POLL_S = 1.0
SILENT_POLLS_MIN = 10
"""Longer than an agent's restart. Polls are counted, not seconds, so that the observer's own pause loses no host."""


@dataclass
class _Host:
    responded_at: float
    agent_pid: int
    silent_polls: int = 0
    is_lost: bool = False


class HostLosses:
    """Turns responses, and their absence, into events. Times are Unix seconds."""

    def __init__(self) -> None:
        self._hosts: dict[str, _Host] = {}
        self._pending: list[Event] = []

    def on_response(self, address: str, now: float, agent_pid: int = 0) -> None:
        """Record that a host has responded. Only such a host can be lost."""
        if (host := self._hosts.get(address)) is not None and host.is_lost:
            self._pending.append(Event(Kind.HOST_BACK, address, host.responded_at, now, RESPONDS_AGAIN))
        elif host is not None and agent_pid and host.agent_pid not in (0, agent_pid):
            self._pending.append(Event(Kind.RESTART, f"{address}/agent", host.responded_at, now, "a new process"))
        self._hosts[address] = _Host(now, agent_pid)

    def poll(self, roles: Mapping[str, Sequence[str]], now: float) -> list[Event]:
        """Return the new events. *roles* says what runs on each host that still belongs to the cluster."""
        events = self._pending
        self._pending = []
        self._hosts = {address: host for address, host in self._hosts.items() if address in roles}
        for address, host in self._hosts.items():
            host.silent_polls += 1
            if host.silent_polls == SILENT_POLLS_MIN:
                host.is_lost = True
                events.append(_loss(address, roles[address], host.responded_at, now))
        return events


class ControllerHostLoss:
    """An agent's watch for the loss of the hosts on which the controller can run.

    *find_silent* returns those of them that do not respond, to one agent of the cluster, and nothing to the others.
    """

    def __init__(self, find_silent: Callable[[ClusterSpec], set[str]]) -> None:
        self._find_silent = find_silent
        self._lost_at: dict[str, float] = {}

    @property
    def is_lost(self) -> bool:
        """Whether this agent has reported such a host as lost, and not yet as back."""
        return bool(self._lost_at)

    def poll(self, spec: ClusterSpec, silent_since: float | None, alive: Set[str]) -> list[Event]:
        """Return the new events, given since when the controller is silent, and the hosts that it last saw *alive*."""
        if silent_since is None and not self._lost_at:
            return []
        silent = self._find_silent(spec)
        now = time.time()
        events = [
            Event(Kind.HOST_BACK, address, self._lost_at.pop(address), now, RESPONDS_AGAIN)
            for address in sorted(self._lost_at.keys() - silent)
            if address in spec.placement.keepers
        ]
        self._lost_at = {address: at for address, at in self._lost_at.items() if address in silent}
        if silent_since is not None:
            roles = roles_by_host(spec, spec.plan())
            for address in sorted((silent & alive) - self._lost_at.keys()):
                self._lost_at[address] = silent_since
                events.append(_loss(address, roles.get(address, ()), silent_since, now))
        return events


def _loss(address: str, roles: Sequence[str], responded_at: float, now: float) -> Event:
    return Event(Kind.HOST_LOST, address, responded_at, now, f"it runs {', '.join(roles)}, and does not respond")


def head_of(spec: ClusterSpec) -> str:
    """Return the address of Ray's head."""
    return spec.ray_address.rpartition(":")[0]


def roles_by_host(spec: ClusterSpec, plan: Sequence[ComponentPlan]) -> dict[str, list[str]]:
    """Return what runs on each host."""
    roles = {head_of(spec): ["Ray's head"]}
    for host, instance in sorted({(each.host, each.instance) for each in plan}):
        roles.setdefault(host, []).append(instance)
    return roles
