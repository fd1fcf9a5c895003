"""The collector fetches the sealed blocks that the audit needs, in whatever order stream and chain advance."""

import asyncio
from pathlib import Path

from flashblocks.chaos.audit.auditor import Audit
from flashblocks.chaos.audit.collector import collect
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
