"""Read traces from a cluster's OTLP JSON files or from Jaeger's query API, and break down where time was spent."""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import orjson

from flashblocks.tracing import names
from flashblocks.tracing.context import FLASHBLOCK_SPAN_MASK
from flashblocks.tracing.otlp_json import attributes_json

ERROR_CODE = 2  # opentelemetry-proto, Status.StatusCode
SPAN_KIND_INTERNAL = 1
TRACE_FILES = "**/traces/*.jsonl*"
AROUND_S = 30.0
"""How much of the time before and after a trace is shown with it."""


PHASES: tuple[tuple[str, tuple[str, ...]], ...] = (
    ("queue", (names.ADMIT, names.POOL)),
    ("build", (names.BUILD, names.INCLUDE)),
    ("judge", (names.VALIDATE,)),
    ("commit", (names.COMMIT,)),
    ("fan-out", (names.PUBLISH, names.FAN_OUT, names.PRECONFIRM)),
)
"""Stages grouped into phases, in the order in which a flashblock passes through them."""


class Span(msgspec.Struct, frozen=True, kw_only=True):
    """A span read from a file or from Jaeger. Times are Unix seconds and ids are hex."""

    trace_id: str
    span_id: str
    parent_id: str
    name: str
    service: str
    instance: str
    start: float
    end: float
    attributes: dict[str, Any]
    error: str | None = None
    links: tuple[tuple[str, str], ...] = ()
    cluster: str = ""
    release: str = ""

    @property
    def stage(self) -> str:
        """The stage name, without the instance or index that the span name may include."""
        return str(self.attributes.get(names.STAGE, self.name))

    @property
    def seconds(self) -> float:
        """The span's duration in seconds."""
        return self.end - self.start


class StageSummary(msgspec.Struct, frozen=True):
    """Time spent in one stage: `seconds` in total over `count` spans, the longest of which took `seconds_max`."""

    stage: str
    seconds: float
    count: int
    seconds_max: float


def read_files(directory: Path, needle: str = "", pattern: str = TRACE_FILES) -> list[Span]:
    """Read the spans of all batches under `directory`, or in that file, that contain `needle`.

    Duplicates and corrupt lines are skipped.
    """
    found: dict[tuple[str, str, str], Span] = {}
    for path in [directory] if directory.is_file() else sorted(directory.glob(pattern)):
        try:
            content = path.read_bytes()
        except OSError:
            continue  # the file has just been rotated
        for line in content.splitlines():
            if needle.encode() in line:
                for span in parse_line(line):
                    found[span.trace_id, span.span_id, span.instance] = span
    return list(found.values())


def parse_line(line: bytes) -> list[Span]:
    """Return the spans in one line of a trace file, or none if it is corrupt."""
    try:
        return list(spans_from_otlp(orjson.loads(line)))
    except orjson.JSONDecodeError, AttributeError, KeyError, TypeError, ValueError:
        return []


def spans_from_otlp(batch: Mapping[str, Any]) -> Iterator[Span]:
    """Yield the spans of one OTLP JSON object. Raises KeyError, TypeError or ValueError if it is malformed."""
    for resource in batch["resourceSpans"]:
        resource_attributes = _parse_attributes(resource["resource"]["attributes"])
        for scope in resource["scopeSpans"]:
            for span in scope["spans"]:
                status = span.get("status", {})
                attributes = _parse_attributes(span.get("attributes", []))
                failed = status.get("code") in (ERROR_CODE, "STATUS_CODE_ERROR")
                yield Span(
                    trace_id=span["traceId"],
                    span_id=span["spanId"],
                    parent_id=span.get("parentSpanId", ""),
                    name=span["name"],
                    service=str(resource_attributes.get("service.name", "")),
                    instance=str(resource_attributes.get(names.GROUP, "")),
                    start=int(span["startTimeUnixNano"]) / 1e9,
                    end=int(span["endTimeUnixNano"]) / 1e9,
                    attributes=attributes,
                    error=(status.get("message") or str(attributes.get(names.OUTCOME, "error"))) if failed else None,
                    links=tuple((link["traceId"], link["spanId"]) for link in span.get("links", [])),
                    cluster=str(resource_attributes.get(names.CLUSTER, "")),
                    release=str(resource_attributes.get("service.version", "")),
                )


def spans_to_otlp(spans: Iterable[Span]) -> dict[str, Any]:
    """Convert spans to one OTLP JSON object that Jaeger's UI can open. The inverse of `spans_from_otlp`."""
    by_resource: dict[tuple[tuple[str, str], ...], list[dict[str, Any]]] = {}
    for span in spans:
        obj: dict[str, Any] = {
            "traceId": span.trace_id,
            "spanId": span.span_id,
            "name": span.name,
            "kind": SPAN_KIND_INTERNAL,
            "startTimeUnixNano": str(round(span.start * 1e6) * 1000),
            "endTimeUnixNano": str(round(span.end * 1e6) * 1000),
            "attributes": attributes_json(span.attributes),
            "status": {} if span.error is None else {"code": ERROR_CODE, "message": span.error},
            "links": [{"traceId": trace_id, "spanId": span_id} for trace_id, span_id in span.links],
        }
        if span.parent_id:
            obj["parentSpanId"] = span.parent_id
        by_resource.setdefault((("service.name", span.service), *_process_tags(span).items()), []).append(obj)
    return {
        "resourceSpans": [
            {
                "resource": {"attributes": attributes_json(dict(resource))},
                "scopeSpans": [{"scope": {"name": "flashblocks"}, "spans": own}],
            }
            for resource, own in by_resource.items()
        ]
    }


def _process_tags(span: Span) -> dict[str, str]:
    optional = {names.CLUSTER: span.cluster, "service.version": span.release}
    return {names.GROUP: span.instance} | {name: value for name, value in optional.items() if value}


def spans_to_jaeger(spans: Sequence[Span]) -> dict[str, Any]:
    """Convert the spans of one trace to the JSON that Jaeger 1.x opens. The inverse of `spans_from_jaeger`."""

    def tags(values: Mapping[str, Any]) -> list[dict[str, Any]]:
        return [{"key": key, "value": value} for key, value in values.items()]

    def convert(span: Span) -> dict[str, Any]:
        parents = [("CHILD_OF", span.trace_id, span.parent_id)] if span.parent_id else []
        references = [*parents, *(("FOLLOWS_FROM", *link) for link in span.links)]
        error = {} if span.error is None else {"error": True, "otel.status_description": span.error}
        return {
            "traceID": span.trace_id,
            "spanID": span.span_id,
            "operationName": span.name,
            "references": [dict(zip(("refType", "traceID", "spanID"), each, strict=True)) for each in references],
            "startTime": round(span.start * 1e6),
            "duration": round(span.seconds * 1e6),
            "tags": tags(span.attributes | error),
            "logs": [],
            "processID": f"{span.service} {span.instance}",
        }

    processes = {
        f"{span.service} {span.instance}": {"serviceName": span.service, "tags": tags(_process_tags(span))}
        for span in spans
    }
    return {"data": [{"traceID": spans[0].trace_id, "spans": list(map(convert, spans)), "processes": processes}]}


def spans_from_jaeger(response: Mapping[str, Any]) -> Iterator[Span]:
    """Yield the spans in a Jaeger `/api/traces` response. Raises KeyError, TypeError or ValueError if malformed."""
    for trace in response.get("data") or []:
        processes = trace["processes"]
        for span in trace["spans"]:
            process = processes[span["processID"]]
            resource_attributes = {tag["key"]: tag["value"] for tag in process.get("tags", [])}
            tags = {tag["key"]: tag["value"] for tag in span.get("tags", [])}
            references = span.get("references", [])
            parents = [each["spanID"] for each in references if each["refType"] == "CHILD_OF"]
            failed = tags.get("error") in (True, "true") or tags.get("otel.status_code") == "ERROR"
            yield Span(
                trace_id=span["traceID"].zfill(32),
                span_id=span["spanID"].zfill(16),
                parent_id=parents[0].zfill(16) if parents else "",
                name=span["operationName"],
                service=process["serviceName"],
                instance=str(resource_attributes.get(names.GROUP, "")),
                start=span["startTime"] / 1e6,
                end=(span["startTime"] + span["duration"]) / 1e6,
                attributes=tags,
                error=str(tags.get("otel.status_description") or tags.get(names.OUTCOME, "error")) if failed else None,
                links=tuple((each["traceID"], each["spanID"]) for each in references if each["refType"] != "CHILD_OF"),
                cluster=str(resource_attributes.get(names.CLUSTER, "")),
                release=str(resource_attributes.get("service.version", "")),
            )


def select_trace(spans: Iterable[Span], trace_id: str) -> list[Span]:
    """Return the distinct spans of one trace in depth-first order: the root first, and siblings by start time."""
    own = {(span.span_id, span.instance): span for span in spans if span.trace_id == trace_id}
    known = {span_id for span_id, _ in own}
    children: dict[str, list[Span]] = {}
    # A step that took no time precedes the one that starts with it.
    for span in sorted(own.values(), key=lambda span: (span.start, span.end > span.start, -span.end)):
        children.setdefault(span.parent_id if span.parent_id in known else "", []).append(span)
    tops = sorted(children.pop("", []), key=lambda span: span.parent_id != "")
    return [each for top in tops for each in _walk_subtree(top, children)]


def outline(spans: Sequence[Span]) -> list[Span]:
    """Return one trace as the commands show it: without labels, and each stage directly under its flashblock or root.

    In the recorded trace, each hop is the child of the one before.
    """

    def parent_id(span: Span) -> str:
        builds = [span_id for trace_id, span_id in span.links if trace_id == span.trace_id and span_id != root_id]
        return f"{int(builds[0], 16) ^ FLASHBLOCK_SPAN_MASK:016x}" if builds else root_id

    if not spans:
        return []
    root = root_span(spans)
    root_id = spans[0].trace_id[:16] if root is None else root.span_id
    flat = [
        msgspec.structs.replace(span, parent_id=parent_id(span))
        if span.parent_id and span.stage != names.BUILD
        else span
        for span in spans
        if span.stage != names.LABEL
    ]
    return select_trace(flat, spans[0].trace_id)


def _walk_subtree(span: Span, children: dict[str, list[Span]]) -> Iterator[Span]:
    yield span
    for child in children.pop(span.span_id, []):
        yield from _walk_subtree(child, children)


def span_depths(spans: Sequence[Span]) -> dict[str, int]:
    """Return each span's depth by span id. `spans` must be ordered as by `select_trace`."""
    found: dict[str, int] = {}
    for span in spans:
        found[span.span_id] = found.get(span.parent_id, 0) + 1 if span.parent_id else 0
    return found


def root_span(spans: Sequence[Span]) -> Span | None:
    """Return the span without a parent, or None."""
    return next((span for span in spans if not span.parent_id), None)


def orphan_spans(spans: Sequence[Span]) -> list[Span]:
    """Return the spans whose parent is missing from the trace."""
    known = {span.span_id for span in spans}
    return [span for span in spans if span.parent_id and span.parent_id not in known]


def summarize_stages(spans: Sequence[Span]) -> list[StageSummary]:
    """Return the time spent in each stage, ordered by the stage's first start."""
    by_stage: dict[str, list[float]] = {}
    for span in sorted(_stage_spans(spans), key=lambda span: span.start):
        by_stage.setdefault(span.stage, []).append(span.seconds)
    return [StageSummary(stage, sum(took), len(took), max(took)) for stage, took in by_stage.items()]


def phase_durations(spans: Sequence[Span]) -> dict[str, float]:
    """Return the seconds spent in each phase that occurs in the trace. Overlapping spans count once."""
    took = {name: covered_s([span for span in spans if span.stage in stages]) for name, stages in PHASES}
    return {name: seconds for name, seconds in took.items() if seconds > 0}


def uncovered_s(spans: Sequence[Span]) -> float:
    """Return the seconds of the root span that no other span covers: network, inter-process queues and waiting."""
    top = root_span(spans)
    if top is None:
        return 0.0
    return top.seconds - covered_s(_stage_spans(spans), top.start, top.end)


def _stage_spans(spans: Sequence[Span]) -> list[Span]:
    """Return the spans that represent work, excluding the root and those that only group or explain others."""
    return [
        span
        for span in spans
        if span.parent_id and span.stage not in (names.FLASHBLOCK, names.LABEL, names.FAILOVER_WAIT)
    ]


def covered_s(spans: Sequence[Span], start: float = 0.0, until: float = math.inf) -> float:
    """Return the seconds between `start` and `until` during which at least one span was open."""
    covered = 0.0
    reached = start
    for span in sorted(spans, key=lambda span: span.start):
        begin = max(span.start, reached)
        end = min(span.end, until)
        if end > begin:
            covered = covered + end - begin
            reached = end
    return covered


def newest_root(spans: Iterable[Span], name: str) -> Span | None:
    """Return the most recently started root span with this name, or None."""
    roots = [span for span in spans if span.name == name and not span.parent_id]
    return max(roots, key=lambda span: span.start, default=None)


def faults_between(spans: Iterable[Span], since: float, until: float = math.inf) -> list[Span]:
    """Return the spans of the faults that overlap the time between two Unix times."""
    return [span for span in spans if names.FAULT_KIND in span.attributes and span.end >= since and span.start <= until]


def newest_send_of_app(spans: Sequence[Span]) -> str | None:
    """Return the trace id of the last transaction that was sent from this trace, or None if it is not an app's."""
    if any(span.span_id == span.trace_id[:16] for span in spans):  # a client may name one of our derived traces
        return None
    sends = [span for span in spans if span.name == names.LINK_TO_SEND and span.stage == names.LABEL and span.links]
    return max(sends, key=lambda span: span.start).links[0][0].zfill(32) if sends else None


def _parse_attributes(attributes: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    return {each["key"]: _parse_value(each["value"]) for each in attributes}


def _parse_value(value: Mapping[str, Any]) -> Any:
    if "intValue" in value:
        return int(value["intValue"])
    if "arrayValue" in value:
        return [_parse_value(each) for each in value["arrayValue"].get("values", [])]
    return next(iter(value.values()), None)
