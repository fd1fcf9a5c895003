"""Finds the component that keeps a chain from advancing, and that component's own reason, for ``up`` and ``status``."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
import orjson

from flashblocks.actors.cluster.client import POLL_S, ClusterClient
from flashblocks.actors.cluster.endpoints import Group
from flashblocks.actors.cluster.plan import LOG_DIRECTORY
from flashblocks.actors.cluster.quorum import read_voters
from flashblocks.actors.cluster.status import NO_STATUS, Status
from flashblocks.actors.component.host_health import describe_full_disks, with_host_problems
from flashblocks.cli.status.lag import format_duration
from flashblocks.cli.status.snapshot import Snapshot
from flashblocks.conductor.health import ROLLUP_BOOST_HEALTHY, ROLLUP_BOOST_PARTIAL, UnhealthyReason
from flashblocks.tracing.logs import summarize_event

STALL_S_MIN = 5.0
"""How much longer than a block time the chain may stand still before it counts as not advancing."""
WARNING_AGE_S_MAX = 60.0
LOG_TAIL_BYTES = 1 << 16
BLOCK_PATH = ("fallback-el", "rollup-boost", "op-node", "conductor")
"""The components that a block needs. Each depends on those before it."""
NOT_BLOCKING = (
    "healthy",
    "chain_stalled",
    "no_progress",
    "rollup_boost_partial",
    "disk_slow",
    "link_slow",
    "starved",
    "edge_unreachable",
)
NO_RESPONSE = "it does not respond"


class Blocker(msgspec.Struct, frozen=True):
    """A component such as ``sequencer-0/op-node``, what is wrong with it, and its latest warning or error, if any."""

    component: str
    reason: str
    logged: str = ""

    def __str__(self) -> str:
        return f"{self.component}: {self.reason}" + (f"; it logged: {self.logged}" if self.logged else "")


async def find_voters(cluster: ClusterClient, snapshot: Snapshot) -> list[str] | None:
    """Return the Raft voters according to the leader, or else another conductor; None if no conductor responds."""
    responding = [group for group in snapshot.endpoints.groups if snapshot.status(group, "conductor") is not None]
    return (
        sorted(await read_voters(cluster, sorted(responding, key=lambda each: each != snapshot.leading_group))) or None
    )


async def is_advancing(cluster: ClusterClient, snapshot: Snapshot) -> bool:
    """Return whether the leader of the snapshot, or a successor, adds a flashblock or a block in time."""
    now = asyncio.get_running_loop().time
    deadline = now() + snapshot.endpoints.block_time_s + STALL_S_MIN
    lowest = _position(snapshot.leader)
    while now() < deadline:
        found = await cluster.find_leader(snapshot.endpoints.groups)
        if found is not None and found[1].sealed is None:  # op-conductor does not report the chain's position
            found = found[0], await cluster.status(found[0].actors["op-node"].rpc, "op-node") or NO_STATUS
        if (position := _position(found)) is not None:
            if lowest is not None and position > lowest:
                return True
            lowest = position  # it is lower after a rewind
        await asyncio.sleep(POLL_S)
    return False


def _position(leader: tuple[Group, Status] | None) -> tuple[int, int, int] | None:
    status = NO_STATUS if leader is None else leader[1]
    if status.number is None:
        return None
    return status.sealed or 0, status.number, status.index or 0


def find_blocker(snapshot: Snapshot, voters: list[str] | None, now: float) -> Blocker:
    """Return the likeliest reason why the cluster in *snapshot* publishes nothing. *now* is the Unix time."""
    endpoints = snapshot.endpoints
    if (group := snapshot.leading_group) is None:
        group, component, reason = _without_leader(snapshot, voters or [each.name for each in endpoints.groups])
    else:
        component, reason = next(_problems_of_leader(snapshot, group, now), ("", ""))
        if not component and not snapshot.has_responding_proxy:
            return Blocker(endpoints.proxies[0].name, NO_RESPONSE, _last_error(snapshot, "websocket-proxy", 0))
        if not component:
            component = next((each for each in BLOCK_PATH if _warning(snapshot, group, each)), "conductor")
            reason = "its group leads, but builds no block"
    if snapshot.status(group, component) is None:
        logged = _last_error(snapshot, component, endpoints.groups.index(group))
    else:
        logged = _warning(snapshot, group, component)
    return Blocker(f"{group.name}/{component}", reason, logged)


def describe_blocker(blocker: Blocker, data_dir: str) -> str:
    """Format *blocker* with this host's problems. Overload is named only if it can explain the symptom."""
    if blocker.reason == NO_RESPONSE and not blocker.logged:
        return with_host_problems(str(blocker), data_dir)
    return "; ".join([str(blocker), *describe_full_disks(data_dir)])


def _without_leader(snapshot: Snapshot, voters: list[str]) -> tuple[Group, str, str]:
    """Return the group, the component and the reason that keep Raft from electing a leader."""
    quorum = len(voters) // 2 + 1
    need = f"a leader needs {quorum} of the voters {', '.join(voters)}"
    groups = {group.name: group for group in snapshot.endpoints.groups}
    members = [groups[name] for name in voters if name in groups] or list(groups.values())
    rafts = [(group, status.raft) for group in members if (status := snapshot.status(group, "conductor"))]
    for group, raft in rafts:
        if raft.fault:
            return group, "conductor", f"its Raft member has stopped: {raft.fault}"
    silent = [group for group in members if snapshot.status(group, "conductor") is None]
    if silent and (len(rafts) < quorum or any(raft.rejoining for _, raft in rafts)):
        return silent[0], "conductor", NO_RESPONSE if not rafts else f"{NO_RESPONSE}, and {need}"
    for group, raft in rafts:
        missing = [
            name for name in voters if name not in (group.name, *(voters if raft.connected is None else raft.connected))
        ]
        if len(voters) - len(missing) < quorum:
            return group, "conductor", f"it has no Raft link to {', '.join(missing)}, and {need}"
    for group, raft in rafts:
        if raft.rejoining:
            return group, "conductor", f"its disk is new or was lost, so it cannot vote yet, and {need}"
    return members[0], "conductor", "no leader has been elected yet"


def _problems_of_leader(snapshot: Snapshot, group: Group, now: float) -> Iterator[tuple[str, str]]:
    """Yield (component, reason) for the problems of the leading group, causes before their effects."""
    for component in BLOCK_PATH:
        if component in group.actors and snapshot.status(group, component) is None:
            yield component, NO_RESPONSE
    client, boost, op_node, conductor = (snapshot.status(group, component) or NO_STATUS for component in BLOCK_PATH)
    sealed = conductor.sealed
    if client.health not in (None, "ok"):
        yield "fallback-el", f"its store has failed: {client.health}"
    if sealed is not None and client.number is not None and client.number < sealed - 1:
        yield "fallback-el", f"it is at block {client.number}, and must first reach the sealed block {sealed}"
    if sealed is not None and (op_node.number or 0) > sealed + 1:
        yield "op-node", f"it is at block {op_node.number}, and must first rewind to the sealed block {sealed}"
    if (ahead_s := (op_node.timestamp or 0) - op_node.clock_offset_s - now) > STALL_S_MIN:
        yield "op-node", f"its last block is {format_duration(ahead_s)} ahead of the clock, and the next is not due"
    if boost.health not in (None, ROLLUP_BOOST_HEALTHY, ROLLUP_BOOST_PARTIAL):
        if not _warning(snapshot, group, "op-node"):  # a stalled chain makes every rollup-boost unhealthy
            yield "rollup-boost", boost.health_detail
    elif (health := str(conductor.health or "healthy")) not in NOT_BLOCKING:
        known = UnhealthyReason.__members__.get(health.upper())
        yield "conductor", health if known is None else f"{known.value} ({health})"


def _warning(snapshot: Snapshot, group: Group, component: str) -> str:
    warning = (snapshot.status(group, component) or NO_STATUS).last_warning
    return warning.text if warning and warning.age_s <= WARNING_AGE_S_MAX else ""


def _last_error(snapshot: Snapshot, component: str, index: int) -> str:
    """Return the recent error with which a component that does not respond ended, if its log is on this host."""
    path = Path(snapshot.endpoints.data_dir, LOG_DIRECTORY, f"{component}-{index}.jsonl")
    with suppress(OSError), path.open("rb") as file:
        if time.time() - path.stat().st_mtime <= WARNING_AGE_S_MAX:
            file.seek(max(0, path.stat().st_size - LOG_TAIL_BYTES))
            for line in reversed(file.read().splitlines()):
                with suppress(orjson.JSONDecodeError):
                    if (event := orjson.loads(line))["level"] == "error":
                        return summarize_event(event)
                    if event["event"] == "serving":
                        break
    return ""
