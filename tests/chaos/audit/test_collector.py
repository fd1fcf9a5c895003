"""The collector fetches the sealed blocks that the audit needs, in whatever order stream and chain advance."""

import asyncio
import re
from pathlib import Path

import pytest

from flashblocks.chaos.audit.auditor import Audit
from flashblocks.chaos.audit.collector import collect
from flashblocks.chaos.audit.html_report import render_audit_report
from flashblocks.chaos.clients.subscribers import to_seen_event
from tests.actors.op_node.single_sequencer import SingleSequencer
from tests.support.waiting import until


async def test_blocks_streamed_after_they_were_sealed_are_checked_while_the_head_stands_still(tmp_path: Path) -> None:
    sequencer = SingleSequencer(tmp_path)
    await sequencer.start()
    for _ in range(3):
        sequencer.start_block()
        await sequencer.seal()
    audit = Audit("stream", 0.0)
    collecting = asyncio.create_task(collect(sequencer.stream_url, sequencer.rpc_url, audit))

    def checked_blocks() -> int:
        audit.evaluate(0.0, final=True)
        return audit.stats(0.0).blocks

    try:
        await until(lambda: audit.head == 3 and sequencer.proxy.peers, "the audit knows the head and has subscribed")
        for frame in sequencer.frames:
            sequencer.proxy.publish(frame)
        await until(lambda: checked_blocks() == 3, "all three blocks are checked")
    finally:
        collecting.cancel()
        await asyncio.wait([collecting])
        await sequencer.close()


@pytest.mark.parametrize(
    ("has_load", "serves_receipts", "text"),
    [
        (True, True, "PASS: 1 preconfirmation: 1 honoured, 0 broken, 0 unchecked$"),
        (True, False, "PASS: 1 preconfirmation: .*; 1 streamed receipts were not compared, .*eth_getBlockReceipts$"),
        (False, True, "PASS: 2 flashblocks were checked; they had no user transaction"),
    ],
    ids=["everything", "no receipts", "no load"],
)
async def test_verdict_says_what_it_rests_on(tmp_path: Path, has_load: bool, serves_receipts: bool, text: str) -> None:
    sequencer = SingleSequencer(tmp_path)
    await sequencer.start()
    sequencer.start_block()
    sequencer.publish_flashblock(*[sequencer.forge.transfer(0, 0)] * has_load)
    await sequencer.seal()
    if not serves_receipts:
        del sequencer.el.client.rpc_server.methods["eth_getBlockReceipts"]
    audit = Audit("stream", 0.0)
    for frame in sequencer.frames:
        audit.record(to_seen_event(0.0, "stream", frame, True))
    collecting = asyncio.create_task(collect(sequencer.stream_url, sequencer.rpc_url, audit))
    try:
        await until(lambda: audit.head == 1, "the audit has read the block")
    finally:
        collecting.cancel()
        await asyncio.wait([collecting])
        await sequencer.close()
    audit.evaluate(0.0, final=True)
    assert re.match(text, audit.stats(0.0).format_verdict())
    report = render_audit_report(audit, "node", 0.0)
    assert ("receipts were not compared" in report) != serves_receipts and "p99" not in report
