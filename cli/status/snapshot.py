"""A snapshot of a cluster: the status of every component, queried concurrently over HTTP."""

import time
from typing import Any

import msgspec

from flashblocks.actors.cluster.client import ClusterClient, select_leader
from flashblocks.actors.cluster.endpoints import Endpoints, Group
from flashblocks.actors.cluster.status import Status

RECENT_UPGRADE_S = 3600
GOOD = "good"
DEGRADED = "middling"
BAD = "bad"
_HEALTH_VALUES = {
    GOOD: {"", "healthy", "ready", "ok", "serving", "200"},
    DEGRADED: {"partial", "syncing", "catching up", "206"},
}


class Snapshot(msgspec.Struct, frozen=True):
    """A cluster's endpoints, and its components' statuses by actor name; None for those that do not respond."""

    endpoints: Endpoints
    statuses: dict[str, Status | None]
    taken_at: float  # Unix time

    def status(self, group: Group, component: str) -> Status | None:
        """Return the status of a group's component, or None if it does not respond or the group lacks it."""
        return self.statuses.get(f"{group.name}/{component}")

    @property
    def leader(self) -> tuple[Group, Status] | None:
        """The leader's group and the status of its conductor, or None if there is no leader."""
        return select_leader((group, self.status(group, "conductor")) for group in self.endpoints.groups)

    @property
    def leading_group(self) -> Group | None:
        """The leader's group, or None if there is no leader."""
        return leader[0] if (leader := self.leader) else None

    @property
    def is_sequencing(self) -> bool:
        """Whether there is a leader, and its op-node is sequencing."""
        return (leader := self.leader) is not None and leader[1].active

    @property
    def has_responding_proxy(self) -> bool:
        """Whether any websocket-proxy responded."""
        return any(self.statuses[f"{each.name}/websocket-proxy"] for each in self.endpoints.proxies)


async def take_snapshot(target: ClusterClient, endpoints: Endpoints) -> Snapshot:
    """Query the status of every component in *endpoints*."""
    return Snapshot(endpoints, await target.statuses(endpoints.components()), time.time())


async def take_snapshot_and_close(target: ClusterClient, endpoints: Endpoints) -> Snapshot:
    """Take one snapshot, then close *target*."""
    try:
        return await take_snapshot(target, endpoints)
    finally:
        await target.close()


def leader_entry(group: Group, status: Status) -> dict[str, Any]:
    """Return the JSON object that describes a leader, given the status of its conductor."""
    return {"group": group.name, "epoch": status.epoch, "active": status.active}


def describe_upgrades(snapshot: Snapshot, now: float) -> str:
    """Describe the network upgrades that the leader reports as upcoming or activated in the last hour."""
    schedule = leader[1].forks if (leader := snapshot.leader) else ""
    times = {fork: float(time) for fork, _, time in (each.partition(" ") for each in schedule.split(", ")) if time}
    return ", ".join(
        f"{fork} begins in {time - now:.0f} s" if time > now else f"{fork} began {now - time:.0f} s ago"
        for fork, time in times.items()
        if time > now - RECENT_UPGRADE_S
    )


def role(status: Status) -> str:
    """Return a component's reported role (leader, follower, non-voter, sequencer), or "" if it has none."""
    return "non-voter" if status.role == "follower" and not status.raft.voter else status.role


def health(status: Status) -> str:
    """Return a component's health as it reports it, or "" if it reports none."""
    if status.syncing and status.health in ("ok", "ready", "not ready"):
        return "syncing"
    if status.health is not None:
        return str(status.health)
    for is_good, good, bad in ((status.healthy, "healthy", "unhealthy"), (status.ready, "ready", "not ready")):
        if is_good is not None:
            return good if is_good else bad
    return ""


def health_grade(status: Status) -> str:
    """Classify a component's health as `GOOD`, `DEGRADED` or `BAD`."""
    word = health(status).lower()
    return next((each for each, words in _HEALTH_VALUES.items() if word in words), BAD)
