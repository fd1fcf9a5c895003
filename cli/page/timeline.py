"""The live page's list of events, from the same source as ``flashblocks trace events``."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Self

from flashblocks.actors.cluster.endpoints import Endpoints
from flashblocks.actors.cluster.run_directory import find_deployed_cluster
from flashblocks.cli.output import CommandError
from flashblocks.cli.trace.source import Source, open_source
from flashblocks.cli.trace.timeline import describe_event
from flashblocks.tracing.events import read_events
from flashblocks.tracing.names import EVENTS
from flashblocks.tracing.reader import Span

FEED_S = 600.0
POLL_S = 0.5
HOSTS_POLL_S = 2.0
CONNECTION_S_MAX = 60.0  # a connection asks neither a new host, nor one that has failed


def read_local_timeline(endpoints: Endpoints) -> dict[str, Any]:
    """Return the recent events in this host's trace files, and whether those are all that the cluster has had."""
    data_dir = Path(endpoints.data_dir)
    is_complete = not endpoints.hosts and (data_dir / EVENTS).exists()
    return _describe(read_events(data_dir, time.time() - FEED_S), endpoints, is_complete=is_complete)


class TimelineReader:
    """Context manager that polls the recent events of all hosts. It keeps its connection to Ray between polls."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1)  # so that the connection is closed after a cancelled read has ended
        self._connection = ExitStack()
        self._hosts: Source | None = None
        self._reconnect_at = 0.0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._thread.submit(self._connection.close)
        self._thread.shutdown(wait=False)

    async def poll(self, endpoints: Endpoints) -> dict[str, Any]:
        """Wait for the polling interval, and return the timeline. If no agent can be asked, it is this host's."""
        await asyncio.sleep(HOSTS_POLL_S if endpoints.hosts else POLL_S)
        return await asyncio.get_running_loop().run_in_executor(self._thread, self._read, endpoints)

    def _read(self, endpoints: Endpoints) -> dict[str, Any]:
        if endpoints.hosts and time.monotonic() >= self._reconnect_at:
            self._reconnect(Path(endpoints.data_dir))
        if self._hosts is None:
            return read_local_timeline(endpoints)
        window = self._hosts.read_events(time.time() - FEED_S, time.time())
        return _describe(window.spans, endpoints, is_complete=bool(window.spans) and not window.notes)

    def _reconnect(self, data_dir: Path) -> None:
        self._connection.close()
        self._hosts = None
        self._reconnect_at = time.monotonic() + CONNECTION_S_MAX
        if deployed := find_deployed_cluster(data_dir):
            with suppress(CommandError):  # this user has no Ray token, or the cluster is stopping
                self._hosts = self._connection.enter_context(open_source(deployed.name))


def _describe(spans: list[Span], endpoints: Endpoints, *, is_complete: bool) -> dict[str, Any]:
    return {"events": [describe_event(span, endpoints.jaeger) for span in spans], "complete": is_complete}
