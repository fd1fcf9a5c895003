"""Report where slow Python code replaces the wasm EVM or the native library of a precompile."""

from __future__ import annotations

from prometheus_client import CollectorRegistry, Counter

from flashblocks.actors.execution.evm.native_libraries import load_native_libraries
from flashblocks.execution.evm import backend
from flashblocks.execution.evm.backend import Fallback
from flashblocks.tracing.logs import Logger


def report_engine_fallbacks(registry: CollectorRegistry, log: Logger) -> None:
    """Count this process's fallbacks from now on. Log every fault, and the first fallback for each other reason."""
    for library, error in load_native_libraries().items():
        log.warning("native library unavailable; its precompiles are much slower", library=library, error=error)
    fallbacks = Counter(
        "execution_interpreter_fallbacks",
        "Times that Python code ran because the wasm EVM was unavailable or failed, by reason",
        ["reason"],
        registry=registry,
    )
    counters = {reason: fallbacks.labels(reason.value) for reason in Fallback}
    logged: set[Fallback] = set()

    def report(reason: Fallback, details: str) -> None:
        counters[reason].inc()
        if reason is Fallback.FAULT:
            log.error("wasm EVM failed; fell back to the interpreter", error=details)
        elif reason not in logged:
            logged.add(reason)
            log.warning("wasm EVM unavailable; using the much slower interpreter", reason=reason.value, error=details)

    backend.on_fallback = report
