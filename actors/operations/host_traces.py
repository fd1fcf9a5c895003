"""Read the trace files and logs of every host of a multi-host cluster, through the hosts' agents."""

import asyncio
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, contextmanager
from typing import Any

import msgspec

from flashblocks.actors.cluster.endpoints import HostEntry
from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.requests import RequestClient
from flashblocks.actors.operations.cluster import REQUEST_S_MAX, connect_to_agents
from flashblocks.actors.operations.period_files import PeriodFiles
from flashblocks.tracing.reader import Span
from flashblocks.tracing.window import Window

EVENTS_S_MAX = 10.0  # includes the connection to Ray


class HostTraces:
    """Reads the hosts' trace files. A host that fails is not asked again; `failures` has the reason, by host."""

    def __init__(self, runner: asyncio.Runner, requests: RequestClient, hosts: Sequence[str]) -> None:
        self._runner = runner
        self._requests = requests
        self._hosts = hosts
        self.failures: dict[str, str] = {}

    def read_spans(self, needle: str) -> list[Span]:
        """Return the spans of all batches that contain *needle*."""
        parts = self._ask_all("read-trace-spans", {"needle": needle}, list[Span]).values()
        return [span for part in parts for span in part]

    def read_windows(self, since: float, until: float) -> list[Window]:
        """Return the window of each host that responds."""
        return list(self._ask_all("read-trace-window", {"since": since, "until": until}, Window).values())

    def read_events(self, since: float, until: float) -> list[Span]:
        """Return the spans of the events that overlap a period, from the hosts that respond soon."""
        parts = self._ask_all("read-events", {"since": since, "until": until}, list[Span], EVENTS_S_MAX).values()
        return [span for part in parts for span in part]

    def read_periods(self, since: float, until: float, *, with_logs: bool) -> dict[str, PeriodFiles]:
        """Return the files of the time between two Unix times, for each host that responds."""
        period = {"since": since, "until": until, "with_logs": with_logs}
        return self._ask_all("read-period", period, PeriodFiles)

    def describe_gaps(self, periods: Mapping[str, PeriodFiles]) -> list[str]:
        """Return a sentence for each host whose files are missing from *periods*, or incomplete."""
        failed = [f"{host} sent no files: {reason}" for host, reason in sorted(self.failures.items())]
        return [*failed, *(f"{host} {note}" for host, files in periods.items() for note in files.notes)]

    def _ask_all[T](
        self, request: str, arguments: dict[str, Any], kind: type[T], timeout_s: float = REQUEST_S_MAX
    ) -> dict[str, T]:
        """Return the response of each host that responds."""
        found = {}

        async def try_host(host: str) -> None:
            try:
                packed = await self._requests.ask(host, request, arguments, timeout_s)
                found[host] = msgspec.json.decode(zlib.decompress(packed), type=kind)
            except ClusterError as error:
                self.failures[host] = str(error)

        async def try_all() -> None:
            await asyncio.gather(*(try_host(host) for host in self._hosts if host not in self.failures))

        self._runner.run(try_all())
        return {host: found[host] for host in self._hosts if host in found}


@contextmanager
def open_host_traces(name: str, ray_address: str, hosts: Sequence[HostEntry]) -> Iterator[HostTraces]:
    """Connect to the agents of the cluster *name*. Raises `ClusterError` without Ray's token."""
    with asyncio.Runner() as runner:
        stack = AsyncExitStack()
        requests = runner.run(stack.enter_async_context(connect_to_agents(name, ray_address)))
        try:
            traces = HostTraces(runner, requests, [host.address for host in hosts])
            traces.failures |= {host.address: "the host is down" for host in hosts if not host.alive}
            yield traces
        finally:
            runner.run(stack.aclose())
