"""Measure how long client libraries with default settings take to send a transaction and get its receipt.

    python benchmarks/receipts.py [--groups 5] [--tps 20] [--count 40] [--only viem,cast] [--block-times 2,0.2] [--dev]

A cluster is started and put under load for each block time (2 s blocks of flashblocks, and 200 ms blocks). The time
covers the client's whole call, including its look-ups of nonce, fees and gas. Scripts send one transaction at a time
and print when they have each receipt. For tools such as `cast`, a proxy records the first request and the last receipt.
Without Node.js only web3.py is measured. `cast` and `forge` are taken from PATH. Each client's first transaction is
a warm-up, and is not measured. A p99 needs `--count 300`.
"""

import argparse
import asyncio
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from itertools import pairwise
from pathlib import Path

import aiohttp
from aiohttp import web
from cluster_cost import STARTUP_SETTLE_S
from eth_account import Account
from helpers import Durations, Figures, print_rows

from flashblocks.actors.component.own_programs import find_program

FLASHBLOCKS = find_program("flashblocks")
ROOT = Path(__file__).parents[1]
NODE_CLIENTS = ROOT / "tests" / "clients" / "node" / "waits.mjs"
NAME = "receipts"
WEI = 10**18
WARM_UP_S = 5
TO = "0x" + "11" * 20
WEB3 = """
import sys, time
from web3 import Web3
from web3.middleware import SignAndSendRawMiddlewareBuilder
w3 = Web3(Web3.HTTPProvider(sys.argv[1]))
me = w3.eth.account.from_key(sys.argv[2])
w3.middleware_onion.inject(SignAndSendRawMiddlewareBuilder.build(me), layer=0)
for _ in range(int(sys.argv[3])):
    sent = w3.eth.send_transaction({"from": me.address, "to": "0x" + "11" * 20, "value": 1})
    w3.eth.wait_for_transaction_receipt(sent)
    print(time.time(), flush=True)
"""


class TimingProxy:
    """A transparent HTTP proxy that records when a client's first request came and its last receipt was returned."""

    def __init__(self, url: str) -> None:
        self._url = url
        self.began_at = self.receipt_at = 0.0

    async def __call__(self, request: web.Request) -> web.Response:
        body = await request.read()
        self.began_at = self.began_at or time.time()
        # Preserve a missing User-Agent, which is how the rpc-node recognises ethers.
        headers = {name: value for name, value in request.headers.items() if name in ("User-Agent", "Content-Type")}
        async with self._session.post(self._url, data=body, headers=headers) as response:
            answer = await response.read()
        if b'"transactionHash"' in answer:
            self.receipt_at = time.time()
        return web.Response(body=answer, content_type="application/json")

    async def context(self, app: web.Application) -> AsyncIterator[None]:
        async with aiohttp.ClientSession(skip_auto_headers=("User-Agent",)) as self._session:
            yield


async def waits_ms(proxy: TimingProxy, command: list[str], project: Path, *, tool: bool = False) -> list[float]:
    """Run a client and return the duration of each of its calls in ms; with `tool`, of the whole run."""
    proxy.began_at = proxy.receipt_at = 0.0
    process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE, cwd=project)
    stdout, _ = await process.communicate()
    if process.returncode or not proxy.receipt_at:
        raise RuntimeError(f"{command[0]} failed or got no receipt; see its output above")
    had = [proxy.receipt_at] if tool else [float(line) for line in stdout.decode().split()]
    return [1000 * (after - before) for before, after in pairwise([proxy.began_at, *had])]


def clients(url: str, key: str, count: int) -> dict[str, tuple[list[str], int]]:
    """Return each installed client's command and how often to run it (0: once, sending all its transactions)."""
    found = {"web3.py": ([sys.executable, "-c", WEB3, url, key, str(count)], 0)}
    if (NODE_CLIENTS.parent / "node_modules").is_dir():
        for name in ("viem", "wagmi", "ethers"):
            found[name] = (["node", str(NODE_CLIENTS), name, url, key, str(count)], 0)
    common = ["--rpc-url", url, "--private-key", key]
    if shutil.which("cast"):
        found["cast send"] = (["cast", "send", TO, "--value", "1", *common], count)
    if shutil.which("forge"):
        found["forge script"] = (["forge", "script", "script/Deploy.s.sol", "--broadcast", *common], max(3, count // 4))
    return found


async def measure(endpoints: dict[str, object], project: Path, count: int, only: set[str]) -> Figures:
    """Return the figures of each client's waits."""
    found: Figures = {}
    url = endpoints["rpc"]["http"]  # type: ignore[index]
    proxy = TimingProxy(url)
    app = web.Application(client_max_size=2**24)
    app.router.add_post("/", proxy)
    app.cleanup_ctx.append(proxy.context)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    address = f"http://127.0.0.1:{runner.addresses[0][1]}"
    key = "0x" + "5e" * 32
    rich = {
        "jsonrpc": "2.0",
        "id": 1,
        "method": "anvil_setBalance",
        "params": [Account.from_key(key).address, hex(WEI)],
    }
    async with aiohttp.ClientSession() as session, session.post(url, json=rich) as answer:
        assert "error" not in await answer.json()
    for name, (command, times) in clients(address, key, count + 1).items():
        if only and name.split()[0] not in only:
            continue
        took = []
        for _ in range(times or 1):
            took += await waits_ms(proxy, command, project, tool=times > 0)
        waits = Durations.of(took[1:])
        found |= waits.figures(name)
        print(f"  {name:<14} {waits}", file=sys.stderr, flush=True)
    await runner.cleanup()
    return found


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--groups", type=int, default=5, help="number of sequencer groups (default: %(default)s)")
    parser.add_argument(
        "--tps", type=int, default=20, help="background load, in transactions per second (default: %(default)s)"
    )
    parser.add_argument("--count", type=int, default=40, help="transactions per client (default: %(default)s)")
    parser.add_argument("--only", default="", help="comma-separated clients to measure (default: all)")
    parser.add_argument(
        "--block-times", default="2,0.2", help="comma-separated block times, in seconds (default: %(default)s)"
    )
    parser.add_argument("--dev", action="store_true", help="measure development chains, which seal blocks on demand")
    parser.add_argument(
        "--settle-seconds", type=float, default=STARTUP_SETTLE_S, help="wait after each start (default: %(default)s)"
    )
    options = parser.parse_args()
    kinds = options.block_times.split(",")
    subjects = [f"{kind} s blocks" for kind in kinds]
    rows: dict[str, Figures] = {}
    for kind, subject in zip(kinds, subjects, strict=True):
        for label, value in on_cluster(kind, options).items():
            rows.setdefault(label, {})[subject] = value
    print_rows(rows, subjects)


def on_cluster(block_time: str, options: argparse.Namespace) -> Figures:
    """Start a cluster with the given block time and measure all clients on it."""
    only = set(filter(None, options.only.split(",")))
    # short, because Ray's socket paths have a length limit
    with tempfile.TemporaryDirectory(prefix="fb-", dir="/tmp") as directory:
        project = Path(shutil.copytree(ROOT / "examples" / "foundry", Path(directory) / "foundry"))
        environment = {**os.environ, "FLASHBLOCKS_RUN_ROOT": directory}
        up = [FLASHBLOCKS, "up", "--name", NAME, "--groups", str(options.groups), "--no-page", "--detach", "--json"]
        up += ["--block-time", block_time, *(["--dev"] if options.dev else [])]
        print(f"blocks of {block_time} s", file=sys.stderr, flush=True)
        try:
            endpoints = json.loads(subprocess.run(up, env=environment, check=True, stdout=subprocess.PIPE).stdout)
            time.sleep(options.settle_seconds)
            load = [FLASHBLOCKS, "load", "--name", NAME, "--tps", str(options.tps), "--duration", "3600"]
            with subprocess.Popen(load, env=environment, stdout=subprocess.DEVNULL) as others:
                time.sleep(WARM_UP_S)
                try:
                    return asyncio.run(measure(endpoints, project, options.count, only))
                finally:
                    others.kill()
        finally:
            subprocess.run([FLASHBLOCKS, "down", "--name", NAME], env=environment, check=False)


if __name__ == "__main__":
    main()
