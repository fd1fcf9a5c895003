"""A delayed transaction is reported while it waits, and its trace leads to the failover that it waited for."""

import pytest

from flashblocks.cli.trace.command import render_trace
from flashblocks.tracing import names
from flashblocks.tracing.context import failover_root, transaction_root
from flashblocks.tracing.peer_waits import PeerWait, PeerWaits
from flashblocks.tracing.reader import select_trace
from flashblocks.tracing.summary import summarize
from flashblocks.tracing.transaction_spans import CALLER_RECORDS_ROOT, WAITING_S_MAX, SendTrace
from flashblocks.tracing.window import Window
from flashblocks.wire.payload_id import with_payload_era
from tests.tracing.tracer_harness import TracerHarness, hex_id

TX, OTHER = b"\1" * 32, b"\2" * 32
PAYLOAD = b"\3" * 8


@pytest.fixture
def harness():
    return TracerHarness()


@pytest.fixture
def sends(harness):
    sends = SendTrace(harness.stages, names.SEND)
    sends.on_flashblock(901, 4, PAYLOAD, 100.0)
    sends.on_accepted(TX, 101.0, 101.0, "")
    return sends


def test_transaction_links_to_the_failover_that_it_overlapped(harness, sends):
    sends.on_flashblock(901, 5, PAYLOAD, 130.0)
    sends.on_accepted(OTHER, 130.1, 130.1, "")
    sends.on_flashblock(901, 5, PAYLOAD, 130.2)
    sends.on_included("", 7, 3, [TX, OTHER], 130.2, 130.2)
    spans = harness.spans()
    (wait,) = [span for span in spans if span.name == names.FAILOVER_WAIT]
    failover = hex_id(failover_root(901, 5))
    assert (wait.trace_id, wait.links) == (hex_id(transaction_root(TX)), ((failover, failover[:16]),))
    shown = render_trace(select_trace(spans, wait.trace_id), None, 80, " --name one")
    assert f"waited 29 s for the failover to epoch 5: flashblocks trace {failover} --name one" in shown


def test_trace_names_the_peer_that_a_send_waited_for(harness, sends):
    waits = PeerWaits(harness.tracer)
    waits.add(TX, PeerWait(peer="ingress [::1]:8080", purpose="send", start=101.0, end=101.865, outcome="no response"))
    waits.record(TX, transaction_root(TX))
    sends.on_included("", 7, 3, [TX], 102.0, 102.0)
    shown = render_trace(select_trace(harness.spans(), hex_id(transaction_root(TX))), None, 80)
    assert "waited 865 ms for ingress [::1]:8080 (send): no response" in shown


def test_rewind_is_no_failover(harness, sends):
    sends.on_flashblock(901, 5, with_payload_era(PAYLOAD, 1), 102.0)
    sends.on_included("", 7, 3, [TX], 102.0, 102.0)
    assert names.FAILOVER_WAIT not in {span.name for span in harness.spans()}


@pytest.mark.parametrize(("until", "waiting"), [(101.9, 0), (116.5, 1), (116.9, 0), (117.5, 0)])
def test_waiting_transaction_is_counted_once(harness, sends, until, waiting):
    sends.on_accepted(OTHER, 101.0, 101.0, CALLER_RECORDS_ROOT)
    for now in (101.5, 116.0):
        sends.report_waiting(now)
    sends.on_included("", 7, 3, [TX], 116.8, 116.8)
    for now in (117.0, 118.0):
        sends.report_waiting(now)
    spans = harness.spans()
    found = summarize(Window(until - 10, until, spans)).transactions
    assert (found.waiting, found.longest_wait_ms, found.count) == (waiting, 15_500 * waiting, until > 116.8)
    assert sum(span.name == names.WAITING for span in spans) == 2


def test_transaction_that_never_ends_gets_an_error_without_further_traffic(harness, sends):
    sends.report_waiting(101.0 + WAITING_S_MAX)
    assert [span.error for span in harness.spans() if not span.parent_id] == [names.TRANSACTION_LOST]
