"""Exporter, batching and sampling configuration from the OTEL_* environment variables.

The variables are read once per process. The exporters read the connection settings themselves:
OTEL_EXPORTER_OTLP_HEADERS, _TIMEOUT, _COMPRESSION, _CERTIFICATE, _CLIENT_KEY, _CLIENT_CERTIFICATE and their _TRACES_
forms. An invalid value is logged and treated as unset (OpenTelemetry, "SDK environment variables").
"""

import importlib
import logging
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from urllib.parse import quote

import msgspec
from opentelemetry.sdk.trace.export import SpanExporter

from flashblocks.http_proxy import add_host_if_private
from flashblocks.proxy_choice import UnusableProxy, proxy_for
from flashblocks.tracing.collector_variables import JAEGER_V1_VARIABLE, TRACES_PATH
from flashblocks.tracing.jaeger_thrift import JaegerThriftExporter
from flashblocks.tracing.otlp_json import FileExporter
from flashblocks.tracing.span_record import Exporter
from flashblocks.wire.urls import split_credentials

QUEUE_SPANS_MAX = 8192
BATCH_SPANS_MAX = 512
BATCH_DELAY_MS = 1000  # a killed process loses at most this window of spans
EXPORT_TIMEOUT_MS = 5000

GRPC = "grpc"
HTTP = "http/protobuf"
TRACE_ID_HALF = 1 << 64

_log = logging.getLogger("opentelemetry.flashblocks")


class BatchConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Span batching limits (OTEL_BSP_*). The default delay is shorter and the queue longer than the SDK's."""

    queue_spans_max: int = QUEUE_SPANS_MAX
    batch_spans_max: int = BATCH_SPANS_MAX
    delay_ms: int = BATCH_DELAY_MS
    timeout_ms: int = EXPORT_TIMEOUT_MS
    """How long `Tracer.flush` waits by default. It limits no export."""


def is_tracing_enabled(variables: Mapping[str, str]) -> bool:
    """Return False if tracing is disabled by OTEL_SDK_DISABLED=true or OTEL_TRACES_EXPORTER=none."""
    return variables.get("OTEL_SDK_DISABLED", "").lower() != "true" and variables.get("OTEL_TRACES_EXPORTER") != "none"


def read_batch_config(variables: Mapping[str, str]) -> BatchConfig:
    """Read OTEL_BSP_SCHEDULE_DELAY, _EXPORT_TIMEOUT, _MAX_QUEUE_SIZE and _MAX_EXPORT_BATCH_SIZE."""
    queue = _read_positive_int(variables, "OTEL_BSP_MAX_QUEUE_SIZE", QUEUE_SPANS_MAX)
    return BatchConfig(
        queue_spans_max=queue,
        batch_spans_max=min(queue, _read_positive_int(variables, "OTEL_BSP_MAX_EXPORT_BATCH_SIZE", BATCH_SPANS_MAX)),
        delay_ms=_read_positive_int(variables, "OTEL_BSP_SCHEDULE_DELAY", BATCH_DELAY_MS),
        timeout_ms=_read_positive_int(variables, "OTEL_BSP_EXPORT_TIMEOUT", EXPORT_TIMEOUT_MS),
    )


def read_sample_ratio(variables: Mapping[str, str]) -> float:
    """Return the fraction of ordinary traces to record, from OTEL_TRACES_SAMPLER and OTEL_TRACES_SAMPLER_ARG.

    Our root spans have no parent, so a `parentbased_` sampler has the ratio of its underlying sampler.
    """
    sampler = variables.get("OTEL_TRACES_SAMPLER", "").strip().lower().removeprefix("parentbased_")
    if sampler in ("", "always_on"):
        return 1.0
    if sampler == "always_off":
        return 0.0
    if sampler == "traceidratio":
        text = variables.get("OTEL_TRACES_SAMPLER_ARG", "1.0")
        try:
            ratio = float(text)
        except ValueError:
            ratio = -1.0
        if 0.0 <= ratio <= 1.0:
            return ratio
        _log.warning("OTEL_TRACES_SAMPLER_ARG=%r is not a ratio between 0 and 1; sampling every trace", text)
        return 1.0
    _log.warning("OTEL_TRACES_SAMPLER=%r is not supported; sampling every trace", sampler)
    return 1.0


def is_parent_based(variables: Mapping[str, str]) -> bool:
    """Return whether OTEL_TRACES_SAMPLER names a `parentbased_` sampler."""
    return variables.get("OTEL_TRACES_SAMPLER", "").strip().lower().startswith("parentbased_")


def is_sampled(trace_id: int, ratio: float) -> bool:
    """Return whether a trace is sampled at this ratio. Every process agrees (the SDK's TraceIdRatioBased)."""
    return trace_id % TRACE_ID_HALF < round(ratio * TRACE_ID_HALF)


def create_exporters(path: Path | None, variables: Mapping[str, str]) -> list[Exporter]:
    """Create a file exporter for `path`, if given, and one for the collector, if any is configured.

    The file is written even with a collector, because `flashblocks trace` and the live page cannot query every kind.
    """
    if not is_tracing_enabled(variables):
        return []
    files: list[Exporter] = [] if path is None else [FileExporter(path)]
    requested = variables.get("OTEL_TRACES_EXPORTER", "")
    if requested not in ("", "otlp"):
        _log.warning("OTEL_TRACES_EXPORTER=%r is not supported; use otlp or none", requested)
    jaeger_url = variables.get(JAEGER_V1_VARIABLE)
    exporter = JaegerThriftExporter(jaeger_url) if jaeger_url else create_otlp_exporter(variables)
    return files if exporter is None else [*files, exporter]


def create_otlp_exporter(variables: Mapping[str, str], timeout_s: float | None = None) -> SpanExporter | None:
    """Create the OTLP exporter, or return None if no collector is configured."""
    traces_endpoint, base_endpoint = read_endpoints(variables)
    is_configured = traces_endpoint or base_endpoint or variables.get("OTEL_TRACES_EXPORTER") == "otlp"
    if not is_configured or not is_tracing_enabled(variables):
        return None
    if read_protocol(variables) == GRPC:
        endpoint, credentials = split_credentials(traces_endpoint or base_endpoint)
        insecure = endpoint.startswith("http://") or None  # None defers to OTEL_EXPORTER_OTLP_INSECURE
        exporter = import_otlp(GRPC)(
            endpoint=endpoint or None,
            insecure=insecure,
            headers=_grpc_headers(variables, credentials),
            timeout=timeout_s,
            channel_options=(_grpc_proxy_option(endpoint or "localhost"),),
        )
    else:
        url = traces_endpoint or (base_endpoint.rstrip("/") + TRACES_PATH if base_endpoint else None)
        exporter = import_otlp(HTTP)(endpoint=url, timeout=timeout_s)
    return exporter


def _grpc_headers(variables: Mapping[str, str], credentials: Mapping[str, str]) -> str:
    """Return the configured headers and those of a URL's credentials, in the syntax of OTEL_EXPORTER_OTLP_HEADERS."""
    own = variables.get("OTEL_EXPORTER_OTLP_TRACES_HEADERS") or variables.get("OTEL_EXPORTER_OTLP_HEADERS", "")
    return ",".join(filter(None, [own, *(f"{name}={quote(value)}" for name, value in credentials.items())]))


def _grpc_proxy_option(endpoint: str) -> tuple[str, str | int]:
    add_host_if_private(endpoint)
    try:
        proxy = proxy_for(f"grpc://{endpoint.split('//', 1)[-1].lstrip('/')}")
    except UnusableProxy as error:  # tracing never stops a component
        _log.warning("%s; exporting directly", error)
        proxy = None
    return ("grpc.http_proxy", proxy) if proxy else ("grpc.enable_http_proxy", 0)


def read_protocol(variables: Mapping[str, str]) -> str:
    """Return the OTLP protocol from OTEL_EXPORTER_OTLP_TRACES_PROTOCOL or OTEL_EXPORTER_OTLP_PROTOCOL."""
    requested = (
        variables.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL") or variables.get("OTEL_EXPORTER_OTLP_PROTOCOL") or HTTP
    )
    if requested not in (GRPC, HTTP):
        _log.warning("OTEL_EXPORTER_OTLP_PROTOCOL=%r is not supported; use %s or %s", requested, HTTP, GRPC)
    return GRPC if requested == GRPC else HTTP


def import_otlp(requested: str) -> Callable[..., SpanExporter]:
    """Import and return the OTLP exporter class for a protocol. The import is lazy because it takes 0.1 to 0.2 s."""
    if requested == GRPC:
        from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter as OverGrpc

        return OverGrpc
    from flashblocks.tracing.http_exporter import HttpExporter

    return HttpExporter


def import_exporter() -> None:
    """Import the configured exporter in advance, so that processes forked later share the import."""
    traces_endpoint, base_endpoint = read_endpoints(os.environ)
    if is_tracing_enabled(os.environ) and (traces_endpoint or base_endpoint):
        import_otlp(read_protocol(os.environ))
    elif os.environ.get(JAEGER_V1_VARIABLE):
        importlib.import_module("flashblocks.http_session")


def read_endpoints(variables: Mapping[str, str]) -> tuple[str, str]:
    """Return the URL for traces and the base URL, of which the first has precedence. Either may be empty."""
    return (
        variables.get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "").strip(),
        variables.get("OTEL_EXPORTER_OTLP_ENDPOINT", "").strip(),
    )


def _read_positive_int(variables: Mapping[str, str], name: str, default: int) -> int:
    text = variables.get(name, "").strip()
    if text.isascii() and text.isdigit() and int(text) > 0:
        return int(text)
    if text:
        _log.warning("%s=%r is not a positive integer; using %d", name, text, default)
    return default
