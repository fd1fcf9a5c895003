"""OpenTelemetry's OTLP/HTTP exporter, extended to notice the spans that a collector answers but does not take.

The exporter itself regards a redirect as success without following it, and ignores the response's body.
"""

import logging
import os
from collections.abc import Sequence
from importlib.metadata import entry_points
from typing import Any

from google.protobuf.message import DecodeError
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceResponse
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export import SpanExportResult
from requests import PreparedRequest, Response, Session
from requests.utils import get_netrc_auth

from flashblocks.http_proxy import add_host_if_private, bypasses_proxy
from flashblocks.http_session import create_session
from flashblocks.tracing.sink_queue import Sink, dropped
from flashblocks.wire.urls import redact_secrets

CREDENTIAL_PROVIDER_VARIABLES = (
    "OTEL_PYTHON_EXPORTER_OTLP_HTTP_CREDENTIAL_PROVIDER",
    "OTEL_PYTHON_EXPORTER_OTLP_HTTP_TRACES_CREDENTIAL_PROVIDER",
)
"""These name a plugin that supplies the exporter's session."""
CREDENTIAL_PROVIDER_GROUP = "opentelemetry_otlp_credential_provider"

_log = logging.getLogger("opentelemetry.exporter.flashblocks")


class HttpExporter(OTLPSpanExporter):
    """Fails a batch that is redirected, and counts the spans that a partial success rejects as dropped."""

    def __init__(self, endpoint: str | None, timeout: float | None) -> None:
        self._last_response: Response | None = None
        session = _create_session()
        self._session_send = session.send
        session.send = self._send  # type: ignore[method-assign]
        super().__init__(endpoint=endpoint, timeout=timeout, session=session)

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        """Send one batch."""
        result = super().export(spans)
        response = self._last_response
        if result is SpanExportResult.FAILURE or response is None:
            return result
        if response.status_code >= 300:
            target = redact_secrets(response.headers.get("Location", "another URL").partition("?")[0])
            _log.error("the collector redirects to %s (HTTP %d); export to that URL", target, response.status_code)
            return SpanExportResult.FAILURE
        try:
            partial = ExportTraceServiceResponse.FromString(response.content).partial_success
        except DecodeError:  # some collectors answer in JSON or text
            return result
        if (rejected := min(partial.rejected_spans, len(spans))) > 0:
            _log.warning("the collector rejected %d of %d spans: %.300s", rejected, len(spans), partial.error_message)
            dropped[Sink.COLLECTOR] += rejected
        return result

    def _send(self, request: PreparedRequest, **options: Any) -> Response:
        add_host_if_private(request.url or "")
        if bypasses_proxy(request.url or ""):  # a plugin's session reads the proxy variables itself
            options["proxies"] = {}
        if "Authorization" not in request.headers and (login := get_netrc_auth(request.url or "")):
            request.prepare_auth(login)  # as the SDK's own session does
        self._last_response = self._session_send(request, **options)
        return self._last_response


def _create_session() -> Session:
    provider = next(filter(None, map(os.environ.get, CREDENTIAL_PROVIDER_VARIABLES)), None)
    if provider is None:
        return create_session()
    for plugin in entry_points(group=CREDENTIAL_PROVIDER_GROUP, name=provider):
        if isinstance(session := plugin.load()(), Session):
            return session
    raise ValueError(f"no installed credential provider named {provider!r} returns a requests.Session")
