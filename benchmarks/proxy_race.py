"""Compare the websocket-proxy with the upstream Rust proxy: CPU time per delivered message, for the same bytes.

    python benchmarks/proxy_race.py [--original flashblocks-websocket-proxy] [--cases 100x19,1000x189]

The proxies take turns. Each runs in its own process and receives a JSON flashblock from this one every 200 ms; the
subscribers are those of `proxy_fanout.py`. If the upstream binary is missing, only this project's proxy is measured.
"""

import argparse
import asyncio
import shutil
import statistics
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from helpers import cpu_s
from proxy_fanout import WARM_UP_ROUNDS, SubscriberProcess, make_frames
from websockets.asyncio.server import broadcast, serve

from flashblocks.actors.component.open_files import raise_open_files_limit
from flashblocks.actors.component.own_programs import find_program
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.flashblock_json import encode_json
from tests.support.ports import free_ports

PROXY_COMMAND = [str(find_program("flashblocks")), "run", "websocket-proxy"]
INTERVAL_S = 0.2
START_S_MAX = 30.0


async def measure_once(command: list[str], subscribers: int, texts: list[bytes]) -> float:
    """Run one measurement, and return the CPU microseconds per delivered message."""
    connected, (port, metrics_port) = asyncio.Event(), free_ports(2)

    async def hold(connection) -> None:
        connected.set()
        await connection.wait_closed()

    async with serve(hold, "127.0.0.1", 0, compression=None, ping_interval=None) as upstream:
        settings = {
            "UPSTREAM_WS": f"ws://127.0.0.1:{upstream.sockets[0].getsockname()[1]}/ws",
            "LISTEN_ADDR": f"127.0.0.1:{port}",
            "METRICS_ADDR": f"127.0.0.1:{metrics_port}",
            "INSTANCE_CONNECTION_LIMIT": "100000",
            "PER_IP_CONNECTION_LIMIT": "100000",
            "CLIENT_PING_ENABLED": "false",
            "LOG_LEVEL": "error",
        }
        proxy = await asyncio.create_subprocess_exec(*command, env=settings, stdout=subprocess.DEVNULL)
        try:
            await asyncio.wait_for(connected.wait(), START_S_MAX)
            subscriber_process = SubscriberProcess(port, subscribers, len(texts))
            await subscriber_process.ready()
            used_s = []
            for text in texts:
                await asyncio.sleep(INTERVAL_S)
                # Sample before each send, because the subscribers disconnect after the last one.
                used_s.append(cpu_s(proxy.pid))
                broadcast(upstream.connections, text, text=True)
            await subscriber_process.times_ns()
        finally:
            proxy.kill()
            await proxy.wait()
    return 1e6 * (used_s[-1] - used_s[WARM_UP_ROUNDS]) / (len(texts) - 1 - WARM_UP_ROUNDS) / subscribers


async def main(options: argparse.Namespace) -> None:
    commands = {"ours": PROXY_COMMAND}
    if original := shutil.which(options.original):
        commands["upstream"] = [original]
    else:
        print(f"{options.original} not found (set its path with --original); measuring only this project's proxy")
    for case in options.cases.split(","):
        subscribers, kilobytes = map(int, case.split("x"))
        frames = make_frames(WARM_UP_ROUNDS + options.rounds + 1, kilobytes)
        texts = [encode_json(decode_body(frame.body)) for frame in frames]
        turns = [
            [await measure_once(each, subscribers, texts) for each in commands.values()] for _ in range(options.turns)
        ]
        medians = [statistics.median(taken) for taken in zip(*turns, strict=True)]
        summary = ", ".join(f"{name} {median:.1f} µs" for name, median in zip(commands, medians, strict=True))
        if original:
            ratios = sorted(ours / theirs for ours, theirs in turns)
            summary += f"; ratio {statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"
        print(f"{subscribers} × {kilobytes} KB: {summary}", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--original",
        default="flashblocks-websocket-proxy",
        help="path to the upstream proxy binary (default: %(default)s)",
    )
    parser.add_argument(
        "--cases",
        default="100x19,1000x19,5000x19,1000x189",
        help="comma-separated SUBSCRIBERSxKILOBYTES pairs (default: %(default)s)",
    )
    parser.add_argument("--rounds", type=int, default=33, help="flashblocks per measurement (default: %(default)s)")
    parser.add_argument("--turns", type=int, default=3, help="measurements per proxy (default: %(default)s)")
    raise_open_files_limit()
    asyncio.run(main(parser.parse_args()))
