"""Changes the number of groups, proxies and rpc-nodes of a running cluster.

Every step compares the cluster with the target and can be repeated, so another run finishes an interrupted one. New
components start first, and the highest-numbered ones leave last. The Raft membership changes one group at a time.

The stored size counts the groups that are being added or removed as `joining_groups`. It is never more than one voter
away from the Raft membership, so a conductor that falls back on its configured peers cannot form a second quorum.
"""

import asyncio
from collections.abc import Awaitable, Callable, Set
from functools import partial
from typing import Any, NamedTuple

import msgspec

from flashblocks.actors.cluster.client import HTTP_OK, ClusterError
from flashblocks.actors.cluster.endpoints import Group, Process
from flashblocks.actors.cluster.placement_warnings import describe_placement
from flashblocks.actors.cluster.quorum import read_voters
from flashblocks.actors.cluster.size import ClusterSize
from flashblocks.actors.cluster.status import Status
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.operations.cluster import ManagedCluster
from flashblocks.actors.operations.health import check_quorum, group_problem, wait_until
from flashblocks.conductor.proposals import LEADERSHIP_LOST, NOT_LEADER
from flashblocks.wire.suffrage import CHANGE_TIMED_OUT, DIAL_FAILED, VOTER

STEP_S_MAX = 60.0
LEADER_S_MAX = 10.0
RESIZE_S_MAX = 180.0
CHANGE_S_MAX = 15.0  # the leader dials the member, waits for it to be in sync, and waits for the commit
TRANSIENT_REJECTIONS = ("try again", "no majority", NOT_LEADER, LEADERSHIP_LOST, DIAL_FAILED, CHANGE_TIMED_OUT)
"""Parts of the messages with which a leader rejects a membership change that may succeed later."""


class Leader(NamedTuple):
    """The leader's group, its conductor's status, and the Raft members according to it."""

    group: Group
    status: Status
    members: set[str]
    voters: set[str]

    @property
    def connected(self) -> set[str]:
        """The leader and the members to which it has a link."""
        return {self.group.name, *(self.status.raft.connected or ())}


def group_names(count: int) -> list[str]:
    """Return the names of the groups of a cluster that has *count*."""
    return [f"sequencer-{index}" for index in range(count)]


def removal_risk(voters: Set[str], connected: Set[str], leaving: Set[str]) -> str:
    """Return why the *voters* that are not *leaving* would have no quorum, or "" if they would have one."""
    remaining = voters - leaving
    quorum = len(remaining) // 2 + 1
    if len(remaining & connected) >= quorum:
        return ""
    return (
        f"removing {', '.join(sorted(leaving))} would cost the quorum: the chain would need {quorum} of its "
        f"{len(remaining)} voters, and would have {len(remaining & connected)}; "
        f"first bring back {', '.join(sorted(remaining - connected))}"
    )


async def scale(cluster: ManagedCluster, counts: dict[str, int], sync_timeout_s: float) -> dict[str, Any]:
    """Give the cluster the *counts* of `groups`, `proxies` and `rpc_nodes` that are named, and describe the result.

    Raises:
        ClusterError: If a count is invalid, the chain is halted, a step would cost the quorum, the leader rejects
            a change, or a component is not ready in time.
    """
    before = msgspec.convert(await cluster.ask_manager("size"), ClusterSize)
    target = msgspec.structs.replace(before, **counts, **({"joining_groups": 0} if "groups" in counts else {}))
    scaler = _Scaler(cluster, before, target, sync_timeout_s)
    await cluster.ask_manager("resize", size=msgspec.to_builtins(target), dry_run=True)
    if counts:
        await _refuse_halted_chain(cluster)
    if "groups" in counts:
        await scaler.check_groups()
    await scaler.start_new_components()
    if "groups" in counts:
        await scaler.add_voters()
        await scaler.remove_members()
    for kind in ("proxies", "rpc_nodes"):
        if kind in counts:
            await scaler.wait_for_edge(kind)
    await scaler.resize(target)
    if counts:
        for line in describe_placement(cluster.endpoints(), group_names(target.voters)):
            cluster.progress(line)
    voters = await _count_voters(cluster, target)
    return {
        **msgspec.structs.asdict(target),
        "joining_groups": max(0, target.groups - voters),
        "voters": voters,
        "unfinished": target.joining_groups > 0,
        "before": msgspec.structs.asdict(before),
    }


async def _refuse_halted_chain(cluster: ManagedCluster) -> None:
    found = await cluster.find_leader(cluster.groups())
    if found is not None and not found[1].active and found[1].is_switched_off:
        raise ClusterError(
            "the chain is halted, so new components could not become ready; resume it as `flashblocks status` shows"
        )


async def _count_voters(cluster: ManagedCluster, size: ClusterSize) -> int:
    """Return the number of voters according to Raft, or according to the stored *size* if no conductor responds."""
    found = await cluster.best_informed_conductor()
    return len(await read_voters(cluster, [found[0]] if found else [])) or size.voters


class _Scaler:
    def __init__(self, cluster: ManagedCluster, size: ClusterSize, target: ClusterSize, sync_timeout_s: float) -> None:
        self._cluster = cluster
        self._size = size
        self._target = target
        self._sync_timeout_s = sync_timeout_s
        self._staying = group_names(target.groups)
        self._leaving = group_names(size.groups)[target.groups :]

    async def resize(self, size: ClusterSize) -> None:
        """Have the manager start, stop and notify components, and wait until ``endpoints.json`` shows the result."""
        if size != self._size:
            self._report(await self._cluster.ask_manager("resize", RESIZE_S_MAX, size=msgspec.to_builtins(size)))
            self._size = size
        await wait_until(self._cluster, "the cluster", self._endpoints_problem, RESIZE_S_MAX)

    def _report(self, resized: dict[str, list[str]]) -> None:
        for line in resized["remarks"]:
            self._cluster.progress(line)
        for key, text in (("started", "starting"), ("stopped", "stopped; its data is deleted")):
            for instance in resized[key]:
                self._cluster.progress(f"{instance}: {text}")

    async def _endpoints_problem(self) -> str:
        endpoints = self._cluster.endpoints()
        counts = (len(endpoints.groups), len(endpoints.proxies), len(endpoints.rpc_nodes))
        is_current = counts == (self._size.groups, self._size.proxies, self._size.rpc_nodes)
        return "" if is_current else "the new processes have not started"

    async def check_groups(self) -> None:
        """Refuse, before anything changes, if there is no quorum now or there would be none afterwards."""
        try:
            await self._cluster.wait_for_leader(LEADER_S_MAX)
        except ClusterError:
            await check_quorum(self._cluster)
            raise
        await self._with_leader("the cluster", self._refuse_risky_removal)

    async def _refuse_risky_removal(self, leader: Leader) -> str:
        if risk := removal_risk(leader.voters, leader.connected, set(self._leaving)):
            raise _Refused(risk)
        return ""

    async def start_new_components(self) -> None:
        """Start what the target has and the cluster lacks. New groups are not members yet."""
        size, target = self._size, self._target
        groups = max(size.groups, target.groups)
        await self.resize(
            ClusterSize(
                groups=groups,
                joining_groups=groups - size.voters,
                proxies=max(size.proxies, target.proxies),
                rpc_nodes=max(size.rpc_nodes, target.rpc_nodes),
            )
        )

    # Adding groups

    async def add_voters(self) -> None:
        """Add the staying groups that do not vote as non-voters, and promote each once it could lead."""
        non_voters: list[str] = []

        async def find_non_voters(leader: Leader) -> str:
            non_voters[:] = [name for name in self._staying if name not in leader.voters]
            return ""

        await self._with_leader("the cluster", find_non_voters)
        for name in non_voters:
            add = partial(self._add_member, name, "conductor_addServerAsNonvoter")
            await self._with_leader(name, add, max(STEP_S_MAX, self._sync_timeout_s))  # it is still starting
            self._cluster.progress(f"{name}: syncing as a non-voting member")
        for count, name in enumerate(self._staying, start=1):
            if name in non_voters:
                await self._wait_until_ready(name, partial(self._promotion_problem, name))
                await self._with_leader(name, partial(self._add_member, name, "conductor_addServerAsVoter"))
                self._cluster.progress(f"{name}: in sync, and now a voter")
            if count > self._size.voters:
                await self._configure_voters(count)

    async def _add_member(self, name: str, method: str, leader: Leader) -> str:
        if name not in (*leader.status.raft_peers, *leader.status.raft_joining_peers):
            return "the leader has not learned its address"
        await self._change_membership(leader, method, name, self._group(name).conductor.raft)
        return ""

    async def _promotion_problem(self, name: str) -> str:
        """Return why the group could not lead: it is not in sync, or a running proxy or ingress does not know it."""
        cluster = self._cluster
        actors = self._group(name).actors
        if problem := await group_problem(cluster, name):
            heads = await asyncio.gather(*(cluster.head(actors[each].rpc) for each in ("builder", "fallback-el")))
            return problem + (f" (at block {min(head or 0 for head in heads)})" if any(heads) else "")
        index = self._staying.index(name)
        for proxy in cluster.endpoints().proxies:
            status = await cluster.status(proxy.http, "websocket-proxy")
            if status is not None and not any(each.connected for each in status.upstreams[index : index + 1]):
                return f"{proxy.name} has not connected to it"
        for ingress in cluster.endpoints().ingress:
            status = await cluster.status(ingress.http)
            if status is not None and actors["builder"].rpc not in status.targets:
                return f"{ingress.name} has not learned its address"
        return ""

    async def _configure_voters(self, count: int) -> None:
        """Record the voters in the stored size and the conductors' settings, for a conductor that loses its disk."""
        await self.resize(msgspec.structs.replace(self._size, joining_groups=self._size.groups - count))

    # Removing groups

    async def remove_members(self) -> None:
        """Remove the leaving groups from the Raft cluster. They keep running until the last `resize`."""
        if self._leaving:
            await self._with_leader("the cluster", self._remove_next_member)
            await self._configure_voters(self._target.groups)
            await wait_until(self._cluster, "the cluster", self._configuration_problem, STEP_S_MAX)

    async def _remove_next_member(self, leader: Leader) -> str:
        members = leader.members.intersection(self._leaving)
        if not members:
            return ""
        if risk := removal_risk(leader.voters, leader.connected, members):
            return risk
        if leader.group.name in members:
            return await self._transfer_to_staying_group(leader)
        name = max(members, key=lambda each: (each not in leader.connected, each))  # a dead voter first
        await self._configure_voters(min(self._size.voters, max(map(group_names(self._size.groups).index, members))))
        await self._change_membership(leader, "conductor_removeServer", name)
        self._cluster.progress(f"{name}: no longer a member")
        return f"{name} has just been removed"

    async def _transfer_to_staying_group(self, leader: Leader) -> str:
        statuses = {name: status for name in self._staying if (status := await self._conductor_status(name))}
        for name in sorted(statuses, key=lambda name: statuses[name].link_was_slow):
            if not statuses[name].switches and not await group_problem(self._cluster, name):
                await self._cluster.transfer_leadership(leader.group, name)
                self._cluster.progress(f"{leader.group.name}: transferred leadership to {name}")
                return "leadership has just moved"
        return f"{leader.group.name} leads, and none of the remaining groups is healthy, in sync and not paused"

    async def _configuration_problem(self) -> str:
        """Return which conductor still expects its op-node to have the peers that are about to stop."""
        for name in self._staying:
            status = await self._conductor_status(name)
            if status is not None and status.raft_peers != self._staying:
                return f"{name} has not learned the new size"
        return ""

    # Proxies and rpc-nodes

    async def wait_for_edge(self, kind: str) -> None:
        """Wait until the `proxies` or `rpc_nodes` of the target are ready, before any other is stopped."""
        processes: list[Process] = getattr(self._cluster.endpoints(), kind)
        for entry in processes[: getattr(self._target, kind)]:
            await self._wait_until_ready(entry.name, partial(self._edge_problem, entry.http))
            self._cluster.progress(f"{entry.name}: ready")

    async def _edge_problem(self, url: str) -> str:
        try:
            code, body = await self._cluster.client(url).get("/readyz")
        except RpcNoResponse:
            return "it does not respond"
        return "" if code == HTTP_OK else f"it reports: {body.decode(errors='replace').strip()}"

    # Steps

    async def _wait_until_ready(self, name: str, problem: Callable[[], Awaitable[str]]) -> None:
        try:
            await wait_until(self._cluster, name, problem, self._sync_timeout_s)
        except ClusterError as error:
            raise ClusterError(f"{error}; it keeps running, and the same command continues from here") from None

    async def _with_leader(
        self, what: str, step: Callable[[Leader], Awaitable[str]], timeout_s: float = STEP_S_MAX
    ) -> None:
        """Repeat *step* with the current leader until it returns no problem. The leader may fail at any moment."""

        async def attempt() -> str:
            try:
                leader = await self._find_leader()
                return "there is no leader" if leader is None else await step(leader)
            except _Refused:
                raise
            except (RpcRejected, RpcNoResponse, ClusterError) as error:
                return str(error)

        await wait_until(self._cluster, what, attempt, timeout_s)

    async def _find_leader(self) -> Leader | None:
        found = await self._cluster.find_leader(self._cluster.groups())
        if found is None or found[1].raft.role != "leader":
            return None
        group, status = found
        membership = await self._cluster.client(group.conductor.rpc).call("conductor_clusterMembership")
        servers = membership["servers"]
        voters = {server["id"] for server in servers if server["suffrage"] == VOTER}
        return Leader(group, status, {server["id"] for server in servers}, voters)

    async def _change_membership(self, leader: Leader, method: str, *params: str) -> None:
        conductor = self._cluster.client(leader.group.conductor.rpc)
        try:
            await conductor.call(method, *params, 0, timeout_s=CHANGE_S_MAX)
        except RpcRejected as error:
            if any(text in error.message for text in TRANSIENT_REJECTIONS):
                raise
            raise _Refused(f"{leader.group.name} rejected {method} for {params[0]}: {error.message}") from None

    def _group(self, name: str) -> Group:
        return next(group for group in self._cluster.groups() if group.name == name)

    async def _conductor_status(self, name: str) -> Status | None:
        return await self._cluster.conductor_status(self._group(name))


class _Refused(ClusterError):
    """A step is not attempted again, because only the operator can remove the cause."""
