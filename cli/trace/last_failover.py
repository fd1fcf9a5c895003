"""Asks a running cluster for its last failover, so that a command run right after a fault reports that one."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.cli.output import print_notice

if TYPE_CHECKING:
    from flashblocks.actors.cluster.status import Failover

FAILOVER_S_MAX = 5.0


async def wait_for_last_failover(directory: RunDirectory) -> Failover | None:
    """Wait for a failover in progress to end, and return the leader's summary of its takeover.

    Return None if the leader keeps no summary, or, with a notice, if no leader has taken over after `FAILOVER_S_MAX`.
    """
    from flashblocks.actors.cluster.client import ClusterClient, ClusterError

    client = ClusterClient(directory.endpoints)
    try:
        found = await client.wait_for_established_leader(FAILOVER_S_MAX)
    except ClusterError:  # the cluster is starting or has just stopped
        return None
    finally:
        await client.close()
    if found is None:
        print_notice("no leader is producing flashblocks, so a failover may be unfinished; check: flashblocks status")
        return None
    _, status = found
    return status.last_failover
