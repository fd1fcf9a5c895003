"""A delayed transaction's trace names the cause, and no other."""

from collections import Counter
from typing import NamedTuple

import msgspec
import pytest

from flashblocks.cli.trace.command import as_json, render_trace
from flashblocks.tracing import names
from flashblocks.tracing.builder_spans import BuildTrace
from flashblocks.tracing.context import TraceContext, transaction_root
from flashblocks.tracing.delays import Arrival
from flashblocks.tracing.events import Event, Kind
from flashblocks.tracing.peer_waits import PeerWait
from flashblocks.tracing.reader import select_trace
from flashblocks.tracing.transaction_spans import SendTrace
from flashblocks.wire.hexadecimal import WireError
from tests.tracing.tracer_harness import TracerHarness, hex_id

SENDER = b"\xaa" * 20
PAYLOAD = b"\3" * 8
INTERVAL_S = 0.2


class Transaction(NamedTuple):
    nonce: int
    sender: bytes = SENDER
    max_fee_per_gas: int = 100

    @property
    def hash(self):
        return self.sender + self.nonce.to_bytes(12, "big")


class Node:
    """An rpc-node's and a builder's traces, on a clock that each flashblock advances."""

    def __init__(self):
        self.harness = TracerHarness()
        self.sends = SendTrace(self.harness.stages, names.SEND)
        self.builder = BuildTrace(self.harness.stages, 901)
        self.now = 100.0
        self.stream()

    def send(self, transaction, queued_s=0.0):
        self.sends.on_submitted(transaction, Arrival(self.now - queued_s, self.now))
        self.sends.on_accepted(transaction.hash, self.now, self.now, "")
        self.builder.on_transaction_received(transaction.hash, self.now)

    def stream(self, *transactions, count=1, base_fee=50, is_full=False):
        hashes = [transaction.hash for transaction in transactions]
        for _ in range(count):
            self.now += INTERVAL_S
            text = self.builder.on_built(PAYLOAD, 7, 1, self.now, self.now, hashes)
            self.builder.on_published(PAYLOAD, 7, 1, hashes, self.now, is_full=is_full)
            self.sends.on_flashblock(901, 4, PAYLOAD, self.now, base_fee, transactions)
            self.sends.on_included(text, 7, 1, hashes, self.now, self.now)

    def trace(self, transaction):
        return select_trace(self.harness.spans(), hex_id(transaction_root(transaction.hash)))

    def explain(self, transaction):
        lines = (line for line in render_trace(self.trace(transaction), None, 80) if isinstance(line, str))
        return [line for line in lines if line.startswith(("cause", "waited"))]


@pytest.fixture
def node():
    return Node()


def test_prompt_transactions_have_a_sender_and_no_cause(node):
    node.send(Transaction(1))
    node.send(Transaction(0))
    node.stream(Transaction(0), Transaction(1))
    assert node.explain(Transaction(1)) == []
    assert node.trace(Transaction(1))[0].attributes[names.TX_SENDER] == "0x" + SENDER.hex()


def test_trace_begins_when_the_request_reached_the_socket(node):
    node.now += 3
    node.send(Transaction(0), queued_s=0.5)
    node.send(Transaction(0), queued_s=2.9)  # the original, whose client has timed out
    node.stream(Transaction(0))
    found = as_json(node.trace(Transaction(0)), None)
    assert (found["duration_ms"], found["cause"]) == (3100, "socket queue")
    assert node.explain(Transaction(0))[1] == "waited 2.9 s for 0 to read the request"


def test_ended_nonce_gap_is_named_in_every_transaction_behind_it(node):
    node.send(Transaction(1))
    node.send(Transaction(2))
    node.stream(count=15)
    node.send(Transaction(0))
    node.stream(Transaction(0), Transaction(1))
    node.stream(Transaction(2))
    named = ["cause: nonce gap", "waited 3.0 s for an earlier nonce: nonce 0 was missing"]
    assert [node.explain(Transaction(nonce)) for nonce in range(3)] == [[], named, named]


def test_nonce_gap_that_was_filled_through_another_node(node):
    node.send(Transaction(1))
    node.stream(count=15)
    node.stream(Transaction(0), Transaction(1))
    assert node.explain(Transaction(1))[0] == "cause: nonce gap"


def test_previous_nonce_through_another_node_is_no_gap_during_a_silence(node):
    node.send(Transaction(1))
    node.now += 3
    node.stream()
    node.stream(Transaction(0), Transaction(1))
    assert node.explain(Transaction(1)) == ["cause: no flashblocks", "waited 3.2 s for the next flashblock"]


def test_full_flashblocks_outrank_a_gap_that_is_only_inferred(node):
    node.send(Transaction(1))
    node.stream(count=15, is_full=True)
    node.stream(Transaction(0), Transaction(1))
    assert node.explain(Transaction(1))[0] == "cause: full flashblocks"


def test_fee_cap_below_the_base_fee(node):
    node.stream(base_fee=120)
    node.send(Transaction(0))
    node.stream(count=9, base_fee=110)
    node.stream(Transaction(0), base_fee=100)
    waited = "waited 2.0 s for a lower base fee: its fee cap is 100 wei"
    assert node.explain(Transaction(0)) == ["cause: low fee cap", waited]


def test_backlog_of_one_sender_is_no_nonce_gap(node):
    node.send(Transaction(0))
    node.send(Transaction(1))
    node.stream(count=10, is_full=True)
    node.stream(Transaction(0), Transaction(1))
    assert node.explain(Transaction(1)) == ["cause: full flashblocks", "waited 2.0 s for room in a flashblock"]


@pytest.mark.parametrize("is_streamed", [True, False])
def test_silent_stream_outranks_the_peer_that_waited_for_it_too(node, is_streamed):
    node.send(Transaction(0))
    node.sends.peer_waits.add(Transaction(0).hash, PeerWait("ingress-0", "send", node.now, node.now + 1.9, "ok"))
    if is_streamed:
        node.now += 2 - INTERVAL_S
        node.stream(Transaction(0))
    else:
        node.sends.on_included("", 7, None, [Transaction(0).hash], node.now + 2, node.now + 2)
    assert node.explain(Transaction(0))[:2] == ["cause: no flashblocks", "waited 2.0 s for the next flashblock"]


@pytest.mark.parametrize(("interval_s", "is_silence"), [(1.0, False), (3.0, True)])
def test_silence_is_relative_to_the_flashblock_time_of_the_chain(node, interval_s, is_silence):
    for _ in range(8):
        node.now += 1 - INTERVAL_S
        node.stream()
    node.send(Transaction(0))
    node.now += interval_s - INTERVAL_S
    node.stream(Transaction(0))
    assert ("cause: no flashblocks" in node.explain(Transaction(0))) == is_silence


@pytest.mark.parametrize("is_known_before", [True, False])
async def test_wait_links_to_the_events_that_overlap_it(node, is_known_before):
    fault = TraceContext(7 << 64, 7)

    async def announce():
        for start, end in ((90, 100), (101, 200), (101, 200), (103, 104)):
            event = Event(Kind.FAULT, "proxy-0", start, end, "hang", fault.traceparent)
            await node.sends.event_links.link(msgspec.to_builtins(event))

    if is_known_before:
        await announce()
    node.send(Transaction(0))
    node.now += 2 - INTERVAL_S
    node.stream(Transaction(0))
    node.send(Transaction(1))
    node.stream(Transaction(1))
    await announce()
    waited = f"waited 1.2 s during fault hang proxy-0: flashblocks trace {hex_id(fault)}"
    assert (node.explain(Transaction(0))[2:], node.explain(Transaction(1))) == ([waited], [])
    (link,) = [span for span in node.trace(Transaction(0)) if span.attributes.get(names.WAIT_CAUSE) == "fault"]
    assert link.links[0][0] == link.attributes[names.WAIT_TRACE_ID] == hex_id(fault)


async def test_flashblock_with_many_long_waits_records_few_spans_at_once(node):
    transactions = [Transaction(0, number.to_bytes(20, "big")) for number in range(50)]
    node.stream(count=64)
    for transaction in transactions:
        node.send(transaction)
    node.sends.on_flashblock(901, 5, PAYLOAD, node.now + 0.1)
    for _ in range(64):
        node.now += 1
        node.stream()
        await node.sends.event_links.link(msgspec.to_builtins(Event(Kind.STALL, "proxy-0", node.now - 1, node.now)))
    node.stream(*transactions)
    causes = Counter(span.attributes.get(names.WAIT_CAUSE) for span in node.harness.spans())
    assert (causes["stall"], causes["no flashblocks"], causes["failover"]) == (256, 8 * 50, 50)


async def test_malformed_event_is_rejected(node):
    with pytest.raises(WireError, match="event: "):
        await node.sends.event_links.link({"kind": "fault"})


def test_delay_without_a_known_wait_is_attributed_to_its_hop(node):
    node.send(Transaction(0))
    node.stream(count=10)
    node.stream(Transaction(0))
    assert node.explain(Transaction(0)) == ["cause: slow hop pool"]


def test_brief_wait_is_not_the_cause_of_a_late_drop(node):
    node.send(Transaction(5))
    node.now += 0.3
    node.stream(count=50)
    node.sends.on_dropped(Transaction(5).hash, node.now, "not included within 10 s")
    assert node.explain(Transaction(5)) == ["waited 500 ms for the next flashblock"]
