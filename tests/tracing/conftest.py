"""Silence the exporter's logger, since these tests send spans to collectors that do not exist."""

import logging

# The exporter's thread logs errors to stderr at interpreter exit, which would follow pytest's summary line.
logging.getLogger("opentelemetry").setLevel(logging.CRITICAL + 1)
