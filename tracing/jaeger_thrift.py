"""Export spans to the HTTP collector of Jaeger 1.x, as a `Batch` of jaeger.thrift in Thrift's binary protocol.

Jaeger accepts OTLP only since 1.35, and conda-forge has 1.31. Every 1.x accepts this format.
"""

from collections.abc import Mapping, Sequence
from struct import pack
from typing import Any

from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace.export import SpanExportResult

from flashblocks.http_proxy import add_host_if_private
from flashblocks.tracing.otlp_json import attributes_json, spans_to_json
from flashblocks.tracing.span_record import SpanRecord

RESPONSE_S_MAX = 5.0
STOP = b"\0"
BOOL, DOUBLE, I32, I64, STRING, STRUCT, LIST = 2, 4, 8, 10, 11, 12, 15  # Thrift's type ids
STRING_TAG, DOUBLE_TAG, BOOL_TAG, LONG_TAG = range(4)
FOLLOWS_FROM = 1
SAMPLED = 1
SPAN_KINDS = {1: "internal", 2: "server", 3: "client", 4: "producer", 5: "consumer"}  # by OTLP's number


class JaegerThriftExporter:
    """Posts each batch to the collector at `url`. A batch that fails is dropped."""

    def __init__(self, url: str) -> None:
        self._url = url

    def export(self, resource: Resource, spans: Sequence[SpanRecord]) -> SpanExportResult:
        """Send one batch."""
        try:
            post_thrift(self._url, spans_to_json(resource, spans))
        except OSError:
            return SpanExportResult.FAILURE
        return SpanExportResult.SUCCESS


def post_thrift(url: str, otlp: Mapping[str, Any]) -> None:
    """Send the result of `spans_to_json` to the collector at `url`. Raises OSError on failure."""
    send_request(f"{url}/api/traces", encode_batch(otlp), "application/x-thrift")


def send_request(url: str, body: bytes, content_type: str) -> None:
    """POST `body` to `url`. Raises OSError on failure."""
    from flashblocks.http_session import create_session

    add_host_if_private(url)
    with create_session() as session:
        session.post(url, body, headers={"Content-Type": content_type}, timeout=RESPONSE_S_MAX).raise_for_status()


def encode_batch(otlp: Mapping[str, Any]) -> bytes:
    """Encode the result of `spans_to_json`."""
    (batch,) = otlp["resourceSpans"]
    attributes = {each["key"]: each for each in batch["resource"]["attributes"]}
    service = attributes.pop("service.name")["value"]["stringValue"]
    process = _string(1, service) + _structs(2, [_tag(each) for each in attributes.values()]) + STOP
    spans = [_span(span) for scope in batch["scopeSpans"] for span in scope["spans"]]
    return pack(">BH", STRUCT, 1) + process + _structs(2, spans) + STOP


def _span(span: Mapping[str, Any]) -> bytes:
    tags: dict[str, Any] = {"span.kind": SPAN_KINDS[span["kind"]]}
    if span["status"].get("code"):
        tags |= {"error": True, "otel.status_description": span["status"]["message"]}
    start_us = int(span["startTimeUnixNano"]) // 1000
    return b"".join(
        (
            _ids(1, span),
            _i64(4, int(span.get("parentSpanId", "0"), 16)),
            _string(5, span["name"]),
            _structs(6, [_i32(1, FOLLOWS_FROM) + _ids(2, link) + STOP for link in span.get("links", ())]),
            _i32(7, SAMPLED),
            _i64(8, start_us),
            _i64(9, int(span["endTimeUnixNano"]) // 1000 - start_us),
            _structs(10, [_tag(each) for each in (*span["attributes"], *attributes_json(tags))]),
            STOP,
        )
    )


def _ids(first_field: int, span: Mapping[str, Any]) -> bytes:
    high, low = divmod(int(span["traceId"], 16), 1 << 64)
    return _i64(first_field, low) + _i64(first_field + 1, high) + _i64(first_field + 2, int(span["spanId"], 16))


def _tag(attribute: Mapping[str, Any]) -> bytes:
    ((kind, value),) = attribute["value"].items()
    if kind == "boolValue":
        typed = _i32(2, BOOL_TAG) + pack(">BH?", BOOL, 5, value)
    elif kind == "intValue":
        typed = _i32(2, LONG_TAG) + _i64(6, int(value))
    elif kind == "doubleValue":
        typed = _i32(2, DOUBLE_TAG) + pack(">BHd", DOUBLE, 4, value)
    else:
        typed = _i32(2, STRING_TAG) + _string(3, str(value))
    return _string(1, attribute["key"]) + typed + STOP


def _i32(field: int, value: int) -> bytes:
    return pack(">BHi", I32, field, value)


def _i64(field: int, value: int) -> bytes:
    return pack(">BHQ", I64, field, value % (1 << 64))


def _string(field: int, text: str) -> bytes:
    content = text.encode(errors="replace")
    return pack(">BHi", STRING, field, len(content)) + content


def _structs(field: int, structs: Sequence[bytes]) -> bytes:
    return pack(">BHBi", LIST, field, STRUCT, len(structs)) + b"".join(structs)
