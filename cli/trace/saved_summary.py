"""A summary in a file: the JSON of ``trace summary``, to which ``--save`` adds its example traces as OTLP."""

from pathlib import Path

import msgspec

from flashblocks.cli.output import CommandError
from flashblocks.cli.trace.source import Source
from flashblocks.tracing.reader import select_trace, spans_to_otlp
from flashblocks.tracing.summary import Summary


def save_summary(path: Path, summary: Summary, source: Source) -> None:
    """Write the summary and its examples in one line, which is also a trace file."""
    sections = (summary.transactions, summary.blocks, summary.failovers)
    examples = {section.typical_trace_id for section in sections if section.typical_trace_id}
    examples |= {section.slowest.trace_id for section in sections if section.slowest}
    spans = [span for trace_id in sorted(examples) for span in select_trace(source.by_id(trace_id), trace_id)]
    try:
        path.write_bytes(msgspec.json.encode(msgspec.to_builtins(summary) | spans_to_otlp(spans)) + b"\n")
    except OSError as error:
        raise CommandError(f"--save {path}: {error}") from None


def load_summary(path: Path) -> Summary:
    """Return the summary in a file of ``--save`` or ``--json``. Raises CommandError if it is neither."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Summary)
    except (OSError, msgspec.DecodeError) as error:
        raise CommandError(
            f"cannot read a summary from {path} ({error}); write one with: flashblocks trace summary --save FILE"
        ) from None
