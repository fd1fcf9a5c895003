"""Measure the websocket-proxy's cost per flashblock from a third-party stream, passed on or opened (decoded).

    python benchmarks/foreign_stream.py

The proxy runs in this process; a second process sends it JSON and is its only subscriber. A JSON subscriber gets the
text unchanged, so the proxy parses only what it needs. For a binary subscriber the proxy decodes everything, including
receipts. The two modes alternate. The result is this process's CPU time per flashblock, including socket I/O.
"""

import argparse
import asyncio
import json
import statistics
import sys
import time
from asyncio.subprocess import PIPE

import structlog
from proxy_fanout import make_frames
from websockets.asyncio.client import connect
from websockets.asyncio.server import serve

from flashblocks.actors.websocket_proxy.actor import WebsocketProxy
from flashblocks.actors.websocket_proxy.settings import Settings
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.flashblock_json import encode_json

KILOBYTES = (19, 189)
SUBPROTOCOLS = {"passed on": "flashblocks.json.v1", "opened": "flashblocks.frame.v1"}


async def run_peer_process(kilobytes: int, rounds: int, subprotocol: str) -> None:
    """Act as both upstream and subscriber of the proxy whose port is read from stdin."""
    texts = [encode_json(decode_body(frame.body)).decode() for frame in make_frames(rounds, kilobytes)]
    begin = asyncio.Event()

    async def send_flashblocks(connection) -> None:
        await begin.wait()
        for text in texts:
            await connection.send(text)
            await asyncio.sleep(0.002)
        await connection.wait_closed()

    async with serve(send_flashblocks, "127.0.0.1", 0, compression=None) as server:
        print(server.sockets[0].getsockname()[1], flush=True)
        port = await asyncio.to_thread(sys.stdin.readline)
        url = f"ws://127.0.0.1:{port.strip()}/ws"
        async with connect(url, subprotocols=[subprotocol], max_size=None, compression=None) as subscriber:
            print("ready", flush=True)
            begin.set()
            for _ in texts:
                await subscriber.recv()
            print("done", flush=True)


async def measure_once(kilobytes: int, rounds: int, subprotocol: str) -> float:
    """Run one measurement, and return the CPU milliseconds per flashblock."""
    arguments = [sys.executable, __file__, "--outside", str(kilobytes), str(rounds), subprotocol]
    process = await asyncio.create_subprocess_exec(*arguments, stdin=PIPE, stdout=PIPE)
    port = int(await process.stdout.readline())
    settings = Settings(port=0, upstream_ws=[f"ws://127.0.0.1:{port}/ws"], message_buffer_size=rounds)
    proxy = WebsocketProxy(settings, structlog.get_logger())
    await proxy.start()
    process.stdin.write(b"%d\n" % proxy.port)
    assert await process.stdout.readline() == b"ready\n"
    cpu = time.process_time()
    assert await process.stdout.readline() == b"done\n"
    cpu = time.process_time() - cpu
    await proxy.close()
    await process.wait()
    return 1000 * cpu / rounds


async def main(options: argparse.Namespace) -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(40))
    report = {}
    for kilobytes in KILOBYTES:
        taken: dict[str, list[float]] = {name: [] for name in SUBPROTOCOLS}
        for _ in range(options.turns):
            for name, subprotocol in SUBPROTOCOLS.items():
                taken[name].append(await measure_once(kilobytes, options.rounds, subprotocol))
        medians = {name: round(statistics.median(times), 2) for name, times in taken.items()}
        report[f"{kilobytes} KB, ms"] = medians | {"ratio": round(medians["opened"] / medians["passed on"], 1)}
    print(json.dumps(report, indent=2))


if __name__ == "__main__":
    if sys.argv[1:2] == ["--outside"]:
        asyncio.run(run_peer_process(int(sys.argv[2]), int(sys.argv[3]), sys.argv[4]))
    else:
        parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
        parser.add_argument(
            "--rounds", type=int, default=220, help="flashblocks per measurement (default: %(default)s)"
        )
        parser.add_argument("--turns", type=int, default=3, help="measurements per mode (default: %(default)s)")
        asyncio.run(main(parser.parse_args()))
