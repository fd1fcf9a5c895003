"""Keep failovers and faults in the cluster's own Jaeger, by sending each again when Jaeger has evicted it.

Jaeger's memory holds a fixed number of traces and evicts the oldest, which under load is minutes old. Its disk storage
would keep everything, but at 100 tx/s it costs a seventh of a core and 30 MB of disk a minute.
"""

from __future__ import annotations

import asyncio
import time
import urllib.error
from collections import OrderedDict
from contextlib import suppress
from http import HTTPStatus
from http.client import HTTPException
from pathlib import Path
from typing import Any

import msgspec
import orjson

from flashblocks.actors.external.jaeger_padding import BlockCounter, empty_traces
from flashblocks.tracing.collector_variables import TRACES_PATH
from flashblocks.tracing.jaeger_thrift import post_thrift, request_directly
from flashblocks.tracing.otlp_json import FAILOVERS_SUFFIX, FAULTS_SUFFIX

POLL_S = 0.1
READ_PERIOD_S = 1.0
STORE_S = 1.0
"""Time in which Jaeger stores a trace that it has received. Sending it again earlier would duplicate its spans."""


class KeeperSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Which failovers to keep in which Jaeger."""

    cluster_dir: str
    query_url: str
    collector_url: str
    version: int
    failovers_max: int
    padding_per_block: int = 0


class FailoverKeeper:
    """Keeps the newest failovers of the trace files, and as many faults, in Jaeger. Times are monotonic seconds."""

    def __init__(self, spec: KeeperSpec) -> None:
        self._spec = spec
        self._blocks = BlockCounter(Path(spec.cluster_dir))
        self._read_at = -READ_PERIOD_S
        self._file_sizes: dict[Path, int] = {}
        self._traces: dict[str, dict[str, Any]] = {}  # as OTLP JSON, by trace id
        self._sent_at: OrderedDict[str, float] = OrderedDict()  # in the order in which Jaeger evicts them

    async def run(self) -> None:
        """Poll until cancelled."""
        while True:
            await asyncio.to_thread(self.poll, time.monotonic())
            await asyncio.sleep(POLL_S if self._traces else READ_PERIOD_S)

    def poll(self, now: float) -> None:
        """Look for new failovers, and send those that Jaeger lacks. After a failure, the next poll tries again."""
        with suppress(OSError, HTTPException):
            if now - self._read_at >= READ_PERIOD_S:
                self._read_at = now
                if padding := self._blocks.count_new() * self._spec.padding_per_block:
                    send_traces(self._spec, empty_traces(padding))
                self._read_files(now)
            for trace_id, sent_at in list(self._sent_at.items()):
                if now - sent_at < STORE_S or self._is_stored(trace_id):
                    return
                send_traces(self._spec, self._traces[trace_id])
                self._sent_at[trace_id] = now
                self._sent_at.move_to_end(trace_id)

    def _read_files(self, now: float) -> None:
        directory = Path(self._spec.cluster_dir)
        kinds = [list(directory.glob(f"*/*/traces/*{suffix}*")) for suffix in (FAILOVERS_SUFFIX, FAULTS_SUFFIX)]
        sizes = {path: path.stat().st_size for paths in kinds for path in paths}
        if sizes == self._file_sizes:
            return
        self._traces = {trace_id: trace for paths in kinds for trace_id, trace in self._read_newest(paths).items()}
        self._file_sizes = sizes
        self._sent_at = OrderedDict(
            (trace_id, self._sent_at.get(trace_id, now))
            for trace_id in (*self._sent_at, *self._traces)
            if trace_id in self._traces
        )

    def _read_newest(self, paths: list[Path]) -> dict[str, dict[str, Any]]:
        found: dict[str, dict[str, Any]] = {}
        started: dict[str, int] = {}
        for line in (line for path in paths for line in path.read_bytes().splitlines()):
            with suppress(KeyError, TypeError, ValueError):  # a line may be unfinished
                (batch,) = orjson.loads(line)["resourceSpans"]
                (scope,) = batch["scopeSpans"]
                for span in scope["spans"]:
                    started[span["traceId"]] = int(span["startTimeUnixNano"])
                    own = found.setdefault(span["traceId"], {**batch, "scopeSpans": [{**scope, "spans": []}]})
                    own["scopeSpans"][0]["spans"].append(span)
        newest = sorted(found, key=started.__getitem__)[-self._spec.failovers_max :]
        return {trace_id: {"resourceSpans": [found[trace_id]]} for trace_id in newest}

    def _is_stored(self, trace_id: str) -> bool:
        path = "api/traces" if self._spec.version == 1 else "api/v3/traces"
        try:
            request_directly(f"{self._spec.query_url}/{path}/{trace_id}")
        except urllib.error.HTTPError as error:
            return error.code != HTTPStatus.NOT_FOUND
        return True


def send_traces(spec: KeeperSpec, traces: dict[str, Any]) -> None:
    """Send the OTLP JSON of one resource to Jaeger. Raises OSError or HTTPException on failure."""
    if spec.version == 1:
        post_thrift(spec.collector_url, traces)
    else:
        request_directly(spec.collector_url + TRACES_PATH, orjson.dumps(traces), "application/json")
