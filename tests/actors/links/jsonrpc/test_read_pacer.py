"""A burst of reads that each block the event loop does not hold up other requests."""

import asyncio

from flashblocks.actors.links.jsonrpc.read_pacer import PAUSE_ITERATIONS, SLICE_S, ReadPacer


async def test_reads_start_in_order_and_pause_after_each_slice(monkeypatch):
    loop = asyncio.get_running_loop()
    started = []
    began = loop.time()
    monkeypatch.setattr(loop, "time", lambda: began + 0.6 * SLICE_S * len(started))
    pacer = ReadPacer()

    async def read(number):
        await pacer.wait()
        started.append(number)

    reads = asyncio.gather(*map(read, range(6)))
    counts = []
    while not reads.done():
        await asyncio.sleep(0)
        counts.append(len(started))
    assert counts[: counts.index(6)] == [2] * (1 + PAUSE_ITERATIONS) + [4] * (1 + PAUSE_ITERATIONS)
    assert started == list(range(6))
