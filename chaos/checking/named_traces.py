"""The traces that a result names: each failover, the block of the longest silence, and the slowest transaction."""

from collections.abc import Sequence
from typing import TypedDict

import msgspec

from flashblocks.chaos.checking.failover_causes import measured_failovers
from flashblocks.chaos.checking.waits import Wait
from flashblocks.chaos.history import DrillStarted, FailoverTraced, FlashblockSeen, HistoryEvent, SealAnnounced
from flashblocks.tracing.context import block_root, transaction_root
from flashblocks.wire.hexadecimal import to_bytes


class NamedTrace(msgspec.Struct, frozen=True, kw_only=True):
    """A trace, and the command that shows it. Both are empty if the history does not say how its id is derived."""

    trace_id: str = ""
    command: str = ""
    jaeger: str | None = None
    """The trace's URL in the cluster's own Jaeger, if it has one."""


class TracedFailover(NamedTrace, frozen=True, kw_only=True):
    """A failover and its trace. `pause_ms` is None if its leader knew of no earlier one."""

    epoch: int
    pause_ms: float | None


class TracedBlock(NamedTrace, frozen=True, kw_only=True):
    """A block and its trace."""

    number: int


class TracedTransaction(NamedTrace, frozen=True, kw_only=True):
    """A transaction and its trace. `is_waiting` if it had no preconfirmation when the recording ended."""

    transaction: str
    is_waiting: bool


class _TraceFields(TypedDict, total=False):
    trace_id: str
    command: str
    jaeger: str | None


def trace_failovers(history: Sequence[HistoryEvent], header: DrillStarted | None) -> list[TracedFailover]:
    """Return the failovers that have a trace, in order."""
    measured = measured_failovers(history)
    return [
        TracedFailover(
            epoch=event.epoch, pause_ms=event.took_ms if event in measured else None, **_fields(event.trace_id, header)
        )
        for event in history
        if isinstance(event, FailoverTraced) and event.trace_id
    ]


def trace_transaction(wait: Wait, header: DrillStarted | None) -> TracedTransaction:
    """Return the transaction of a wait. Its trace is recorded only when the wait ends."""
    fields = _TraceFields()
    if header is not None and header.run_id and wait.has_ended:
        root = transaction_root(to_bytes(wait.transaction), bytes.fromhex(header.run_id))
        fields = _fields(f"{root.trace_id:032x}", header)
    return TracedTransaction(transaction=wait.transaction, is_waiting=not wait.has_ended, **fields)


def trace_block(
    history: Sequence[HistoryEvent], start: float, end: float, header: DrillStarted | None
) -> TracedBlock | None:
    """Return the block that was being built in the middle of a silence, or None if no flashblock came before it."""
    streamed = [event for event in history if isinstance(event, FlashblockSeen) and event.edge]
    flashblock = next((event for event in reversed(streamed) if event.at <= start), None)
    if flashblock is None:
        return None
    seals = (event for event in history if isinstance(event, SealAnnounced) and start <= event.at <= (start + end) / 2)
    if flashblock.number in {each.number for each in seals}:
        flashblock = next((event for event in streamed if event.at >= end), flashblock)
    fields = _TraceFields()
    if header is not None and header.run_id:
        root = block_root(header.chain_id, to_bytes(flashblock.payload_id), bytes.fromhex(header.run_id))
        fields = _fields(f"{root.trace_id:032x}", header)
    return TracedBlock(number=flashblock.number, **fields)


def _fields(trace_id: str, header: DrillStarted | None) -> _TraceFields:
    jaeger = None if header is None else header.jaeger
    link = jaeger and f"{jaeger}/trace/{trace_id}"
    return _TraceFields(trace_id=trace_id, command=f"flashblocks trace {trace_id}", jaeger=link)
