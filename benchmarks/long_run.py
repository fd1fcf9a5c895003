"""Show whether memory, threads, open files and latency level off in a cluster in which nothing is killed.

    python benchmarks/long_run.py [--blocks 43200]    one group mines a day's blocks as fast as it can
    python benchmarks/long_run.py --minutes 120       five groups run in real time

`flashblocks load` sends transfers. Other clients connect, subscribe, pay a new account, read, and leave; half of them
do not close their connections properly. The latency is that of their payments, from the send to the receipt.
Leadership is transferred every ten minutes, and the trace collector is away in the second and third quarter.
"""

import argparse
import asyncio
import json
import os
import random
import sys
import time
from collections import Counter, defaultdict
from contextlib import AsyncExitStack
from pathlib import Path

import psutil
from aiohttp import web
from cluster_cost import FLASHBLOCKS, Cluster
from helpers import Durations
from resource_growth import Sample, format_growth, take_sample
from websockets.asyncio.client import connect
from websockets.exceptions import WebSocketException

from flashblocks.actors.cluster.endpoints import decode_endpoints
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.chaos.clients.senders import Sender
from flashblocks.execution.primitives.signing import address_of
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import request_object

DAY_BLOCKS = 43_200
GROWTH_UNIT_BLOCKS = 10_000
HOUR_S = 3_600
MINED_BLOCKS_PER_CALL = 10
TRANSFER_EVERY_S = 600
CLIENTS = 2
CLIENT_PAUSE_S_MAX = 2.0
CALL_S_MAX = 60.0
SAMPLE_PERIOD_S = 2.0
PROGRESS_PERIOD_S = 60


class Collector:
    """An OTLP endpoint that discards what it receives, and that can leave and return to its port."""

    def __init__(self) -> None:
        self.port = 0
        self.requests = 0
        self._runner: web.ServerRunner | None = None

    async def set_present(self, is_present: bool) -> None:
        if is_present and self._runner is None:
            self._runner = web.ServerRunner(web.Server(self._discard))
            await self._runner.setup()
            await web.TCPSite(self._runner, "127.0.0.1", self.port).start()
            self.port = self._runner.addresses[0][1]
        elif not is_present and self._runner is not None:
            await self._runner.cleanup()
            self._runner = None

    async def _discard(self, request: web.BaseRequest) -> web.Response:
        await request.release()
        self.requests += 1
        return web.Response()


class LongRun:
    """The clients, the transfers and the measurements of one run."""

    def __init__(self, cluster: Cluster, collector: Collector, options: argparse.Namespace) -> None:
        self._cluster = cluster
        self._collector = collector
        self._options = options
        self._endpoints = decode_endpoints(cluster.stdout)
        self._rpc = RpcClient(self._endpoints.rpc.http, timeout_s=CALL_S_MAX)
        self._end = options.minutes / 60 if options.minutes else options.blocks / GROWTH_UNIT_BLOCKS
        self._started_at = time.monotonic()
        self._head = 0
        self._samples: dict[str, list[Sample]] = defaultdict(list)
        self._latencies_ms: tuple[list[float], list[float]] = ([], [])  # by half
        self._failures: Counter[str] = Counter()
        self._transfers = 0

    def _position(self) -> float:
        elapsed_s = time.monotonic() - self._started_at
        return elapsed_s / HOUR_S if self._options.minutes else self._head / GROWTH_UNIT_BLOCKS

    async def run(self) -> None:
        senders = [await self._fund_sender() for _ in range(CLIENTS)]
        first_epoch, _ = self._cluster.position()
        self._started_at = time.monotonic()
        minutes = self._options.minutes
        load_s = minutes * 60 if minutes else 24 * HOUR_S
        with self._cluster.start("load", "--tps", str(self._options.tps), "--duration", str(load_s), "--json") as load:
            try:
                async with asyncio.TaskGroup() as group:
                    work = [self._print_progress(), self._transfer() if minutes else self._mine()]
                    tasks = [group.create_task(each) for each in (*work, *map(self._come_and_go, senders))]
                    await self._sample_until_end(load.pid)
                    for task in tasks:
                        task.cancel()
                self._print_results(self._cluster.position()[0] - first_epoch)
                if minutes:
                    print("load:", *await asyncio.to_thread(load.communicate))
            finally:
                load.terminate()
                await self._rpc.close()

    async def _fund_sender(self) -> Sender:
        key = os.urandom(32)
        sender = Sender(self._endpoints.chain_id, data(address_of(key)), key.hex())
        await self._rpc.call("anvil_setBalance", sender.address, hex(10**21))
        return sender

    async def _sample_until_end(self, load_pid: int) -> None:
        names = {pid: f"{_program(pid)} {pid}" for pid in self._cluster.kinds if take_sample(pid, 0)}
        components = {pid: name for name, pid in self._endpoints.pids().items()} | {load_pid: "load"}
        while (position := self._position()) < self._end:
            await self._collector.set_present(not 1 <= 4 * position / self._end < 3)
            for pid, name in (names | components).items():
                if sample := take_sample(pid, position):
                    self._samples[name].append(sample)
                elif pid in components:
                    self._failures[f"{name} exited"] = 1
            await asyncio.sleep(SAMPLE_PERIOD_S)

    async def _mine(self) -> None:
        while True:
            try:
                await self._rpc.call("anvil_mine", MINED_BLOCKS_PER_CALL)
                self._head = int(await self._rpc.call("eth_blockNumber"), 16)
            except (RpcNoResponse, RpcRejected) as error:
                self._failures[f"mining: {error}"] += 1
                await asyncio.sleep(SAMPLE_PERIOD_S)

    async def _transfer(self) -> None:
        while True:
            await asyncio.sleep(TRANSFER_EVERY_S / 2)  # so that each half has as many
            command = self._cluster.start("leader", "transfer")
            _, error = await asyncio.to_thread(command.communicate)
            if command.returncode:
                self._failures[error.strip()] += 1
            self._transfers += 1
            await asyncio.sleep(TRANSFER_EVERY_S / 2)

    async def _come_and_go(self, sender: Sender) -> None:
        while True:
            await asyncio.sleep(random.uniform(0, CLIENT_PAUSE_S_MAX))
            try:
                async with asyncio.timeout(CALL_S_MAX), AsyncExitStack() as connections:
                    await self._visit(sender, connections)
            except (OSError, WebSocketException, RpcNoResponse, RpcRejected) as error:
                self._failures[f"client: {error!r}"[:70]] += 1

    async def _visit(self, sender: Sender, connections: AsyncExitStack) -> None:
        rpc = RpcClient(self._endpoints.rpc.http, timeout_s=CALL_S_MAX)
        connections.push_async_callback(rpc.close)
        stream, session = [
            await connections.enter_async_context(connect(url, proxy=None, max_queue=None))
            for url in (random.choice(self._endpoints.stream), self._endpoints.rpc.ws)
        ]
        await session.send(json.dumps(request_object("eth_subscribe", random.choice(("newHeads", "newFlashblocks")))))
        await rpc.call("eth_newFilter", {"address": sender.address})  # never uninstalled
        sender.nonce = int(await rpc.call("eth_getTransactionCount", sender.address, "pending"), 16)
        recipient = os.urandom(20)
        raw, _ = sender.sign(to=recipient, value=1)
        sent_at = time.monotonic()
        receipt = await rpc.call("eth_sendRawTransactionSync", data(raw))
        self._latencies_ms[self._position() >= self._end / 2].append(1000 * (time.monotonic() - sent_at))
        old_block = hex(random.randrange(int(receipt["blockNumber"], 16)))
        await rpc.call("eth_call", {"to": data(recipient)}, "pending")
        await rpc.call("eth_getBlockReceipts", old_block)
        await rpc.call("eth_getLogs", {"fromBlock": old_block, "toBlock": old_block})
        for each in (stream, session):
            await each.recv()
            if random.random() < 0.5:
                each.transport.abort()

    async def _print_progress(self) -> None:
        while True:
            await asyncio.sleep(PROGRESS_PERIOD_S)
            heap_mb = sum(each[-1].heap_mb for each in self._samples.values())
            done = self._position() / self._end
            print(f"{done:4.0%}: {heap_mb:.0f} MB in all heaps, {self._failures.total()} failures", file=sys.stderr)

    def _print_results(self, epochs: int) -> None:
        unit = "an hour" if self._options.minutes else f"per {GROWTH_UNIT_BLOCKS:,} blocks"
        print(f"Growth is in MB {unit}, during the second half.")
        print(format_growth(self._samples, self._end))
        for name, values in zip(("first", "second"), self._latencies_ms, strict=True):
            print(f"{name} half, send to receipt: {Durations.of(values)}")
        minutes = (time.monotonic() - self._started_at) / 60
        print(f"{minutes:.1f} minutes, {self._transfers} transfers, {epochs} new epochs")
        print(f"the collector received {self._collector.requests} requests")
        for text, count in self._failures.most_common():
            print(f"{count} × {text}")


def _program(pid: int) -> str:
    return str(psutil.Process(pid).name())


async def measure(options: argparse.Namespace) -> None:
    collector = Collector()
    await collector.set_present(True)
    up = ["--otlp", f"http://127.0.0.1:{collector.port}", *([] if options.minutes else ["--dev"])]
    with Cluster(options.groups or (5 if options.minutes else 1), options.command, up) as cluster:
        try:
            await LongRun(cluster, collector, options).run()
        finally:
            await collector.set_present(False)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    length = parser.add_mutually_exclusive_group()
    length.add_argument("--blocks", type=int, default=DAY_BLOCKS, help="blocks to mine (default: %(default)s)")
    length.add_argument("--minutes", type=float, help="run in real time for this long instead")
    parser.add_argument("--groups", type=int, help="number of sequencer groups (default: 1, or 5 in real time)")
    parser.add_argument("--tps", type=float, default=20, help="transfers to send per second (default: %(default)s)")
    parser.add_argument(
        "--command", type=Path, default=FLASHBLOCKS, help="the flashblocks command to measure (default: this release's)"
    )
    try:
        asyncio.run(measure(parser.parse_args()))
    except KeyboardInterrupt:
        raise SystemExit(130) from None


if __name__ == "__main__":
    main()
