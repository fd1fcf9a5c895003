"""Compare the JSON-RPC server's CPU time per call on the POST fast path and through aiohttp.

    python benchmarks/rpc_port.py [--calls 3000] [--turns 3]

The method returns immediately, so only the server's overhead is measured. Calls 2 ms apart wake a sleeping process;
back-to-back calls do not. An Origin header forces a request through aiohttp.
"""

import argparse
import asyncio
import multiprocessing
import statistics

import structlog
from helpers import cpu_s

from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.actors.links.jsonrpc.server import Access, RpcServer

PAUSES_S = (0.002, 0.0)
HEADERS_BY_PATH = {"plain": {}, "aiohttp": {"Origin": "http://localhost"}}


def serve(pipe) -> None:
    """Run a JSON-RPC server in this child process until the pipe is closed."""

    async def chain_id() -> str:
        return "0x385"

    async def run() -> None:
        methods = {"eth_chainId": chain_id}
        log = structlog.get_logger()
        server = RpcServer("127.0.0.1", 0, methods, name="benchmark", log=log, access=Access(cors_origins="*"))
        await server.start()
        pipe.send(server.url)
        await asyncio.to_thread(pipe.poll, None)
        await server.close()

    asyncio.run(run())


async def measure_calls(url: str, pid: int, way: str, pause_s: float, calls: int) -> float:
    """Return the server's CPU microseconds per call."""
    client = RpcClient(url)
    await client.call("eth_chainId", headers=HEADERS_BY_PATH[way])
    before = cpu_s(pid)
    for _ in range(calls):
        await client.call("eth_chainId", headers=HEADERS_BY_PATH[way])
        if pause_s:
            await asyncio.sleep(pause_s)
    took_s = cpu_s(pid) - before
    await client.close()
    return 1e6 * took_s / calls


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n\n")[0])
    parser.add_argument("--calls", type=int, default=3_000, help="calls per measurement (default: %(default)s)")
    parser.add_argument("--turns", type=int, default=3, help="measurements per code path (default: %(default)s)")
    options = parser.parse_args()
    context = multiprocessing.get_context("spawn")
    pipe, child_pipe = context.Pipe()
    server = context.Process(target=serve, args=(child_pipe,), daemon=True)
    server.start()
    url = pipe.recv()
    for pause_s in PAUSES_S:
        took: dict[str, list[float]] = {way: [] for way in HEADERS_BY_PATH}
        for _ in range(options.turns):
            for way in HEADERS_BY_PATH:
                took[way].append(asyncio.run(measure_calls(url, server.pid, way, pause_s, options.calls)))
        plain, other = (statistics.median(took[way]) for way in HEADERS_BY_PATH)
        ratio = f", ratio {plain / other:.2f}" if other else ""
        print(f"a call every {1000 * pause_s:g} ms: {plain:.0f} µs, through aiohttp {other:.0f} µs{ratio}", flush=True)
    pipe.close()
    server.join()


if __name__ == "__main__":
    main()
