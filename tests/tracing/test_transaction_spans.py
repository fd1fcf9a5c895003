"""Tests that a dropped transaction's trace records the reason."""

from types import SimpleNamespace
from typing import Any

from flashblocks.tracing import names
from flashblocks.tracing.transaction_spans import SendTrace

HASH = b"\x07" * 32


class FakeTracer:
    """A fake tracer that stores the root spans it receives."""

    enabled = samples_all = True

    def __init__(self) -> None:
        self.roots: list[dict[str, Any]] = []

    def record_root(
        self, trace: Any, name: str, start: float, end: float, attributes: dict[str, Any], **more: Any
    ) -> None:
        self.roots.append({"start": start, "end": end, "outcome": attributes[names.OUTCOME], "error": more["error"]})

    def span(self, *args: Any, **more: Any) -> None:
        """Ignore child spans."""


def test_dropped_transaction_records_reason_once() -> None:
    tracer = FakeTracer()
    trace = SendTrace(SimpleNamespace(tracer=tracer), names.SEND)  # type: ignore[arg-type]
    trace.on_accepted(HASH, 1.0, 1.1, "")
    for _ in range(2):
        trace.on_dropped(HASH, 601.0, "no block took it within 600 s")
    reason = "no block took it within 600 s"
    assert tracer.roots == [{"start": 1.0, "end": 601.0, "outcome": reason, "error": reason}]
