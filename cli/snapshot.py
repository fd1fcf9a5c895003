"""One look at a whole cluster: what every component says of itself, asked over HTTP at the same time."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from typing import Any

from flashblocks.chaos.target import ClusterClient, select_leader

MULTI_HOST_KEYS = ("hosts", "keeper", "listens", "remarks", "ray_address")
# Where each component of a group answers `flashblocks_status` (rollup-boost: its engine port wants a JWT).
STATUS_ADDRESS_KEYS = {
    "op-node": "rpc",
    "conductor": "rpc",
    "rollup-boost": "debug",
    "builder": "rpc",
    "fallback-el": "rpc",
}
RECENT_UPGRADE_S = 3600
GOOD, DEGRADED, BAD = "good", "middling", "bad"
_HEALTH_VALUES = {
    GOOD: {"", "healthy", "ready", "ok", "serving", "200"},
    DEGRADED: {"partial", "syncing", "catching up", "206"},
}


async def take_snapshot(target: ClusterClient, endpoints: Mapping[str, Any]) -> dict[str, Any]:
    """The endpoints with a ``status`` beside every component (None where it does not answer), and the leader."""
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
    return {
        "name": endpoints["name"],
        "chain_id": endpoints["chain_id"],
        "page": endpoints.get("page"),
        "leader": leader_of(groups),
        "groups": groups,
        **rest,
        "data_dir": endpoints["data_dir"],
        **{key: endpoints[key] for key in MULTI_HOST_KEYS if key in endpoints},
    }


async def take_snapshot_and_close(target: ClusterClient, endpoints: Mapping[str, Any]) -> dict[str, Any]:
    """One look, after which *target* is closed."""
    try:
        return await take_snapshot(target, endpoints)
    finally:
        await target.close()


def iter_components(endpoints: Mapping[str, Any]) -> Iterator[tuple[str, str, Mapping[str, Any], str]]:
    """Every component as (instance, component, entry, url of its status), groups first, in a fixed order."""
    for group in endpoints["groups"]:
        for component, entry in group["actors"].items():
            # On many hosts rollup-boost's own doors are on its host's loopback; there it has one for looking only.
            yield group["name"], component, entry, entry.get("metrics") or entry[STATUS_ADDRESS_KEYS[component]]
    kinds = {"proxies": "websocket-proxy", "rpc_nodes": "rpc-node", "ingress": "ingress"}
    for key, component in kinds.items():
        for entry in endpoints[key]:
            yield entry["name"], component, entry, entry["http"]


def leader_of(groups: list[dict[str, Any]]) -> dict[str, Any] | None:
    """The leader among *groups* that have their statuses, None while there is none."""
    return leader_entry(select_leader((group, group["actors"].get("conductor", {}).get("status")) for group in groups))


def leader_entry(found: tuple[dict[str, Any], dict[str, Any]] | None) -> dict[str, Any] | None:
    """``{group, epoch, active}`` of a leading group and its conductor's status."""
    if found is None:
        return None
    group, status = found
    return {"group": group["name"], "epoch": status.get("epoch") or 0, "active": bool(status.get("active"))}


def describe_upgrades(snapshot: Mapping[str, Any], now: float) -> str:
    """Which rules the chain changes to, by its leader, and in how long, or did in the last hour; else empty."""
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
    """What a component says it is at the moment: leader, follower, sequencer; empty for most."""
    return str(status.get("role") or "")


def health(status: Mapping[str, Any]) -> str:
    """How it says it is, in its own word."""
    if "health" in status:
        return str(status["health"])
    for key, good, bad in (("healthy", "healthy", "unhealthy"), ("ready", "ready", "not ready")):
        if key in status:
            return good if status[key] else bad
    return ""


def health_grade(status: Mapping[str, Any]) -> str:
    """What is to be thought of that word: `GOOD`, `MIDDLING` or `BAD`."""
    word = health(status).lower()
    return next((each for each, words in _HEALTH_VALUES.items() if word in words), BAD)
