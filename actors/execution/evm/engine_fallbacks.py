"""Report where slow Python code replaces the wasm EVM or a wasm precompile."""

from prometheus_client import CollectorRegistry, Counter

from flashblocks.execution.evm import backend, portable
from flashblocks.execution.evm.backend import Fallback
from flashblocks.tracing.logs import Logger


def report_engine_fallbacks(registry: CollectorRegistry, log: Logger) -> None:
    """Count this process's fallbacks from now on. Log every fault, and the first fallback for each other reason."""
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

    def report_precompile(error: Exception) -> None:
        report(Fallback.OUT_OF_MEMORY if isinstance(error, MemoryError) else Fallback.FAULT, f"precompile: {error}")

    backend.on_fallback = report
    portable.on_failure = report_precompile
