"""Waits until `ray up` has given every host the head's installation. `ray up` returns when only the head has it."""

import asyncio
from collections.abc import Collection

import msgspec

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.operations.cluster import ManagedCluster

UPDATE_S_MAX = 600.0
POLL_S = 2.0
PROGRESS_PERIOD_S = 10.0


class Setup(msgspec.Struct, frozen=True, kw_only=True):
    """What cluster-setup.sh has installed on a host."""

    is_managed: bool  # whether `ray up` sets this host up
    python: str
    matching: list[str]  # those of the interpreters in question that belong to this installation
    tree: str  # the hash of the source tree; empty until the package is completely installed

    def lacks(self, head: Setup) -> bool:
        """Return whether `ray up` has yet to install what *head* has."""
        return self.is_managed and self.tree != head.tree


class HostsOutdated(ClusterError):
    """Some hosts have not got the head's installation in time."""


def check_hosts_respond(cluster: ManagedCluster) -> None:
    """Raise `ClusterError` if a host of the cluster is down."""
    if down := [each.address for each in cluster.endpoints().hosts if not each.alive]:
        raise ClusterError(f"host {down[0]} is not responding; bring it back, or use `flashblocks replace-host`")


async def read_head_setup(cluster: ManagedCluster, pythons: Collection[str]) -> Setup | None:
    """Return the head's setup, or None if `ray up` has not installed the cluster."""
    if not cluster.is_multi_host:
        return None
    head: Setup | None = msgspec.convert(
        await cluster.ask_manager("read-head-setup", pythons=sorted(pythons)), Setup | None
    )
    if head is None:
        cluster.progress("the head did not say what it has installed, so the hosts are not compared with it")
    return head if head is not None and head.tree else None


async def wait_for_hosts(cluster: ManagedCluster, head: Setup) -> None:
    """Wait until every host has the installation *head*, reporting progress. Raise `HostsOutdated` on timeout."""
    now = asyncio.get_running_loop().time
    started_at = now()
    report_at = started_at
    waiting = cluster.hosts()
    while True:
        check_hosts_respond(cluster)
        setups = msgspec.convert(await cluster.ask_manager("read-setups", hosts=waiting, pythons=[]), dict[str, Setup])
        waiting = [host for host in waiting if host not in setups or setups[host].lacks(head)]
        if not waiting:
            return
        if now() - started_at >= UPDATE_S_MAX:
            raise HostsOutdated(
                f"after {UPDATE_S_MAX:.0f} s, the head's installation is still missing on {', '.join(waiting)}"
            )
        if now() >= report_at:
            report_at = now() + PROGRESS_PERIOD_S
            cluster.progress(
                f"waiting for `ray up` to update {', '.join(waiting)} "
                f"({now() - started_at:.0f} of at most {UPDATE_S_MAX:.0f} s)"
            )
        await asyncio.sleep(POLL_S)
