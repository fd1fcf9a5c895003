"""Asks a running cluster for its last failover, so that a command run right after a fault reports that one."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING

from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.cli.output import print_notice

if TYPE_CHECKING:
    from flashblocks.actors.cluster.client import ClusterClient
    from flashblocks.actors.cluster.status import Failover

FAILOVER_S_MAX = 5.0
POLL_S = 0.05


async def wait_for_last_failover(directory: RunDirectory) -> Failover | None:
    """Wait for a failover in progress to end, and return the leader's summary of its takeover.

    Return None if the leader keeps no summary, or, with a notice, if no leader has taken over after `FAILOVER_S_MAX`.
    """
    from flashblocks.actors.cluster.client import ClusterClient, ClusterError

    client = ClusterClient(directory.endpoints)
    try:
        return await _poll_leader(client)
    except ClusterError:  # the cluster is starting or has just stopped
        return None
    finally:
        await client.close()


async def _poll_leader(client: ClusterClient) -> Failover | None:
    deadline = time.monotonic() + FAILOVER_S_MAX
    first_positions: dict[tuple[str, int], tuple[int | None, int | None]] = {}
    while time.monotonic() < deadline:
        if (found := await client.find_leader(client.groups())) is not None:
            group, status = found
            if status.is_external:
                return None
            summary = status.last_failover
            if summary is not None and status.publishing:
                # A rewind raises the epoch without a failover. Any commit shows that the takeover is over.
                position = (status.number, status.index)
                has_committed = first_positions.setdefault((group.name, status.epoch), position) != position
                if summary.epoch == status.epoch or has_committed:
                    return summary
        await asyncio.sleep(POLL_S)
    print_notice("no leader is producing flashblocks, so a failover may be unfinished; check: flashblocks status")
    return None
