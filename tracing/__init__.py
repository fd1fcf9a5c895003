"""OpenTelemetry tracing, Prometheus metrics and structured logging, with shared span and attribute names."""
