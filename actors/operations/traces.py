"""Read the trace files of every host of a multi-host cluster, through the hosts' agents."""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from typing import Any

import msgspec

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.host_requests import HostPaths
from flashblocks.actors.cluster.requests import RequestClient
from flashblocks.actors.operations.cluster import REQUEST_S_MAX, connect_to_agents
from flashblocks.tracing.reader import Span, read_files
from flashblocks.tracing.window import Window, read_window


def read_trace_spans(host: HostPaths, needle: str) -> bytes:
    """Return the packed spans of this host's batches that contain *needle*."""
    return _pack(read_files(host.data_dir, needle))


def read_trace_window(host: HostPaths, since: float, until: float) -> bytes:
    """Return the packed `Window` of this host's files."""
    return _pack(read_window(host.data_dir, since, until))


def _pack(value: Any) -> bytes:
    return zlib.compress(msgspec.json.encode(value), level=1)  # a host's files must fit into one message


class HostTraces:
    """Reads the hosts' trace files. A host that fails is not asked again; `failures` has the reason, by host."""

    def __init__(self, runner: asyncio.Runner, requests: RequestClient, hosts: Sequence[str]) -> None:
        self._runner = runner
        self._requests = requests
        self._hosts = hosts
        self.failures: dict[str, str] = {}

    def read_spans(self, needle: str) -> list[Span]:
        """Return the spans of all batches that contain *needle*."""
        parts = self._runner.run(self._ask_all("read-trace-spans", {"needle": needle}, list[Span]))
        return [span for part in parts for span in part]

    def read_windows(self, since: float, until: float) -> list[Window]:
        """Return the window of each host that responds."""
        return self._runner.run(self._ask_all("read-trace-window", {"since": since, "until": until}, Window))

    async def _ask_all(self, request: str, arguments: dict[str, Any], kind: Any) -> list[Any]:
        async def ask(host: str) -> Any:
            try:
                packed = await self._requests.ask(host, request, arguments, REQUEST_S_MAX)
            except ClusterError as error:
                self.failures[host] = str(error)
                return None
            return msgspec.json.decode(zlib.decompress(packed), type=kind)

        parts = await asyncio.gather(*(ask(host) for host in self._hosts if host not in self.failures))
        return [part for part in parts if part is not None]


@contextmanager
def open_host_traces(name: str, ray_address: str, hosts: Sequence[str]) -> Iterator[HostTraces]:
    """Connect to the agents of the cluster *name*. Raises `ClusterError` without Ray's token."""
    with asyncio.Runner() as runner:
        stack = AsyncExitStack()
        requests = runner.run(stack.enter_async_context(connect_to_agents(name, ray_address)))
        try:
            yield HostTraces(runner, requests, hosts)
        finally:
            runner.run(stack.aclose())
