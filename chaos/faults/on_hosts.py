"""Faults that each affected host applies itself, in a process that also ends them: see `fault_holder`."""

import asyncio
import math
import os
import secrets
import threading
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from flashblocks.actors.cluster.endpoints import read_endpoints
from flashblocks.actors.cluster.fault_holder import PREPARE_S_MAX, HolderGone, ask_at, ask_holder
from flashblocks.actors.cluster.ports import can_listen
from flashblocks.actors.cluster.reaper import identify_process
from flashblocks.actors.cluster.undo import Undo
from flashblocks.actors.component import real_time as time
from flashblocks.actors.hosts.fault_requests import LIFT_S_MAX, NOT_ALLOWED, forwarder_socket
from flashblocks.actors.hosts.signalling import connected_cluster, record_remote_fault
from flashblocks.chaos.faults.process import Fault
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import DrillError, DrillTarget
from flashblocks.wire.jwt import bearer_header

THIS_MACHINE = ""
"""The host of every process of a single-machine cluster."""
FAULT_ID_BITS = 63
LOST_POLL_S = 1.0


class HostLost(DrillError):
    """The controller cannot reach a host."""


class HostFault(Fault):
    """The entry `name` of `HOST_FAULTS`, with its arguments for each host. A subclass sets `kind` and `victims`.

    No host applies the fault before all have accepted it. With `seconds`, each also ends it by itself.
    """

    has_slow_setup = True  # each holder is a new interpreter
    skips_lost_hosts = False
    """Whether the other hosts apply the fault if one is lost. Otherwise that is an error."""

    def __init__(
        self, target: DrillTarget, name: str, arguments: Mapping[str, dict[str, Any]], seconds: float | None = None
    ) -> None:
        self._target = target
        self._name = name
        self._arguments = arguments
        self._hosts = list(arguments)  # without the skipped ones
        self._seconds = None if seconds is None else float(seconds)
        self._endpoints = str(target.endpoints_path.absolute())
        self._id = secrets.randbits(FAULT_ID_BITS)
        self._due_at = math.inf
        self._waits_for_moment = False
        self._release = Undo()

    async def start_holders(self) -> None:
        """Start the holders, unless they run. Raises DrillError if a host refuses or does not respond."""
        if self._release.armed_call:
            return
        if reason := host_faults_skip_reason(self._target):
            raise DrillError(reason)
        self._release.arm(lift_on_hosts, self._endpoints, self._id, list(self._arguments))
        token = bearer_header(self._target.secret(), time.time()).get("Authorization", "")
        common = {"name": self._name, "waits_for_moment": self._waits_for_moment}
        requests = {host: {**common, "arguments": own} for host, own in self._arguments.items()}
        results = await _ask_all(self._endpoints, self._id, "prepare", requests, token)
        if self.skips_lost_hosts:
            self._hosts = [host for host in self._hosts if not isinstance(results[host], HostLost)]
        _raise_first_error({host: results[host] for host in self._hosts})

    async def prepare(self) -> None:
        """Start the holders, and wait once for the moment of a fault that chooses it, as a crash does."""
        await self.start_holders()
        if self._waits_for_moment:
            self._waits_for_moment = False
            _raise_first_error(await _ask_all(self._endpoints, self._id, "wait", {host: {} for host in self._hosts}))

    async def inject(self) -> None:
        """Apply the fault on all hosts at once. Raises DrillError if one fails."""
        await self.prepare()
        self._due_at = time.host_monotonic() + (self._seconds or math.inf)
        requests = {host: {"seconds": self._seconds} for host in self._hosts}
        _raise_first_error(await _ask_all(self._endpoints, self._id, "inject", requests))

    async def lift(self) -> None:
        """Undo the fault. A host that does not respond does that by itself. Raises DrillError if it ended early."""
        if not self._release.armed_call:
            return
        is_early = time.host_monotonic() < self._due_at
        results = await _ask_all(self._endpoints, self._id, "lift", {host: {} for host in self._arguments})
        self._release.dismiss()
        gone = (host for host in self._hosts if isinstance(results[host], HolderGone) or not results[host])
        if hosts := [host for host in gone if is_early or results[host] is False]:
            raise DrillError(
                f"the fault ({self.kind}) ended early on {', '.join(hosts) or 'this machine'}: the process that held "
                "it was killed, its rules were removed, or the host lost its connection to this machine"
            )

    def abandon(self) -> None:
        """Undo the fault."""
        self._release.run()

    def whole_undo(self) -> Undo:
        """Return what undoes the fault on all hosts."""
        return self._release


class DelegatedFault(HostFault):
    """Stands for `fault`, of which each host creates and applies its own part: the one for `actor_names`."""

    def __init__(
        self, target: DrillTarget, fault: Fault, name: str, seconds: float | None = None, **arguments: Any
    ) -> None:
        hosts = {entry.actor_name: entry.process.host for entry in target.endpoints().components()}
        parts: dict[str, dict[str, Any]] = {}
        for actor_name in (f"{victim.group}/{victim.actor}" for victim in fault.victims):
            parts.setdefault(hosts[actor_name], {"actor_names": [], **arguments})["actor_names"].append(actor_name)
        super().__init__(target, name, parts, seconds)
        self.kind = fault.kind
        self.victims = fault.victims
        self.hold_s = fault.hold_s
        self._waits_for_moment = type(fault).prepare is not Fault.prepare
        self.has_slow_setup = not self._waits_for_moment
        self._fault = fault

    async def inject(self) -> None:
        """Apply the fault, and record its time for the failover's trace."""
        for group in {victim.group for victim in self.victims}:
            record_remote_fault(group)
        await super().inject()

    def has_ended(self) -> bool:
        """Return whether the fault has lost its effect."""
        return self._fault.has_ended()

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until the victims have recovered."""
        return await self._fault.recovered(run)


def can_delegate(target: DrillTarget) -> bool:
    """Return whether this process is connected to hosts that accept faults."""
    return target.endpoints().allows_faults and bool(connected_cluster())


def own_hosts(hosts: Iterable[str]) -> list[str]:
    """Return the hosts that this process runs on."""
    return [host for host in hosts if host == THIS_MACHINE or can_listen(host, 0)]


def host_faults_skip_reason(target: DrillTarget) -> str | None:
    """Return why the cluster's hosts would refuse every `HostFault`, or None."""
    endpoints = target.endpoints()
    return NOT_ALLOWED if endpoints.hosts and not endpoints.allows_faults else None


def lift_on_hosts(endpoints: str, fault_id: int, hosts: list[str]) -> None:
    """Lift a fault on the hosts that respond. The caller's thread may have a running event loop."""
    thread = threading.Thread(
        target=time.run, args=[_ask_all(endpoints, fault_id, "lift", {host: {} for host in hosts})]
    )
    thread.start()
    thread.join()


async def _ask_all(
    endpoints: str, fault_id: int, step: str, requests: Mapping[str, dict[str, Any]], token: str = ""
) -> dict[str, Any]:
    """Return each host's result or error."""

    async def ask(host: str, arguments: dict[str, Any]) -> Any:
        if host == THIS_MACHINE:
            return await ask_holder(Path(endpoints), fault_id, step, arguments, identify_process(os.getpid()))
        request = {"fault_id": fault_id, "arguments": arguments, "token": token}
        timeout_s = LIFT_S_MAX if step == "lift" else PREPARE_S_MAX
        asking = asyncio.create_task(ask_at(forwarder_socket(Path(endpoints)), host, step, request, timeout_s))
        try:
            while not (await asyncio.wait([asking], timeout=LOST_POLL_S))[0]:
                _reject_lost(Path(endpoints), host)
            if asking.exception() is not None:
                _reject_lost(Path(endpoints), host)
            return asking.result()
        finally:
            asking.cancel()

    results = await asyncio.gather(*(ask(*request) for request in requests.items()), return_exceptions=True)
    return dict(zip(requests, results, strict=True))


def _reject_lost(path: Path, host: str) -> None:
    endpoints = read_endpoints(path)
    if endpoints is not None and any(each.address == host and not each.alive for each in endpoints.hosts):
        raise HostLost(f"the host {host} is down; see `flashblocks status`")


def _raise_first_error(results: Mapping[str, Any]) -> None:
    for host, result in results.items():
        if isinstance(result, BaseException):
            raise DrillError(str(result) if host in str(result) else f"{host}: {result}")
