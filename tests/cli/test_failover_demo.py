"""Tests of the traces to which `flashblocks jaeger demo` links. test_jaeger_command.py runs the command itself."""

from flashblocks.cli.failover_demo import find_delay
from flashblocks.tracing import names
from flashblocks.tracing.context import failover_root, transaction_root
from tests.tracing.tracer_harness import TracerHarness, hex_id


def test_links_lead_to_the_kill_and_to_the_best_trace_that_jaeger_has():
    harness = TracerHarness()
    tracer = harness.stages.tracer

    def record(epoch, waited_s, hop=names.COMMIT):
        root = transaction_root(bytes([waited_s]) * 32)
        tracer.record_root(root, names.SEND, 0, 9, {})
        tracer.record_span(root, hop, 8, 9, {})
        links = [failover_root(901, epoch)]
        tracer.record_span(root, names.FAILOVER_WAIT, 0, waited_s, {names.FAILOVER_EPOCH: epoch}, links=links)
        return hex_id(root)

    for epoch in (2, 3, 4):
        tracer.record_root(failover_root(901, epoch), names.FAILOVER, epoch, epoch + 1, {})
    record(2, 8)
    best_first = [(3, record(3, 2)), (3, record(3, 1)), (3, record(3, 5, names.POOL)), (4, record(4, 7))]
    stored = harness.traces()

    def find():
        return find_delay(harness.spans(), lambda trace_id: stored.get(trace_id, []), 3)

    for epoch, trace_id in best_first:
        assert [span.trace_id for span in find()] == [hex_id(failover_root(901, epoch)), trace_id]
        del stored[trace_id]
    assert find() is None
