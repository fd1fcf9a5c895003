"""Finds the component that keeps a chain from advancing, and that component's own reason, for ``up`` and ``status``."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import orjson

from flashblocks.actors.cluster.client import POLL_S, ClusterClient, Group, select_leader
from flashblocks.actors.cluster.plan import LOG_DIRECTORY
from flashblocks.actors.component.host_health import describe_full_disks, with_host_problems
from flashblocks.actors.operations.health import read_voters
from flashblocks.cli.lag import format_duration
from flashblocks.conductor.health import ROLLUP_BOOST_HEALTHY, ROLLUP_BOOST_PARTIAL, UnhealthyReason
from flashblocks.tracing.logs import summarize_event

STALL_S_MIN = 5.0
"""How much longer than a block time the chain may stand still before it counts as not advancing."""
WARNING_AGE_S_MAX = 60.0
LOG_TAIL_BYTES = 1 << 16
BLOCK_PATH = ("fallback-el", "rollup-boost", "op-node", "conductor")
"""The components that a block needs. Each depends on those before it."""
NOT_BLOCKING = ("healthy", "chain_stalled", "no_progress", "rollup_boost_partial", "disk_slow")
NO_RESPONSE = "it does not respond"

Snapshot = Mapping[str, Any]


class Blocker(msgspec.Struct, frozen=True):
    """A component such as ``sequencer-0/op-node``, what is wrong with it, and its latest warning or error, if any."""

    component: str
    reason: str
    logged: str = ""

    def __str__(self) -> str:
        return f"{self.component}: {self.reason}" + (f"; it logged: {self.logged}" if self.logged else "")


async def find_voters(cluster: ClusterClient, snapshot: Snapshot) -> list[str] | None:
    """Return the Raft voters according to the leader, or else another conductor; None if no conductor responds."""
    leader = (snapshot["leader"] or {}).get("group")
    responding = [group for group in snapshot["groups"] if _status(group, "conductor") is not None]
    return sorted(await read_voters(cluster, sorted(responding, key=lambda each: each["name"] != leader))) or None


async def is_advancing(cluster: ClusterClient, snapshot: Snapshot, block_time_s: float) -> bool:
    """Return whether the leader of the snapshot, or a successor, adds a flashblock or a block in time."""
    now = asyncio.get_running_loop().time
    deadline = now() + block_time_s + STALL_S_MIN
    lowest = _position(select_leader((group, _status(group, "conductor")) for group in snapshot["groups"]))
    while now() < deadline:
        found = await cluster.find_leader(snapshot["groups"])
        if found is not None and "sealed" not in found[1]:  # op-conductor does not report the chain's position
            found = found[0], await cluster.status(found[0]["actors"]["op-node"]["rpc"], "op-node") or {}
        if (position := _position(found)) is not None:
            if lowest is not None and position > lowest:
                return True
            lowest = position  # it is lower after a rewind
        await asyncio.sleep(POLL_S)
    return False


def _position(leader: tuple[Group, Mapping[str, Any]] | None) -> tuple[int, int, int] | None:
    status = {} if leader is None else leader[1]
    if status.get("number") is None:
        return None
    return status.get("sealed", 0), status["number"], status.get("index") or 0


def find_blocker(snapshot: Snapshot, voters: list[str] | None, now: float) -> Blocker:
    """Return the likeliest reason why the cluster in *snapshot* publishes nothing. *now* is the Unix time."""
    groups = {group["name"]: group for group in snapshot["groups"]}
    if snapshot["leader"] is None:
        group, component, reason = _without_leader(groups, voters or list(groups))
    else:
        group = groups[snapshot["leader"]["group"]]
        component, reason = next(_problems_of_leader(group, now), ("", ""))
        silent_proxies = [each["name"] for each in snapshot["proxies"] if each["status"] is None]
        if not component and len(silent_proxies) == len(snapshot["proxies"]):
            return Blocker(silent_proxies[0], NO_RESPONSE, _last_error(snapshot, "websocket-proxy", 0))
        if not component:
            component = next((each for each in BLOCK_PATH if _warning(group, each)), "conductor")
            reason = "its group leads, but builds no block"
    if _status(group, component) is None:
        logged = _last_error(snapshot, component, list(groups).index(group["name"]))
    else:
        logged = _warning(group, component)
    return Blocker(f"{group['name']}/{component}", reason, logged)


def describe_blocker(blocker: Blocker, data_dir: str) -> str:
    """Format *blocker* with this host's problems. Overload is named only if it can explain the symptom."""
    if blocker.reason == NO_RESPONSE and not blocker.logged:
        return with_host_problems(str(blocker), data_dir)
    return "; ".join([str(blocker), *describe_full_disks(data_dir)])


def _without_leader(groups: Mapping[str, Group], voters: list[str]) -> tuple[Group, str, str]:
    """Return the group, the component and the reason that keep Raft from electing a leader."""
    quorum = len(voters) // 2 + 1
    need = f"a leader needs {quorum} of the voters {', '.join(voters)}"
    members = [groups[name] for name in voters if name in groups] or list(groups.values())
    rafts = [(group, status.get("raft", {})) for group in members if (status := _status(group, "conductor"))]
    for group, raft in rafts:
        if raft.get("fault"):
            return group, "conductor", f"its Raft member has stopped: {raft['fault']}"
    silent = [group for group in members if _status(group, "conductor") is None]
    if silent and (len(rafts) < quorum or any(raft.get("rejoining") for _, raft in rafts)):
        return silent[0], "conductor", NO_RESPONSE if not rafts else f"{NO_RESPONSE}, and {need}"
    for group, raft in rafts:
        missing = [name for name in voters if name not in (group["name"], *raft.get("connected", voters))]
        if len(voters) - len(missing) < quorum:
            return group, "conductor", f"it has no Raft link to {', '.join(missing)}, and {need}"
    for group, raft in rafts:
        if raft.get("rejoining"):
            return group, "conductor", f"its disk is new or was lost, so it cannot vote yet, and {need}"
    return members[0], "conductor", "no leader has been elected yet"


def _problems_of_leader(group: Group, now: float) -> Iterator[tuple[str, str]]:
    """Yield (component, reason) for the problems of the leading group, causes before their effects."""
    for component in BLOCK_PATH:
        if component in group["actors"] and _status(group, component) is None:
            yield component, NO_RESPONSE
    client, boost, op_node, conductor = (_status(group, component) or {} for component in BLOCK_PATH)
    sealed = conductor.get("sealed")
    if client.get("health", "ok") != "ok":
        yield "fallback-el", f"its store has failed: {client['health']}"
    if sealed is not None and client.get("number", sealed) < sealed - 1:
        yield "fallback-el", f"it is at block {client['number']}, and must first reach the sealed block {sealed}"
    if sealed is not None and (op_node.get("number") or 0) > sealed + 1:
        yield "op-node", f"it is at block {op_node['number']}, and must first rewind to the sealed block {sealed}"
    if (ahead_s := (op_node.get("timestamp") or 0) - op_node.get("clock_offset_s", 0) - now) > STALL_S_MIN:
        yield "op-node", f"its last block is {format_duration(ahead_s)} ahead of the clock, and the next is not due"
    if boost.get("health", ROLLUP_BOOST_HEALTHY) not in (ROLLUP_BOOST_HEALTHY, ROLLUP_BOOST_PARTIAL):
        if not _warning(group, "op-node"):  # a stalled chain makes every rollup-boost unhealthy
            yield "rollup-boost", str(boost["health_detail"])
    elif (health := conductor.get("health", "healthy")) not in NOT_BLOCKING:
        known = UnhealthyReason.__members__.get(health.upper())
        yield "conductor", health if known is None else f"{known.value} ({health})"


def _status(group: Group, component: str) -> dict[str, Any] | None:
    status: dict[str, Any] | None = group["actors"].get(component, {}).get("status")
    return status


def _warning(group: Group, component: str) -> str:
    warning = (_status(group, component) or {}).get("last_warning")
    return str(warning["text"]) if warning and warning["age_s"] <= WARNING_AGE_S_MAX else ""


def _last_error(snapshot: Snapshot, component: str, index: int) -> str:
    """Return the recent error with which a component that does not respond ended, if its log is on this host."""
    path = Path(snapshot["data_dir"], LOG_DIRECTORY, f"{component}-{index}.jsonl")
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
