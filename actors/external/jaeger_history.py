"""Give a new Jaeger the blocks and transactions that the trace files have from before its start.

Jaeger keeps traces only in memory. It gets the newest that fit, oldest first, and so evicts them in the usual order.
"""

import asyncio
import math
import time
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import orjson

from flashblocks.actors.external.jaeger_capacity import TRACES_KEPT, TRANSACTION_SPANS
from flashblocks.actors.external.jaeger_failovers import KeeperSpec, send_traces
from flashblocks.actors.external.jaeger_padding import BLOCK_ROOT, empty_traces
from flashblocks.tracing.cluster_variables import EXPORT_S
from flashblocks.tracing.disk_budget import OWN_FILE
from flashblocks.tracing.window import END_TIME, read_batches

RESTORED_SPANS_MAX = round(0.9 * TRACES_KEPT * TRANSACTION_SPANS)
"""The rest of Jaeger's capacity is for the traces that arrive meanwhile."""
SPANS_PER_STEP = 2000  # well below the queue of Jaeger 1.x, which drops what does not fit
STEP_PAUSE_S = 0.1  # leaves CPU time to the cluster, which is starting
ATTEMPTS_MAX = 5
RETRY_S = 1.0
MALFORMED = (KeyError, TypeError, ValueError)


class StoredBatch(NamedTuple):
    """A compressed line of a trace file, with the time at which its last span ended."""

    ended: float
    spans: int
    blocks: int
    line: bytes


def read_stored_batches(directory: Path, until: float) -> list[StoredBatch]:
    """Return the batches that ended before a Unix time, except those of the files that `FailoverKeeper` sends."""
    found = []
    for path, lines in read_batches(directory, 0.0, until):
        if OWN_FILE.fullmatch(path.name):
            for line in lines:
                ends = END_TIME.findall(line)
                ended = max(map(int, ends)) / 1e9
                found.append(StoredBatch(ended, len(ends), line.count(BLOCK_ROOT), zlib.compress(line, 1)))
    return found


class HistorySender:
    """Sends a Jaeger that has just started the batches that ended before the Unix time `until`."""

    def __init__(self, spec: KeeperSpec) -> None:
        self.until = time.time() - EXPORT_S  # the components export later spans themselves
        self._spec = spec
        self._since = math.inf
        self._spans_left = RESTORED_SPANS_MAX

    async def send_directory(self) -> None:
        """Send the batches in the cluster's data directory."""
        await self.send(await asyncio.to_thread(read_stored_batches, Path(self._spec.cluster_dir), self.until))

    async def send(self, batches: Iterable[StoredBatch]) -> None:
        """Send those of the batches that fit. A later call still adds the spans of the time that has been sent."""
        for step in _divide(self._select_newest(batches)[::-1]):
            for request in await asyncio.to_thread(_merge_by_process, step):
                await self._send_request(request)
            if padding := self._spec.padding_per_block * sum(batch.blocks for batch in step):
                await self._send_request(empty_traces(padding))
            await asyncio.sleep(STEP_PAUSE_S)

    def _select_newest(self, batches: Iterable[StoredBatch]) -> list[StoredBatch]:
        selected = []
        for batch in sorted(batches, reverse=True):
            if self._spans_left <= 0 and batch.ended < self._since:
                break
            self._spans_left -= batch.spans
            self._since = min(self._since, batch.ended)
            selected.append(batch)
        return selected

    async def _send_request(self, traces: dict[str, Any]) -> None:
        for _ in range(ATTEMPTS_MAX):
            try:
                with suppress(*MALFORMED):
                    await asyncio.to_thread(send_traces, self._spec, traces)
            except OSError:
                await asyncio.sleep(RETRY_S)
            else:
                return


def _divide(batches: Iterable[StoredBatch]) -> Iterator[list[StoredBatch]]:
    step: list[StoredBatch] = []
    spans = 0
    for batch in batches:
        step.append(batch)
        spans += batch.spans
        if spans >= SPANS_PER_STEP:
            yield step
            step = []
            spans = 0
    yield step


def _merge_by_process(batches: Sequence[StoredBatch]) -> list[dict[str, Any]]:
    """Return one OTLP JSON object for each process. Corrupt lines are left out."""
    merged: dict[bytes, dict[str, Any]] = {}
    for batch in batches:
        with suppress(*MALFORMED):
            for spans in orjson.loads(zlib.decompress(batch.line))["resourceSpans"]:
                own = merged.setdefault(orjson.dumps(spans["resource"]), {**spans, "scopeSpans": []})
                own["scopeSpans"] += spans["scopeSpans"]
    return [{"resourceSpans": [own]} for own in merged.values()]
