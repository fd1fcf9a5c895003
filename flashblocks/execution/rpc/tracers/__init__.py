"""Tracers for geth's `debug_trace…` methods, one module per tracer."""
