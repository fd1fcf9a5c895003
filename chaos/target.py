"""The cluster that a drill runs on: a cluster client that also waits for recovery and reads the chain."""

import asyncio
import copy
from collections.abc import Callable, Collection, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, Self

import msgspec

from flashblocks.actors.cluster.catch_up import CatchUpDeadline
from flashblocks.actors.cluster.client import POLL_S, ClusterClient, ClusterError
from flashblocks.actors.cluster.endpoints import ComponentEntry, Endpoints, Group
from flashblocks.actors.cluster.run_directory import PID_FILES_DIRECTORY
from flashblocks.actors.cluster.status import NO_STATUS
from flashblocks.actors.component import real_time as time
from flashblocks.actors.hosts.fault_requests import find_silent_agents
from flashblocks.actors.hosts.remote_signals import is_remote_pid
from flashblocks.actors.hosts.signalling import has_ended
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.excuses import Excuses
from flashblocks.chaos.fault_reporter import FaultReporter
from flashblocks.chaos.history import ObservedBlock, parse_sealed_block
from flashblocks.chaos.hosts import describe_instances

CONCURRENT_BLOCK_READS = 8
HEALTHY_S_MIN = 1.0
"""How long a cluster must stay healthy to count as such, because `ray.kill` returns before the actor has died."""
HEALTH_POLL_S = 0.25

DrillError = ClusterError
"""A drill could not be run or completed, because of the cluster or of the drill's own options."""


class HostDown(DrillError):
    """A fault was aimed at a host that is lost or powered off."""


class DrillTarget(ClusterClient):
    """Client of the cluster that a drill injects faults into."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.excuses = Excuses()
        self._omitted: Collection[str] = ()

    @cached_property
    def pid_dir(self) -> Path:
        """The directory of the pid files, which record the processes that a fault may signal on this machine."""
        return self.endpoints_path.with_name(PID_FILES_DIRECTORY)

    @cached_property
    def fault_reporter(self) -> FaultReporter:
        """Delivers the spans of the faults that are injected through this client."""
        return FaultReporter(self)

    async def close(self) -> None:
        """Deliver the remaining spans of faults, and close every connection."""
        try:
            await self.fault_reporter.flush()
        finally:
            await super().close()

    def without(self, instances: Collection[str]) -> Self:
        """Return a client with the same connections that does not ask these groups and edge components."""
        view = copy.copy(self) if instances else self
        view._omitted = {*self._omitted, *instances}
        return view

    def endpoints(self) -> Endpoints:
        """Return the current contents of endpoints.json. Raises ClusterError if it cannot be read."""
        found = super().endpoints()
        lists = {key: getattr(found, key) for key in ("groups", "proxies", "rpc_nodes", "ingress")}
        kept = {key: [each for each in entries if each.name not in self._omitted] for key, entries in lists.items()}
        return msgspec.structs.replace(found, **kept)

    def hosts_of(self, instances: Collection[str]) -> dict[str, str]:
        """Return the host of each of these instances, which is empty on one machine."""
        return {
            each.instance: each.process.host for each in self.endpoints().components() if each.instance in instances
        }

    async def find_lost(self, among: Collection[str] | None = None, *, asks_agents: bool = False) -> set[str]:
        """Return the instances on the hosts that the controller cannot reach, and on which no component responds.

        The controller needs 5 s to notice. A caller that `asks_agents` learns of a silent host without it.
        """
        endpoints = self.endpoints()
        hosts = [host for host in endpoints.hosts if among is None or not set(among).isdisjoint(host.instances)]
        silent = {host.address for host in hosts if not host.alive}
        if asks_agents:
            silent |= await find_silent_agents(self.endpoints_path, [host.address for host in hosts if host.alive])
        entries = [each for each in endpoints.components() if each.process.host in silent]
        statuses = await self.statuses(entries)
        silent -= {each.process.host for each in entries if statuses[each.actor_name] is not None}
        return {each.instance for each in entries if each.process.host in silent}

    async def find_down(self) -> set[str]:
        """Return the instances on lost hosts, and those that may be down and do not respond or are not in sync."""
        entries = [each for each in self.endpoints().components() if each.instance in self.excuses.may_be_down]
        down, statuses = await asyncio.gather(self.find_lost(), self.statuses(entries))
        down |= {each.instance for each in entries if statuses[each.actor_name] is None}
        others = self.without(down)
        named = [group for group in others.groups() if group.name in self.excuses.may_be_down]
        return down | {group.name for group in named if not await others.is_in_sync(group)}

    async def find_unhealthy(self) -> set[str]:
        """Return the groups whose conductors report a problem."""
        return {group.name for group in self.groups() if await self._health_problem(group)}

    async def _health_problem(self, group: Group) -> str | int | None:
        health = (await self.conductor_status(group) or NO_STATUS).health  # an external conductor gives no reason
        return None if health == "healthy" else health

    async def reject_lost(self, instances: Collection[str]) -> None:
        """Raise HostDown if one of these instances is on a lost host."""
        if lost := await self.find_lost(instances, asks_agents=True):
            names = describe_instances(self.hosts_of(lost))
            raise HostDown(f"cannot reach {names}: the host is down; choose another target, as from `followers()`")

    def rpc_url(self) -> str:
        """Return the URL of the first rpc-node. Raises DrillError if there is none."""
        if (rpc := self.endpoints().rpc) is None:
            raise DrillError("the cluster has no rpc-node; start it with --rpc-nodes 1")
        return rpc.http

    async def wait_for_actor(self, group: str, actor: str, old_pid: int, timeout_s: float) -> int:
        """Wait until an actor runs under a pid other than `old_pid` and its group is in sync. Return the new pid.

        For an edge component, `group` is the instance, such as ``proxy-0``, which only has to respond. Return 0 if
        `excuses` covers the instance.
        """
        deadline = CatchUpDeadline(self, timeout_s)
        while not await deadline.has_expired():
            if group in self.excuses.may_be_down or self.excuses.select(await self.find_lost([group])):
                return 0
            (entry,) = self._components([f"{group}/{actor}"])
            if entry.process.pid not in (0, old_pid) and await self._has_recovered(entry):
                return entry.process.pid
            await asyncio.sleep(2 * POLL_S)
        raise DrillError(f"{group}/{actor} (pid {old_pid}) is not running and in sync after {timeout_s:.0f} s")

    async def _has_recovered(self, entry: ComponentEntry) -> bool:
        group = next((one for one in self.groups() if one.name == entry.instance), None)
        return await self.component_status(entry) is not None if group is None else await self.is_in_sync(group)

    def _components(self, actor_names: Sequence[str]) -> list[ComponentEntry]:
        entries = {each.actor_name: each for each in self.endpoints().components()}
        if removed := [name for name in actor_names if name not in entries]:
            raise DrillError(f"the cluster no longer has {removed[0]}; see `flashblocks status`")
        return [entries[name] for name in actor_names]

    async def wait_for_processes(self, actor_names: Sequence[str], timeout_s: float) -> list[ComponentEntry]:
        """Wait until these actors have a process, as one that is restarting has not, and return their entries."""
        deadline = time.monotonic() + timeout_s
        while True:
            found = self._components(actor_names)
            missing = [each.actor_name for each in found if has_ended(self.pid_dir, each.process.pid)]
            if not missing:
                return found
            await self.reject_lost({each.instance for each in found})
            if time.monotonic() > deadline:
                raise DrillError(f"{missing[0]} is not running after {timeout_s:.0f} s")
            await asyncio.sleep(POLL_S)

    async def wait_for_groups(self, timeout_s: float) -> None:
        """Wait until every group is running and in sync. Raises DrillError after `timeout_s` without progress."""
        deadline = CatchUpDeadline(self, timeout_s)
        while behind := [group.name for group in self.groups() if not await self.is_in_sync(group)]:
            if await deadline.has_expired():
                raise DrillError(f"{', '.join(behind)}: not in sync after {timeout_s:.0f} s; see `flashblocks status`")
            await asyncio.sleep(POLL_S)

    async def wait_until_healthy(
        self, timeout_s: float, other_problems: Callable[[], list[str]] = list, *, ignores_down: bool = False
    ) -> None:
        """Wait until there has been no problem for `HEALTHY_S_MIN`. Raises DrillError as `wait_for_groups` does.

        With `ignores_down`, the instances that `excuses` covers are no problem.
        """
        healthy_since = time.monotonic()
        deadline = CatchUpDeadline(self, timeout_s)
        while True:
            asked_at = time.monotonic()
            down = self.excuses.select(await self.find_down()) if ignores_down else ()
            if problems := other_problems() or await self.without(down)._problems():
                healthy_since = time.monotonic()
                if await deadline.has_expired():
                    raise DrillError(
                        f"not healthy after {timeout_s:.0f} s: {', '.join(problems)}; see `flashblocks status`"
                    )
            elif asked_at - healthy_since >= HEALTHY_S_MIN:
                return
            await asyncio.sleep(HEALTH_POLL_S)

    async def is_healthy(self) -> bool:
        """Return whether the cluster has no problem at this moment."""
        return not await self._problems()

    async def _problems(self) -> list[str]:
        """Describe what keeps the cluster from being healthy."""
        problems = [] if await self.active_leader() is not None else ["no leader is sequencing"]
        endpoints = self.endpoints()
        for group in endpoints.groups:
            if not await self.is_in_sync(group):
                problems.append(f"{group.name} is not in sync")
            elif group.name not in self.excuses.may_be_unhealthy and (health := await self._health_problem(group)):
                problems.append(f"{group.name} is unhealthy ({health})")
        for component, processes in endpoints.edge().items():
            for entry in processes:
                if await self.status(entry.http, component) is None:
                    problems.append(f"{entry.name} is not responding")
        return problems

    async def read_blocks(self, source: str, url: str, first: int, last: int) -> list[ObservedBlock]:
        """Read blocks `first` to `last`, inclusive, from one node. Raises DrillError if a block is unavailable."""
        blocks: list[ObservedBlock] = []
        for start in range(first, last + 1, CONCURRENT_BLOCK_READS):
            numbers = range(start, min(start + CONCURRENT_BLOCK_READS, last + 1))
            try:
                responses = await asyncio.gather(
                    *(self.client(url).call("eth_getBlockByNumber", hex(n), False, timeout_s=10.0) for n in numbers)
                )
            except (RpcRejected, RpcNoResponse) as error:
                raise DrillError(f"failed to read blocks from {source}, starting at {start}: {error}") from None
            for number, response in zip(numbers, responses, strict=True):
                if response is None:
                    raise DrillError(f"{source} at {url} does not have block {number}")
                blocks.append(parse_sealed_block(source, response))
        return blocks


def remote_hosts_skip_reason(target: DrillTarget) -> str | None:
    """Return a skip reason if the cluster has processes on other hosts, whose files and sockets are out of reach."""
    pids = [actor.pid for group in target.groups() for actor in group.actors.values()]
    if any(is_remote_pid(pid) for pid in pids):
        return "the drill needs local access to files or sockets, but the cluster's processes run on other hosts"
    return None
