"""The lines below a transaction's waterfall, which say why it was delayed."""

from collections.abc import Iterator, Sequence

from flashblocks.tracing import names
from flashblocks.tracing.causes import find_waits, main_cause
from flashblocks.tracing.reader import Span


def describe_waits(spans: Sequence[Span], source_options: str) -> Iterator[str]:
    """Yield the main cause, and a line for each wait, with the command for the trace that it links to."""
    if cause := main_cause(spans):
        yield f"cause: {cause}"
    for wait in find_waits(spans):
        subject = wait.name.removeprefix("waits ")
        if wait.stage == names.FAILOVER_WAIT:
            subject = f"for the failover to epoch {wait.attributes[names.FAILOVER_EPOCH]}"
        parts = [f"waited {_format_duration(wait.seconds)} {subject}", wait.attributes.get(names.OUTCOME)]
        parts += (f"flashblocks trace {trace_id.zfill(32)}{source_options}" for trace_id, _ in wait.links)
        yield ": ".join(filter(None, parts))


def _format_duration(seconds: float) -> str:
    if seconds < 1:
        return f"{1000 * seconds:.0f} ms"
    return f"{seconds:.0f} s" if seconds >= 10 else f"{seconds:.1f} s"
