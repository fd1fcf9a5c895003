"""Export spans as OTLP JSON (opentelemetry-proto, "JSON Protobuf Encoding": hex ids, times as decimal strings).

Jaeger's UI can open these files directly, and `flashblocks trace` reads them too.
"""

import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

import orjson
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace.export import SpanExportResult
from opentelemetry.trace import StatusCode

from flashblocks.tracing import names
from flashblocks.tracing.context import TraceContext
from flashblocks.tracing.rotating_file import RotatingFile
from flashblocks.tracing.span_record import SCOPE, Attribute, SpanRecord

FILE_SIZE_BYTES_MAX = 4 * 1024 * 1024
FILES_KEPT_MAX = 10  # readers sort the files by name, so their numbers have one digit
FAILOVERS_SUFFIX = ".failovers.jsonl"
FAILOVERS_FILE_SIZE_BYTES_MAX = 160 * 1024  # about 20 failovers
FAULTS_SUFFIX = ".faults.jsonl"
FAULTS_FILE_SIZE_BYTES_MAX = 48 * 1024  # about 20 faults, or 40 other events
STALLS_SUFFIX = ".stalls.jsonl"
KEPT_SUFFIXES = (FAILOVERS_SUFFIX, FAULTS_SUFFIX, STALLS_SUFFIX)
ATTRIBUTE_CACHE_SIZE = 128  # the spans of one flashblock share nearly all attributes
NO_ERROR = {"code": StatusCode.UNSET.value, "message": ""}

_log = logging.getLogger("opentelemetry.flashblocks")


class FileExporter:
    """Appends one OTLP JSON object per batch to `path`, and rotates the file to `path.1` and so on.

    At most `files_max` files are kept, within the disk budget. A batch that cannot be written is dropped. Failovers,
    stalls, and faults with the other events, have files of their own, so that nothing else rotates them away.
    """

    def __init__(self, path: Path, size_bytes_max: int = FILE_SIZE_BYTES_MAX, files_max: int = FILES_KEPT_MAX) -> None:
        self.path = path
        self.dropped = 0
        self._file = RotatingFile(path, size_bytes_max, files_max)
        self._failovers = RotatingFile(path.with_suffix(FAILOVERS_SUFFIX), FAILOVERS_FILE_SIZE_BYTES_MAX, files_max)
        self._faults = RotatingFile(path.with_suffix(FAULTS_SUFFIX), FAULTS_FILE_SIZE_BYTES_MAX, files_max)
        self._stalls = RotatingFile(path.with_suffix(STALLS_SUFFIX), FAULTS_FILE_SIZE_BYTES_MAX, files_max)
        self._by_event = {"failover": self._failovers, "election": self._failovers, "stall": self._stalls}
        with suppress(OSError):  # `export` reports it
            path.parent.mkdir(parents=True, exist_ok=True)

    def export(self, resource: Resource, spans: Sequence[SpanRecord]) -> SpanExportResult:
        """Write one batch."""
        by_file: dict[RotatingFile, list[SpanRecord]] = {
            file: [] for file in (self._failovers, self._faults, self._stalls, self._file)
        }
        for span in spans:
            by_file[self._file_of(span)].append(span)
        try:
            for file, own in by_file.items():
                if own:
                    file.append(orjson.dumps(spans_to_json(resource, own)) + b"\n")
        except OSError as error:
            if not self.dropped:
                _log.warning("cannot write the traces to %s: %s", self.path, error.strerror)
            self.dropped += len(spans)
            return SpanExportResult.FAILURE
        return SpanExportResult.SUCCESS

    def _file_of(self, span: SpanRecord) -> RotatingFile:
        if kind := span.attributes.get(names.EVENT_KIND):
            return self._by_event.get(str(kind), self._faults)
        if names.CAUSE in span.attributes:
            return self._failovers
        return self._faults if names.FAULT_KIND in span.attributes else self._file


def spans_to_json(resource: Resource, spans: Sequence[SpanRecord]) -> dict[str, Any]:
    """Return the OTLP TracesData object for the spans of one process."""
    return {
        "resourceSpans": [
            {
                "resource": {"attributes": attributes_json(resource.attributes)},
                "scopeSpans": [{"scope": {"name": SCOPE.name}, "spans": [_span_json(span) for span in spans]}],
            }
        ]
    }


def _span_json(span: SpanRecord) -> dict[str, Any]:
    obj = {
        "traceId": span.ids.trace_id.to_bytes(16).hex(),
        "spanId": span.ids.span_id.to_bytes(8).hex(),
        "name": span.name,
        "kind": span.kind._value_ + 1,
        "startTimeUnixNano": str(span.start_ns),
        "endTimeUnixNano": str(span.end_ns),
        "attributes": list(map(_attribute_json, span.attributes, span.attributes.values(), strict=False)),
        "status": NO_ERROR if span.error is None else {"code": StatusCode.ERROR.value, "message": span.error},
    }
    if span.parent is not None:
        obj["parentSpanId"] = span.parent.span_id.to_bytes(8).hex()
    if span.links:
        obj["links"] = _links_json(*span.links)
    return obj


@lru_cache(1)  # a stage has the same link in all transactions of a flashblock
def _links_json(*links: TraceContext) -> list[dict[str, Any]]:
    return [{"traceId": link.trace_id.to_bytes(16).hex(), "spanId": link.span_id.to_bytes(8).hex()} for link in links]


@lru_cache(ATTRIBUTE_CACHE_SIZE, typed=True)
def _attribute_json(key: str, value: Attribute) -> dict[str, Any]:
    return {"key": key, "value": _value_json(value)}


def attributes_json(values: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Convert attributes to OTLP JSON: a list of keys with typed values."""
    return [{"key": key, "value": _value_json(value)} for key, value in values.items()]


def _value_json(value: Any) -> dict[str, Any]:
    if isinstance(value, str):  # checked first: most values are strings, and the Sequence check is slow
        return {"stringValue": value}
    if isinstance(value, bool):
        return {"boolValue": value}
    if isinstance(value, int):
        return {"intValue": str(value)}
    if isinstance(value, float):
        return {"doubleValue": value}
    if isinstance(value, Sequence):
        return {"arrayValue": {"values": [_value_json(one) for one in value]}}
    return {"stringValue": str(value)}
