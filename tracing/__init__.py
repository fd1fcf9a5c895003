"""OpenTelemetry tracing, Prometheus metrics and structured logging, with shared span and attribute names."""

import importlib
import os

if "OTEL_SPAN_ATTRIBUTE_COUNT_LIMIT" in os.environ:  # the SDK parses it on import
    from flashblocks.tracing.unusable_variables import ignoring_unusable_variables

    ignoring_unusable_variables(lambda: importlib.import_module("opentelemetry.sdk.trace"))
