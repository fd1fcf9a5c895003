"""Keep failovers and other events in the cluster's own Jaeger, by sending each again when Jaeger has evicted it.

Jaeger's memory holds a fixed number of traces and evicts the oldest, which under load is minutes old. Its disk storage
would keep everything, but at 100 tx/s it costs a seventh of a core and 30 MB of disk a minute.
"""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import orjson

from flashblocks.actors.external.jaeger_padding import BlockCounter, empty_traces
from flashblocks.tracing.collector_variables import TRACES_PATH
from flashblocks.tracing.events import Kind
from flashblocks.tracing.jaeger_thrift import RESPONSE_S_MAX, post_thrift, send_request
from flashblocks.tracing.otlp_json import KEPT_SUFFIXES

POLL_S = 0.1
READ_PERIOD_S = 1.0
PADDING_TRACES_MAX = 10_000  # in one request; a host that was cut off reports all its blocks at once
OWN_QUOTAS = (Kind.FAULT, Kind.STALL)  # they can be frequent, and must not displace a crash
UNCOMPRESSED = {"Accept-Encoding": "identity"}  # gzip nearly triples what a poll costs Jaeger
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


class TraceChanges(NamedTuple):
    """What has changed in a cluster's trace files."""

    new_blocks: int
    kept: list[bytes]
    """The lines of all failovers, and those of all other events. Empty if neither has changed."""


class TraceFollower:
    """Follows the trace files under a directory."""

    def __init__(self, cluster_dir: Path) -> None:
        self._cluster_dir = cluster_dir
        self._blocks = BlockCounter(cluster_dir)
        self._file_sizes: dict[Path, int] = {}

    def read_changes(self, from_start: bool = False) -> TraceChanges:
        """Return the changes since the last call. With *from_start*, that is all events, and no block."""
        kinds = [list(self._cluster_dir.glob(f"*/*/traces/*{suffix}*")) for suffix in KEPT_SUFFIXES]
        sizes = {path: path.stat().st_size for paths in kinds for path in paths}
        has_changed = from_start or sizes != self._file_sizes
        kept = [b"\n".join(map(Path.read_bytes, paths)) for paths in kinds if has_changed]
        kept[1:] = kept and [b"\n".join(kept[1:])]  # a head of the previous release expects two kinds
        self._file_sizes = sizes
        new_blocks = self._blocks.count_new()
        return TraceChanges(0 if from_start else new_blocks, kept)


class FailoverKeeper:
    """Keeps the newest failovers of the trace files in Jaeger, and as many faults, stalls and other events.

    Times are monotonic seconds. The files are those in the cluster's directory, unless *read_changes* follows others.
    """

    def __init__(self, spec: KeeperSpec, read_changes: Callable[[], TraceChanges] | None = None) -> None:
        self._spec = spec
        self._read_changes = read_changes or TraceFollower(Path(spec.cluster_dir)).read_changes
        self._read_at = -READ_PERIOD_S
        self._traces: dict[str, list[dict[str, Any]]] = {}  # the OTLP JSON of each resource, by trace id
        self._sent_at: OrderedDict[str, float] = OrderedDict()  # in the order in which Jaeger evicts them
        self._unchecked: set[str] = set()

    async def run(self) -> None:
        """Poll until cancelled."""
        while True:
            await asyncio.to_thread(self.poll, time.monotonic())
            await asyncio.sleep(POLL_S if self._traces else READ_PERIOD_S)

    def poll(self, now: float) -> None:
        """Look for new failovers, and send those that Jaeger lacks. After a failure, the next poll tries again."""
        with suppress(OSError):
            if now - self._read_at >= READ_PERIOD_S:
                self._read_at = now
                changes = self._read_changes()
                if changes.kept:
                    self._keep(changes.kept, now)
                if padding := changes.new_blocks * self._spec.padding_per_block:
                    send_traces(self._spec, empty_traces(min(padding, PADDING_TRACES_MAX)))
            for trace_id in list(self._sent_at):
                if not self._send_if_missing(trace_id, now):
                    break
            for trace_id in list(self._unchecked):  # Jaeger may have been restarted or unreachable since their export
                self._send_if_missing(trace_id, now)

    def _send_if_missing(self, trace_id: str, now: float) -> bool:
        if now - self._sent_at[trace_id] < STORE_S:
            return False
        is_missing = not self._is_stored(trace_id)
        if is_missing:
            for batch in self._traces[trace_id]:
                send_traces(self._spec, {"resourceSpans": [batch]})
            self._sent_at[trace_id] = now
            self._sent_at.move_to_end(trace_id)
        self._unchecked.discard(trace_id)
        return is_missing

    def _keep(self, kinds: list[bytes], now: float) -> None:
        self._traces = {trace_id: trace for lines in kinds for trace_id, trace in self._parse_newest(lines).items()}
        self._unchecked = {each for each in self._traces if each in self._unchecked or each not in self._sent_at}
        self._sent_at = OrderedDict(
            (trace_id, self._sent_at.get(trace_id, now))
            for trace_id in (*self._sent_at, *self._traces)
            if trace_id in self._traces
        )

    def _parse_newest(self, lines: bytes) -> dict[str, list[dict[str, Any]]]:
        found: dict[str, dict[bytes, dict[str, Any]]] = {}  # by trace id and resource
        started: dict[str, int] = {}
        quotas: dict[str, str] = {}
        for line in lines.splitlines():
            with suppress(KeyError, TypeError, ValueError):  # a line may be unfinished
                (batch,) = orjson.loads(line)["resourceSpans"]
                (scope,) = batch["scopeSpans"]
                for span in scope["spans"]:
                    trace_id = span["traceId"]
                    started[trace_id] = int(span["startTimeUnixNano"])
                    if (kind := span["name"].partition(" ")[0]) in OWN_QUOTAS:
                        quotas[trace_id] = kind
                    empty = {**batch, "scopeSpans": [{**scope, "spans": []}]}
                    own = found.setdefault(trace_id, {}).setdefault(orjson.dumps(batch["resource"]), empty)
                    own["scopeSpans"][0]["spans"].append(span)
        ordered = sorted(found, key=started.__getitem__)
        by_quota = ([each for each in ordered if quotas.get(each) == kind] for kind in (None, *OWN_QUOTAS))
        newest = {trace_id for trace_ids in by_quota for trace_id in trace_ids[-self._spec.failovers_max :]}
        return {trace_id: list(found[trace_id].values()) for trace_id in ordered if trace_id in newest}

    def _is_stored(self, trace_id: str) -> bool:
        from flashblocks.http_session import create_session

        path = "api/traces" if self._spec.version == 1 else "api/v3/traces"
        with create_session() as session:
            url = f"{self._spec.query_url}/{path}/{trace_id}"
            response = session.get(url, headers=UNCOMPRESSED, timeout=RESPONSE_S_MAX)
        return response.status_code != HTTPStatus.NOT_FOUND


def send_traces(spec: KeeperSpec, traces: dict[str, Any]) -> None:
    """Send the OTLP JSON of one resource to Jaeger. Raises OSError on failure."""
    if spec.version == 1:
        post_thrift(spec.collector_url, traces)
    else:
        send_request(spec.collector_url + TRACES_PATH, orjson.dumps(traces), "application/json")
