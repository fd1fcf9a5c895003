"""Restarts a running cluster one group, then one edge component, at a time, optionally from another installation.

The next step is chosen from what the cluster reports, never from a stored position, so a rollout survives failovers
and can be run again after an interruption.
"""

import asyncio
import os
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from flashblocks.actors.cluster.client import TRANSFER_S_MAX, ClusterError
from flashblocks.actors.cluster.endpoints import Group
from flashblocks.actors.cluster.inventory import ComponentProcess, Inventory
from flashblocks.actors.cluster.size import ClusterSize
from flashblocks.actors.cluster.status import NO_STATUS, Status
from flashblocks.actors.component.version import VERSION, Version
from flashblocks.actors.operations.cluster import ManagedCluster
from flashblocks.actors.operations.health import (
    IN_SYNC_S_MAX,
    check_quorum,
    group_problem,
    is_builder_switched_off,
    wait_until,
)
from flashblocks.actors.operations.host_setup import (
    HostsOutdated,
    Setup,
    check_hosts_respond,
    read_head_setup,
    wait_for_hosts,
)
from flashblocks.actors.operations.installation import INSPECT_S_MAX
from flashblocks.wire.protocol import STOP_STEPS, IncompatibleProtocol, negotiate

STEADY_S = 1.0  # also lets proxies and ingresses reconnect to a restarted group
LEADER_S_MAX = 30.0
RESTART_S_MAX = 60.0
AGENTS_S_MAX = 360.0
TRANSFER_TRIES_MAX = 3
EDGE_ORDER = ("websocket-proxy", "ingress", "rpc-node", "page")
"""Each comes after those that it connects to. The simulated L1, the batcher and Jaeger are not restarted."""


class Rollout:
    """One run of ``flashblocks rollout``, or the restarts of another operation.

    Args:
        python: The interpreter of the installation to move to, or "" to restart each component from its own.
        timeout_s: How long a restarted group or component may take to become healthy.
    """

    def __init__(self, cluster: ManagedCluster, python: str = "", timeout_s: float = IN_SYNC_S_MAX) -> None:
        self._cluster = cluster
        self._python = python
        self._timeout_s = timeout_s
        self._versions: dict[str, Version] = {}  # by installation
        self._setup: Setup | None = None  # the head's, if the rollout uses the installation of `ray up`
        self._restarted: list[str] = []  # instance names

    async def run(self) -> dict[str, Any]:
        """Restart everything and return a summary. Raises ClusterError at the first step that is unsafe or fails."""
        now = asyncio.get_running_loop().time
        started_at = now()
        await self._check_protocols({"this command": VERSION})
        await self.check_size()
        inventory = await self.inventory()
        known = (inventory.python, *(each.python for each in inventory.components))
        self._python = next((each for each in known if _is_same_installation(each, self._python)), self._python)
        groups, edge, skipped = await self._select(inventory)
        await self._prepare(inventory, groups, edge)
        try:
            await self.restart(groups, edge)
            if self._python:
                await self._adopt()
            if self._setup is not None and inventory.python in self._setup.matching:
                await self._restart_agents_and_controller()
        except ClusterError as error:
            raise ClusterError(f"{error}\n{self._describe_stop(inventory.python)}") from None
        python = self._python or inventory.python
        return {
            "name": self._cluster.endpoints().name,
            "restarted": self._restarted,
            "skipped": skipped,
            "python": python,
            "previous_python": inventory.python,
            "version": msgspec.to_builtins(self._versions.get(python)),
            "took_s": round(now() - started_at, 1),
        }

    async def restart(self, groups: Sequence[str], edge: Sequence[str]) -> list[str]:
        """Restart *groups* in a safe order and then the *edge* instances, one at a time. Return them in that order."""
        total = len(groups) + len(edge)
        waiting = list(groups)
        while waiting:
            name = await self._next_group(waiting)
            await self._restart(name, total)
            waiting.remove(name)
        for name in edge:
            await self._restart(name, total)
        return self._restarted

    async def prepare_to_stop(self, groups: Collection[str]) -> None:
        """Move leadership away from *groups*. Raises ClusterError if the chain could not continue without them."""
        await check_quorum(self._cluster, groups)
        await self._wait_for_quorum_without(groups)
        found = await self._cluster.find_leader(self._cluster.groups())
        if found is not None and found[0].name in groups:
            successor = await self._transfer_leadership(*found, next(iter(await self._successors(groups)), None))
            if successor in groups:
                raise ClusterError(f"leadership moved to {successor}, which must stop too; try again")

    async def wait_until_healthy(self, instance: str, old_pids: Mapping[str, int] | None = None) -> None:
        """Wait until *instance* is healthy and in sync, in other processes than *old_pids*."""
        problem = partial(self._problem, instance, old_pids or {})
        await wait_until(self._cluster, instance, problem, self._timeout_s, STEADY_S)

    # Before the first restart

    async def check_size(self) -> None:
        """Refuse after an interrupted `scale`: a group that is not a Raft member never becomes healthy."""
        size = msgspec.convert(await self._cluster.ask_manager("size"), ClusterSize)
        if size.joining_groups:
            raise ClusterError(
                f"only {size.voters} of the {size.groups} groups vote; first finish the interrupted scale: "
                f"`flashblocks scale --groups {size.groups}` adds the rest, and `--groups {size.voters}` removes them"
            )

    async def _select(self, inventory: Inventory) -> tuple[list[str], list[str], list[str]]:
        """Return the groups and edge components to restart, and those that an unfinished rollout has already moved."""
        components = inventory.components
        groups = [group.name for group in self._cluster.groups()]
        edge = sorted((each for each in components if each.component in EDGE_ORDER), key=_edge_position)
        names = [*groups, *(each.instance for each in edge)]
        skipped = []
        pythons = {inventory.python, *(each.python for each in components if each.instance in names)}
        if self._python and pythons != {self._python}:
            for name in names:
                is_moved = all(each.python == self._python for each in components if each.instance == name)
                if is_moved and not await self._health_problem(name):
                    skipped.append(name)
        remaining = [name for name in names if name not in skipped]
        return [name for name in remaining if name in groups], [n for n in remaining if n not in groups], skipped

    async def _prepare(self, inventory: Inventory, groups: Sequence[str], edge: Sequence[str]) -> None:
        """Refuse a rollout that cannot work, announce what clients will notice, and have the new code loaded."""
        if groups:
            await check_quorum(self._cluster, [await self._choose_group(groups)])
        wanted = {(each.host, self._python or each.python) for each in inventory.components}
        if self._python:  # also hosts that run only an agent
            wanted |= {(host, self._python) for host in self._cluster.hosts()}
        pythons = {python for _, python in wanted}
        check_hosts_respond(self._cluster)
        await self._wait_for_ray_up(pythons)
        for python in sorted(pythons):
            self._cluster.progress(f"checking {python}")
            await self._inspect(python, sorted(host for host, each in wanted if each == python))
        await self._check_protocols(self._versions)
        for kind, processes in self._cluster.endpoints().edge().items():
            if len(processes) == 1 and processes[0].name in edge:
                self._cluster.progress(f"there is only one {kind}: its clients will reconnect when it restarts")
        if not self._cluster.is_multi_host:
            for python in self._versions:
                await self._cluster.ask_manager("load", python=python)

    async def _wait_for_ray_up(self, pythons: Collection[str]) -> None:
        """If one of *pythons* is the installation of `ray up`, wait until that is the same on all hosts."""
        head = await read_head_setup(self._cluster, pythons)
        if head is None:
            return
        if not head.matching:
            if not self._python:
                self._cluster.progress(
                    "the cluster does not run from the installation of `ray up`; "
                    f"to move it there: flashblocks rollout --python {head.python}"
                )
            return
        try:
            await wait_for_hosts(self._cluster, head)
        except HostsOutdated as error:
            if not self._python:
                raise ClusterError(
                    f"{error}, so nothing was restarted. `ray monitor cluster.yaml` shows why an update failed; "
                    "mend that, and repeat `ray up` and the rollout"
                ) from None
            self._cluster.progress(f"{error}; continuing with what the hosts have")
        self._setup = head

    async def _inspect(self, python: str, hosts: Sequence[str]) -> None:
        async def inspect(host: str) -> Version:
            try:
                found = await self._cluster.ask_host(host, "inspect-installation", INSPECT_S_MAX + 10, python=python)
            except ClusterError as error:
                raise ClusterError(f"on {host}: {error}" if host else str(error)) from None
            return msgspec.convert(found, Version)

        check_hosts_respond(self._cluster)
        versions = await asyncio.gather(*map(inspect, hosts))
        if len({(each.release, each.protocol) for each in versions}) > 1:
            found = ", ".join(f"{version} on {host}" for host, version in zip(hosts, versions, strict=True))
            raise ClusterError(f"{python} differs between the hosts: {found}; install the same release on all")
        builds = {each.build for each in versions}
        if len(builds - {""}) > 1:
            found = ", ".join(f"{each.build} on {host}" for host, each in zip(hosts, versions, strict=True))
            self._cluster.progress(f"{python} has different builds of one release: {found}")
        self._versions[python] = msgspec.structs.replace(versions[0], build=builds.pop() if len(builds) == 1 else "")

    async def _check_protocols(self, versions: Mapping[str, Version]) -> None:
        """Refuse unless each of *versions*, by installation, has a protocol version in common with every component."""
        for name, status in (await self._statuses()).items():
            running = (status or NO_STATUS).version
            for installation, version in versions.items():
                try:
                    negotiate(version.protocol, installation, (running or version).protocol)
                except IncompatibleProtocol:
                    raise ClusterError(
                        f"{installation} has version {version}, which is incompatible with {running} of {name}, so "
                        f"nothing was restarted; {STOP_STEPS}"
                    ) from None

    # Order

    async def _choose_group(self, waiting: Sequence[str]) -> str:
        """Return the group to restart next: unhealthy followers first, then healthy ones, then the leader."""
        found = await self._cluster.find_leader(self._cluster.groups())
        leader = found[0].name if found is not None else None
        problems = await asyncio.gather(*(group_problem(self._cluster, name) for name in waiting))
        return min(zip(waiting, problems, strict=True), key=lambda each: (each[0] == leader, not each[1]))[0]

    async def _next_group(self, waiting: Sequence[str]) -> str:
        """Return a group that can be restarted now, transferring leadership if only the leader is left."""
        failure = ClusterError("leadership keeps returning to the last group")
        for _ in range(TRANSFER_TRIES_MAX + 1):
            name = await self._choose_group(waiting)
            await self._wait_for_quorum_without([name])
            found = await self._cluster.find_leader(self._cluster.groups())
            if found is None or found[0].name != name:
                return name
            if len(waiting) == 1:
                try:
                    await self._transfer_leadership(*found)
                except ClusterError as error:  # the leader may have failed meanwhile
                    failure = error
        raise failure

    async def _wait_for_quorum_without(self, names: Collection[str]) -> None:
        """Wait out a failover or another group's crash. Raises ClusterError if stopping *names* stays unsafe."""

        async def risk() -> str:
            try:
                await check_quorum(self._cluster, names)
            except ClusterError as error:
                return str(error)
            if await self._successors(names) or all([await group_problem(self._cluster, name) for name in names]):
                return ""
            return f"no group other than {', '.join(names)} is ready to lead"

        await wait_until(self._cluster, "the cluster", risk, LEADER_S_MAX)

    async def _successors(self, names: Collection[str]) -> list[str]:
        """Return the healthy groups other than *names* that can lead. Groups whose link was slow come last."""
        link_was_slow = {}
        for group in self._cluster.groups():
            status = await self._cluster.conductor_status(group) or NO_STATUS
            can_lead = group.name not in names and (status.active or status.readiness != "unable")
            if can_lead and not await group_problem(self._cluster, group.name):
                link_was_slow[group.name] = status.link_was_slow
        return sorted(link_was_slow, key=link_was_slow.__getitem__)

    async def _transfer_leadership(self, leader: Group, status: Status, to: str | None = None) -> str:
        self._cluster.progress(f"{leader.name}: transferring leadership")
        await self._cluster.transfer_leadership(leader, to)
        successor = await self._cluster.wait_for_successor(leader, status, time.monotonic(), TRANSFER_S_MAX)
        self._cluster.progress(f"{successor['group']} leads")
        return str(successor["group"])

    # One step

    async def _restart(self, instance: str, total: int) -> None:
        now = asyncio.get_running_loop().time
        started_at = now()
        old_pids = {each.name: each.pid for each in (await self.inventory()).components if each.instance == instance}
        self._cluster.progress(f"[{len(self._restarted) + 1}/{total}] {instance}: restarting")
        await self._cluster.ask_manager("restart", RESTART_S_MAX, names=list(old_pids), python=self._python)
        await self.wait_until_healthy(instance, old_pids)
        self._restarted.append(instance)
        self._cluster.progress(f"{instance}: healthy after {now() - started_at:.1f} s")

    async def _problem(self, instance: str, old_pids: Mapping[str, int]) -> str:
        """Return why *instance* is not yet healthy in new processes of the right version, or "" if it is."""
        try:
            components = [each for each in (await self.inventory()).components if each.instance == instance]
        except ClusterError as error:  # the controller is restarting
            return str(error)
        for each in components:
            if each.pid == old_pids.get(each.name) or not each.serving:
                return await self._describe_start(each)
        statuses = await self._statuses(instance)
        for each in components:
            found = (statuses.get(each.name) or NO_STATUS).version
            if found is not None and not self._versions.get(each.python, found).matches(found):
                return f"{each.name} runs version {found} instead of {self._versions[each.python]}"
        return await self._health_problem(instance)

    async def _describe_start(self, process: ComponentProcess) -> str:
        with suppress(ClusterError):
            if reason := await self._cluster.ask_host(process.host, "read-start-error", pid_file=process.pid_file):
                return f"{process.name} cannot start: {reason}"
        return f"{process.name} is starting"

    async def _health_problem(self, instance: str) -> str:
        if any(group.name == instance for group in self._cluster.groups()):
            return await group_problem(self._cluster, instance)
        for status in (await self._statuses(instance)).values():
            if status is None:
                return "it does not respond"
            is_ready = status.ready is not False and status.health in (None, "ready")
            if status.syncing or (not is_ready and await self._expects_flashblocks()):
                return "it has not caught up with the chain"
        return ""

    async def _expects_flashblocks(self) -> bool:
        found = await self._cluster.active_leader()
        return found is None or not await is_builder_switched_off(self._cluster, found[0])

    async def _adopt(self) -> None:
        """Make the new installation the cluster's own. On multiple hosts, this restarts the agents and controller."""
        if self._cluster.is_multi_host:
            self._cluster.progress("updating the agents and the controller")
        await self._cluster.ask_manager("adopt", RESTART_S_MAX + self._timeout_s, python=self._python)
        await self._wait_for_controller()

    async def _restart_agents_and_controller(self) -> None:
        """Make them load the code with which `ray up` has replaced theirs."""
        self._cluster.progress("restarting the agents and the controller")
        await self._cluster.ask_manager("restart-agents-and-controller", AGENTS_S_MAX)
        await self._wait_for_controller()

    async def _wait_for_controller(self) -> None:
        async def problem() -> str:
            with suppress(ClusterError):
                if (await self.inventory()).is_settled:
                    return ""
            return "it is starting"

        await wait_until(self._cluster, "the controller", problem, self._timeout_s)

    def _describe_stop(self, previous_python: str) -> str:
        done = f"after {', '.join(self._restarted)}" if self._restarted else "at its first step"
        undo = f", or roll back: flashblocks rollout --python {previous_python}"
        return (
            f"The rollout stopped {done}, and left the rest running. See the logs in "
            f"{self._cluster.endpoints().log_dir}. Run it again to continue"
            + (undo if self._python not in ("", previous_python) else "")
        )

    async def inventory(self) -> Inventory:
        """Return the cluster's components and their processes."""
        return msgspec.convert(await self._cluster.ask_manager("inventory"), Inventory)

    async def _statuses(self, only: str = "") -> dict[str, Status | None]:
        """Return the status of each component, or of those of the instance *only*, by actor name."""
        components = self._cluster.endpoints().components()
        return await self._cluster.statuses([each for each in components if only in ("", each.instance)])


def _is_same_installation(first: str, second: str) -> bool:
    """Return whether two interpreters are the same, or two of the names that one environment has for its own."""
    names = ("python", "python3", "python{}.{}".format(*sys.version_info))
    return first == second or {first, second} <= {f"{os.path.dirname(first)}/{name}" for name in names}


def _edge_position(process: ComponentProcess) -> tuple[int, str]:
    return EDGE_ORDER.index(process.component), process.instance
