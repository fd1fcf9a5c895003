"""The log line and the metric of each network fault that an rpc-node or a proxy injects for a client."""

from prometheus_client import CollectorRegistry, Counter

from flashblocks.tracing.logs import Logger

NOT_AVAILABLE = (
    "faults are available only where the development methods are, as to local programs after `flashblocks up`"
)


class InjectedFaults:
    """Logs and counts injected faults."""

    def __init__(self, registry: CollectorRegistry, log: Logger) -> None:
        self._log = log
        text = "Faults injected for clients that asked for them with ?faults="
        self._counter = Counter("flashblocks_injected_faults", text, ["fault"], registry=registry)

    def record(self, fault: str, **fields: object) -> None:
        """Record one fault."""
        self._counter.labels(fault).inc()
        self._log.info("fault injected", fault=fault, **fields)
