"""Give the head's new Jaeger the earlier blocks and transactions of every host."""

import asyncio
import time
from contextlib import suppress

from flashblocks.actors.cluster.host_requests import HostPaths
from flashblocks.actors.external.jaeger_failovers import KeeperSpec
from flashblocks.actors.external.jaeger_history import HistorySender, StoredBatch, read_stored_batches
from flashblocks.actors.hosts.collector_relay import Agents

POLL_S = 1.0
OTHER_HOSTS_S_MAX = 20.0
"""How long one host's batches wait for those of the others, with which they share Jaeger's capacity."""


async def send_history_of_hosts(spec: KeeperSpec, agents: Agents) -> None:
    """Send each host's batches once, and return when all are sent. The agents start after Jaeger, or much later."""
    sender = HistorySender(spec)
    responded: set[str] = set()
    unsent: list[StoredBatch] = []

    def poll() -> bool:
        """Collect the batches that have arrived, and return whether every host has responded."""
        results = agents.poll("read-trace-history", lambda host: {"until": 0 if host in responded else sender.until})
        for host, batches in results.items():
            if batches is not None:
                responded.add(host)
                unsent.extend(batches)
        return bool(responded) and responded.issuperset(agents.hosts())

    is_complete = False
    while not is_complete:
        await asyncio.sleep(POLL_S)
        if not unsent:
            send_at = time.monotonic() + OTHER_HOSTS_S_MAX
        with suppress(Exception):  # Ray does not respond
            is_complete = await asyncio.to_thread(poll)
        if is_complete or time.monotonic() >= send_at:
            await sender.send(unsent)
            unsent.clear()


def read_trace_history(host: HostPaths, until: float) -> list[StoredBatch]:
    """Return this host's batches that ended before a Unix time. A host that has sent them is asked with 0."""
    return read_stored_batches(host.data_dir, until) if until else []
