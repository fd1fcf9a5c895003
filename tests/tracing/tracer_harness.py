"""Test harness with a stage recorder whose spans are kept in memory."""

import asyncio
import secrets
from collections import defaultdict

from opentelemetry.sdk.trace.export import SpanExportResult
from prometheus_client import CollectorRegistry

from flashblocks.tracing import names
from flashblocks.tracing.events import record_event
from flashblocks.tracing.failover_spans import Detection, FailoverTrace
from flashblocks.tracing.fault_spans import FaultTrace
from flashblocks.tracing.otlp_json import spans_to_json
from flashblocks.tracing.reader import spans_from_otlp
from flashblocks.tracing.stages import StageRecorder
from flashblocks.tracing.tracer import Tracer, create_tracer
from flashblocks.tracing.transaction_spans import SendTrace


class MemoryExporter:
    def __init__(self):
        self.lines = []

    def export(self, resource, spans):
        self.lines.append(spans_to_json(resource, spans))
        return SpanExportResult.SUCCESS


class TracerHarness:
    """A tracer and a stage recorder, with access to the recorded spans."""

    def __init__(self, sample_ratio=1.0):
        self._exporter = MemoryExporter()
        self.registry = CollectorRegistry()
        self.tracer = Tracer("test", "0", self._exporter, sample_ratio=sample_ratio)
        self.stages = StageRecorder(self.tracer, self.registry)

    def spans(self):
        self.tracer.flush()  # close() waits only one second, which may be too short on a busy machine
        self.tracer.close()
        return [span for line in self._exporter.lines for span in spans_from_otlp(line)]

    def traces(self):
        found = defaultdict(list)
        for span in self.spans():
            found[span.trace_id].append(span)
        return found


def record_failover(failover, epoch, started):
    """Record a failover of half a second in which sequencer-1 replaces a killed sequencer-0 in block 22."""
    failover.on_leader_status(epoch - 1, None)
    failover.on_committed("sequencer-0", epoch - 1, 22, 3, started)
    failover.on_leader_status(epoch - 1, Detection("leader lost", "conductor", "connection closed", started + 0.2))
    failover.on_leader_status(epoch, None)
    failover.on_leadership_changed(True, started + 0.3)
    failover.on_local_claim(epoch, started + 0.35)
    failover.on_sequencer_starting(started + 0.36)
    failover.on_sequencer_started(started + 0.4)
    failover.on_committed("sequencer-1", epoch, 22, 4, started + 0.5)


def write_failover(data_dir, epoch, started):
    """Write such a failover into a cluster's data directory, and return its trace id."""
    tracer = create_tracer("conductor", "sequencer-1", data_dir / "sequencer-1" / "conductor", {})
    failover = FailoverTrace(StageRecorder(tracer), 901, "sequencer-1")
    record_failover(failover, epoch, started)
    tracer.flush()
    tracer.close()
    return failover.last_summary["trace_id"]


def write_fault(data_dir, start, end):
    """Write the span of a hang into a cluster's data directory, and return its trace id."""
    tracer = create_tracer("conductor", "sequencer-2", data_dir / "sequencer-2" / "conductor", {})
    trace_id = secrets.token_hex(16)
    fault = {"trace_id": trace_id, "kind": "hang", "target": "sequencer-0", "start": start, "end": end, "outcome": "ok"}
    asyncio.run(FaultTrace(tracer).record(fault))
    tracer.flush()
    tracer.close()
    return trace_id


def write_events(data_dir, *events):
    """Write events into a cluster's data directory, as its supervisor does."""
    tracer = create_tracer("events", "host", data_dir / "events" / "host", {})
    for event in events:
        record_event(tracer, event)
    tracer.flush()
    tracer.close()


def record_send(data_dir, tx_hash, started):
    """Write an rpc-node's spans of a transaction that takes 200 ms, of which it executes the last 50."""
    tracer = create_tracer("rpc-node", "rpc-0", data_dir, {})
    sends = SendTrace(StageRecorder(tracer), names.SEND)
    sends.on_accepted(tx_hash, started, started, "")
    sends.on_included("", 22, 3, [tx_hash], started + 0.15, started + 0.2)
    tracer.flush()
    tracer.close()


def hex_id(context):
    return f"{context.trace_id:032x}"
