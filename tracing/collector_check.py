"""Checks that the OTLP collector accepts spans, since a failed export otherwise shows only in the components' logs."""

import logging
import os
import re
import textwrap
from logging.handlers import BufferingHandler

from opentelemetry.sdk.trace.export import SpanExportResult

from flashblocks.tracing.collector_variables import OTLP_HTTP_PORT
from flashblocks.tracing.exporter_config import create_otlp_exporter, read_endpoints, read_protocol

RESPONSE_S_MAX = 2.0
LOG_RECORDS_MAX = 100
REASON_CHARACTERS_MAX = 300


def check_collector() -> list[str]:
    """Export an empty batch as the components do. Return a warning if the environment's collector does not take it."""
    exporter = create_otlp_exporter(os.environ, RESPONSE_S_MAX)
    if exporter is None:
        return []
    # The exporters report the reason only to their logger.
    logger = logging.getLogger("opentelemetry.exporter")
    handler = BufferingHandler(LOG_RECORDS_MAX)
    logger.addHandler(handler)
    try:
        if exporter.export([]) is SpanExportResult.SUCCESS:
            return []
        reason = handler.buffer[0].getMessage() if handler.buffer else "no response"
    except Exception as error:  # such as a malformed URL or an unreadable certificate
        reason = str(error)
    finally:
        logger.removeHandler(handler)
        exporter.shutdown()
    url = next(filter(None, read_endpoints(os.environ)), "its default address")
    url = re.sub(r"[^/]*@", "", url)  # without the password
    return [
        f"WARNING: the OTLP collector at {url} does not answer or rejects spans over {read_protocol(os.environ)}.",
        "Until it accepts them, they go only to files.",
        f"The usual port is {OTLP_HTTP_PORT}, or 4317 with OTEL_EXPORTER_OTLP_PROTOCOL=grpc.",
        f"The exporter says: {textwrap.shorten(reason, REASON_CHARACTERS_MAX)}",
    ]
