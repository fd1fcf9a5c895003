"""A snapshot of a cluster: the status of every component, queried concurrently over HTTP."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from typing import Any

from flashblocks.actors.cluster.client import ClusterClient, iter_components, select_leader
from flashblocks.cli.lag import behind_clock_s, with_lag

MULTI_HOST_KEYS = ("hosts", "keeper", "listens", "remarks", "ray_address")
RECENT_UPGRADE_S = 3600
GOOD = "good"
DEGRADED = "middling"
BAD = "bad"
_HEALTH_VALUES = {
    GOOD: {"", "healthy", "ready", "ok", "serving", "200"},
    DEGRADED: {"partial", "syncing", "catching up", "206"},
}


async def take_snapshot(target: ClusterClient, endpoints: Mapping[str, Any]) -> dict[str, Any]:
    """Return the endpoints with the leader and each component's ``status`` (None if it does not respond)."""
    statuses = await asyncio.gather(
        *(target.status(url, component) for _, component, _, url in iter_components(endpoints))
    )
    responses = iter(statuses)
    groups = [
        {
            "name": group["name"],
            "actors": {component: {**entry, "status": next(responses)} for component, entry in group["actors"].items()},
        }
        for group in endpoints["groups"]
    ]
    rest = {
        key: [{**entry, "status": next(responses)} for entry in endpoints[key]]
        for key in ("proxies", "rpc_nodes", "ingress")
    }
    leader = leader_of(groups)
    return {
        "name": endpoints["name"],
        "chain_id": endpoints["chain_id"],
        "page": endpoints.get("page"),
        "leader": leader,
        "behind_clock_s": behind_clock_s(groups, endpoints.get("block_time_s", 0), time.time()),
        "groups": with_lag(groups, None if leader is None else leader["group"]),
        **rest,
        "data_dir": endpoints["data_dir"],
        **{key: endpoints[key] for key in MULTI_HOST_KEYS if key in endpoints},
    }


async def take_snapshot_and_close(target: ClusterClient, endpoints: Mapping[str, Any]) -> dict[str, Any]:
    """Take one snapshot, then close *target*."""
    try:
        return await take_snapshot(target, endpoints)
    finally:
        await target.close()


def leader_of(groups: list[dict[str, Any]]) -> dict[str, Any] | None:
    """Return the leader among *groups*, whose entries include statuses, or None if there is no leader."""
    return leader_entry(select_leader((group, group["actors"].get("conductor", {}).get("status")) for group in groups))


def leader_entry(found: tuple[dict[str, Any], dict[str, Any]] | None) -> dict[str, Any] | None:
    """Convert a (group, conductor status) pair to ``{group, epoch, active}``. None stays None."""
    if found is None:
        return None
    group, status = found
    return {"group": group["name"], "epoch": status.get("epoch") or 0, "active": bool(status.get("active"))}


def describe_upgrades(snapshot: Mapping[str, Any], now: float) -> str:
    """Describe the network upgrades that the leader reports as upcoming or activated in the last hour."""
    leader = (snapshot["leader"] or {}).get("group")
    conductors = [group["actors"].get("conductor") or {} for group in snapshot["groups"] if group["name"] == leader]
    schedule = "".join((each["status"] or {}).get("forks", "") for each in conductors if "status" in each)
    times = {fork: float(time) for fork, _, time in (each.partition(" ") for each in schedule.split(", ")) if time}
    return ", ".join(
        f"{fork} begins in {time - now:.0f} s" if time > now else f"{fork} began {now - time:.0f} s ago"
        for fork, time in times.items()
        if time > now - RECENT_UPGRADE_S
    )


def role(status: Mapping[str, Any]) -> str:
    """Return a component's reported role (leader, follower, non-voter, sequencer), or "" if it has none."""
    if status.get("role") == "follower" and status.get("raft", {}).get("voter") is False:
        return "non-voter"
    return str(status.get("role") or "")


def health(status: Mapping[str, Any]) -> str:
    """Return a component's health as it reports it, or "" if it reports none."""
    if status.get("syncing") and status.get("health") in ("ok", "ready", "not ready"):
        return "syncing"
    if "health" in status:
        return str(status["health"])
    for key, good, bad in (("healthy", "healthy", "unhealthy"), ("ready", "ready", "not ready")):
        if key in status:
            return good if status[key] else bad
    return ""


def health_grade(status: Mapping[str, Any]) -> str:
    """Classify a component's health as `GOOD`, `DEGRADED` or `BAD`."""
    word = health(status).lower()
    return next((each for each, words in _HEALTH_VALUES.items() if word in words), BAD)
