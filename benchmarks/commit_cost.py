"""Measure what committing a flashblock costs: its delay beside a plain relay, a failover's pause, and a compaction.

    python benchmarks/commit_cost.py [--kilobytes 140,700,1400] [--seconds 64] [--kills 5]
    python benchmarks/commit_cost.py --compaction [--kilobytes 200] [--seconds 60]

Five conductors and a proxy run as processes. This process stands in for every group's op-node and upstream
rollup-boost, and executes nothing. A block has a flashblock with one deposit, and then ten of the given size, of which
two fifths are transactions and the rest receipts. The leader validates and seals it, and the followers push it to their
op-nodes. Each flashblock also goes through a plain WebSocket relay, shortly before, to the same subscriber process.
Each size gets a new cluster, whose first blocks are not measured. A second gives five samples, and a p99 needs 300.

A leader is killed halfway between the fifth and the sixth flashblock. As with upstream's programs, the next builder
first streams the committed transactions again. An idle chain has one transaction in each flashblock.

`--compaction` builds blocks as fast as they commit, until the retained blocks are full and the next compaction is near.
It then continues at the normal pace. It needs `ss` from iproute2.
"""

import argparse
import asyncio
import contextlib
import os
import random
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).parents[1]))

import orjson
import structlog
from helpers import Durations, Figures, cpu_s, print_rows
from msgspec.structs import replace
from websockets.asyncio.client import connect
from websockets.asyncio.server import Server, broadcast, serve

from flashblocks.actors.component.own_programs import find_program
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.replicated_state.state import RECOVERABLE_BLOCKS
from flashblocks.wire.assembly import assemble
from flashblocks.wire.engine import DEPOSIT_PREFIX, VALID
from flashblocks.wire.flashblock import (
    Flashblock,
    FlashblockBase,
    FlashblockDiff,
    FlashblockLog,
    FlashblockMetadata,
    FlashblockReceipt,
    encode_body,
)
from flashblocks.wire.flashblock_json import encode_json
from flashblocks.wire.hexadecimal import data, to_bytes, to_int
from flashblocks.wire.keccak import keccak256
from tests.support.ports import free_ports

HOST = "127.0.0.1"
FLASHBLOCKS = str(find_program("flashblocks"))
GROUPS = "abcde"
BLOCK_TIME_S = 2
INTERVAL_S = 0.2
LAST_INDEX = 10
SEALING_S = 0.05
"""How long before its timestamp an op-node seals a block."""
RELAY_LEAD_S = 0.04
"""The relay gets each flashblock this much earlier, so that the two paths do not compete for the cores."""
TRANSACTION_BYTES = 640
LOGS_PER_TRANSACTION = 4
JSON_BYTES_PER_TRANSACTION = 3190
KILLED_AFTER_INDEX = 5
FAILOVER_KILOBYTES = 700
COMPACTION_MARGIN_S = 1.0
"""A silence counts as one with a compaction if a snapshot file changed within this time of it."""
WARM_UP_BLOCKS = 2
"""A new chain's first block starts late, so its flashblocks come in a burst and queue behind each other."""
SETTLING_BLOCKS = 3
"""In these, a hurried chain returns to its pace."""
POLL_S = 0.05
WAIT_S_MAX = 60.0
FILL_S_MAX = 600.0
ROOT = b"\5" * 32
BLOCK_HASH = re.compile(rb'"block_hash":"0x(\w{32})(\w{32})"')

Position = tuple[int, int]
"""A block number and an index."""


def hash_at(number: int, index: int) -> bytes:
    """Return the hash of a block that ends at this index. The subscriber reads the position from it."""
    return number.to_bytes(16) + index.to_bytes(16)


def make_flashblock(base: FlashblockBase, last_index: int) -> Flashblock:
    """Return an empty first flashblock, with the hash of a block that ends at `last_index`."""
    diff = FlashblockDiff(ROOT, ROOT, bytes(256), last_index, hash_at(base.block_number, last_index), (), ROOT)
    return Flashblock(base.block_number.to_bytes(8), 0, base, diff, FlashblockMetadata(base.block_number))


def make_base(parent_hash: bytes, number: int, timestamp: int) -> FlashblockBase:
    return FlashblockBase(ROOT, parent_hash, ROOT[:20], ROOT, number, 10**9, timestamp, bytes(9), 7)


class Contents:
    """The transactions and receipts that every block has. They are converted to JSON values only once."""

    def __init__(self, kilobytes: int) -> None:
        self.per_flashblock = max(1, round(1000 * kilobytes / JSON_BYTES_PER_TRANSACTION))
        self.block_bytes = 0
        """The size of a block's flashblocks in the Raft log."""
        self._parts: list[dict[str, Any]] = []
        noise = random.Random(0).randbytes
        empty = make_flashblock(make_base(ROOT, 1, 0), 0)
        for prefixes in [[DEPOSIT_PREFIX], *[[b"\2"] * self.per_flashblock] * LAST_INDEX]:
            transactions = tuple(prefix + noise(TRANSACTION_BYTES) for prefix in prefixes)
            metadata = FlashblockMetadata(1, {noise(20): 10**18 for _ in transactions}, {})
            for raw in transactions:
                topics = noise(32), noise(32), noise(32)
                logs = tuple(FlashblockLog(noise(20), topics, noise(64)) for _ in range(LOGS_PER_TRANSACTION))
                metadata.receipts[keccak256(raw)] = FlashblockReceipt(raw[0], 1, 10**7, logs)
            flashblock = replace(empty, diff=replace(empty.diff, transactions=transactions), metadata=metadata)
            self.block_bytes += len(encode_body(flashblock))
            self._parts.append(orjson.loads(encode_json(flashblock)))

    def text(self, base: FlashblockBase, index: int, parts: range) -> bytes:
        """Return the JSON of a flashblock that has the contents of these indices."""
        message = orjson.loads(
            encode_json(replace(make_flashblock(base, parts[-1]), index=index, base=None if index else base))
        )
        for part in parts:
            message["diff"]["transactions"] += self._parts[part]["diff"]["transactions"]
            for key in ("receipts", "new_account_balances"):
                message["metadata"][key] |= self._parts[part]["metadata"][key]
        return orjson.dumps(message)

    def payload(self, base: FlashblockBase, last_index: int) -> dict[str, Any]:
        """Return the JSON value of the block that ends at this index."""
        envelope = assemble([make_flashblock(base, last_index)]).to_json()
        for part in self._parts[: last_index + 1]:
            envelope["executionPayload"]["transactions"] += part["diff"]["transactions"]
        return envelope


async def sleep_until(unix_s: float) -> None:
    await asyncio.sleep(unix_s - time.time())


async def wait_until(condition: Callable[[], object], timeout_s: float = WAIT_S_MAX) -> None:
    async with asyncio.timeout(timeout_s):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)


def serve_stream(port: int) -> serve:
    return serve(lambda connection: connection.wait_closed(), HOST, port, compression=None, ping_interval=None)


async def receive(port: int) -> AsyncIterator[bytes]:
    """Yield the messages of a stream, once that is served."""
    while True:
        with contextlib.suppress(OSError):
            async with connect(f"ws://{HOST}:{port}/ws", max_size=None, compression=None, proxy=None) as connection:
                while True:
                    yield await connection.recv(decode=False)
        await asyncio.sleep(POLL_S)


async def run_relay(upstream_port: int, port: int) -> None:
    async with serve_stream(port) as server:
        async for text in receive(upstream_port):
            broadcast(server.connections, text, text=True)


async def run_subscriber(*ports: int) -> None:
    """Print the port, position and arrival time of each flashblock."""

    async def listen(port: int) -> None:
        async for text in receive(port):
            arrived_at = time.monotonic()
            print(port, *(int(each, 16) for each in BLOCK_HASH.search(text).groups()), arrived_at, flush=True)

    await asyncio.gather(*map(listen, ports))


class StandInServer(RpcServer):
    """A server that does not parse a payload's transactions, which would take the cores from the conductors."""

    async def _handle_body(self, raw: bytes, *context: Any) -> bytes | None:
        if b'"blockHash"' in raw:
            start = raw.index(b"[", raw.index(b'"transactions"')) + 1
            raw = raw[:start] + raw[raw.index(b"]", start) :]
        return await super()._handle_body(raw, *context)


class Group:
    """A conductor process, and the stand-ins for its op-node and rollup-boost, which share one RPC port."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.name = name
        self.directory = cluster.directory / name
        self.rpc_port, self.ws_port, self.raft_port, self.stand_in_port, self.stream_port = free_ports(5)
        self.conductor = RpcClient(f"http://{HOST}:{self.rpc_port}")
        self.process: asyncio.subprocess.Process
        self.stream: Server
        self.is_sequencing = False
        self._cluster = cluster
        self._head = {"number": 0, "hash": data(ROOT), "timestamp": int(time.time())}
        self._genesis = self._head
        self._task: asyncio.Task[None] | None = None
        self._built: tuple[FlashblockBase, int]

    def create_server(self) -> RpcServer:
        async def call(function: Callable[..., object], *params: Any) -> object:
            return function(*params)

        functions = {
            "optimism_syncStatus": lambda: {"unsafe_l2": self._head, "safe_l2": self._genesis},
            "optimism_rollupConfig": lambda: {"block_time": BLOCK_TIME_S},
            "admin_sequencerActive": lambda: self.is_sequencing,
            "admin_startSequencer": self._start_sequencer,
            "admin_stopSequencer": self.stop_sequencer,
            "admin_postUnsafePayload": self._import,
            "debug_getExecutionMode": lambda: {"execution_mode": "enabled"},
            "engine_forkchoiceUpdatedV3": self._resume_block,
            "engine_getPayloadV4": lambda _: self._cluster.contents.payload(*self._built),
            "engine_newPayloadV4": lambda *_: {"status": VALID},
        }
        methods = {name: partial(call, function) for name, function in functions.items()}
        return StandInServer(HOST, self.stand_in_port, methods, name=self.name, log=structlog.get_logger())

    async def start_conductor(self) -> None:
        groups = self._cluster.groups
        self.process = await self._cluster.start_component(
            "conductor",
            self.name,
            genesis_hash=data(ROOT),
            rpc_port=self.rpc_port,
            ws_port=self.ws_port,
            raft_port=self.raft_port,
            raft_peers=",".join(f"{each.name}={HOST}:{each.raft_port}" for each in groups),
            raft_password_path=self._cluster.directory / "secret",
            peer_urls=",".join(f"{each.name}={each.conductor.url}" for each in groups),
            rollup_boost_ws_url=f"ws://{HOST}:{self.stream_port}",
            **dict.fromkeys(
                ("op_node_url", "execution_url", "rollup_boost_debug_url"), f"http://{HOST}:{self.stand_in_port}"
            ),
        )

    async def is_healthy(self) -> bool:
        with contextlib.suppress(RpcRejected, RpcNoResponse):
            return await self.conductor.call("conductor_sequencerHealthy")
        return False

    def read_counter(self, file: str, name: str) -> int:
        """Return a figure of the conductor from a file in /proc."""
        return int(re.search(rf"^{name}:\s*(\d+)", Path(f"/proc/{self.process.pid}/{file}").read_text(), re.M)[1])

    def stop_sequencer(self) -> str:
        self.is_sequencing = False
        if self._task is not None:
            self._task.cancel()
        return self._head["hash"]

    def _start_sequencer(self, _: str) -> None:
        self.stop_sequencer()
        self.is_sequencing = True
        self._cluster.sequencer_starts += 1
        self._task = asyncio.create_task(self._sequence())

    def _import(self, envelope: dict[str, Any]) -> None:
        payload = envelope["executionPayload"]
        if payload["parentHash"] == self._head["hash"]:
            number = to_int(payload["blockNumber"])
            self._head = {"number": number, "hash": payload["blockHash"], "timestamp": to_int(payload["timestamp"])}

    def _resume_block(self, _: object, attributes: dict[str, Any]) -> dict[str, Any]:
        self.stop_sequencer()
        base = self._next_base(to_int(attributes["timestamp"]))
        self._built = base, (len(attributes["transactions"]) - 1) // self._cluster.contents.per_flashblock
        if not attributes["noTxPool"]:
            self._task = asyncio.create_task(self._stream_block(*self._built))
        return {"payloadStatus": {"status": VALID}, "payloadId": data(base.block_number.to_bytes(8))}

    def _next_base(self, timestamp: int) -> FlashblockBase:
        return make_base(to_bytes(self._head["hash"]), self._head["number"] + 1, timestamp)

    async def _sequence(self) -> None:
        while True:
            now_s = int(time.time())
            is_hurried = self._cluster.is_hurried
            base = self._next_base(now_s if is_hurried else max(now_s, self._head["timestamp"] + BLOCK_TIME_S))
            await self._stream_block(base, 0, is_hurried=is_hurried)
            await sleep_until(base.timestamp - SEALING_S)
            envelope = self._cluster.contents.payload(*self._built)
            with contextlib.suppress(RpcRejected, RpcNoResponse):  # the conductor then pushes its head, or stops us
                await self.conductor.call("conductor_commitUnsafePayload", envelope)
                self._import(envelope)
            await sleep_until(base.timestamp)

    async def _stream_block(self, base: FlashblockBase, forced_index: int, *, is_hurried: bool = False) -> None:
        """Stream the contents up to `forced_index` as the first flashblock, and each of the others when it is due."""
        cluster = self._cluster
        for index, last in enumerate(range(forced_index, LAST_INDEX + 1)):
            text = cluster.contents.text(base, index, range(last if index else 0, last + 1))
            position = base.block_number, last
            due_s = base.timestamp - (LAST_INDEX - last + 0.5) * INTERVAL_S
            if index and not forced_index and not is_hurried:
                await sleep_until(due_s - RELAY_LEAD_S)
                cluster.relayed.send(cluster.relay_stream, position, text)
            if index:
                await sleep_until(due_s)
            cluster.committed.send(self.stream, position, text)
            self._built = base, last
            if is_hurried:
                await cluster.committed.wait_for(position)


class Route:
    """When each flashblock was first sent on one path, and when the subscriber had all of it."""

    def __init__(self) -> None:
        self.sent_at: dict[Position, float] = {}
        self.arrived_at: dict[Position, float] = {}
        self.newest = 0, 0
        self._arrival = asyncio.Event()

    def send(self, server: Server, position: Position, text: bytes) -> None:
        self.sent_at.setdefault(position, time.monotonic())
        broadcast(server.connections, text, text=True)

    def on_arrival(self, position: Position, arrived_at: float) -> None:
        self.arrived_at.setdefault(position, arrived_at)
        self.newest = max(self.newest, position)
        self._arrival.set()

    async def wait_for(self, position: Position) -> None:
        async with asyncio.timeout(WAIT_S_MAX):
            while self.newest < position:
                self._arrival.clear()
                await self._arrival.wait()

    def delays_ms(self, blocks: range) -> dict[Position, float]:
        """Return the delays of these blocks' flashblocks, except the small first ones."""
        positions = [(number, index) for number, index in self.arrived_at if index and number in blocks]
        return {each: 1000 * (self.arrived_at[each] - self.sent_at[each]) for each in positions}

    def silences(self, since: float) -> list[tuple[float, float]]:
        """Return the start and the end of each time between two flashblocks."""
        return [(start, end) for start, end in pairwise(self.arrived_at.values()) if end > since]


class Cluster:
    """The groups, the proxy, the relay and the subscriber."""

    def __init__(self, kilobytes: int, directory: Path, cleanup: contextlib.AsyncExitStack) -> None:
        self.contents = Contents(kilobytes)
        self.directory = directory
        self.groups = [Group(self, name) for name in GROUPS]
        self.committed = Route()
        self.relayed = Route()
        self.is_hurried = False
        self.kills = 0
        self.sequencer_starts = 0
        self.cleanup = cleanup

    @property
    def number(self) -> int:
        """The block that the subscriber is receiving."""
        return self.committed.newest[0]

    async def find_leader(self) -> Group:
        await wait_until(lambda: any(group.is_sequencing for group in self.groups))
        return next(group for group in self.groups if group.is_sequencing)

    async def start(self) -> None:
        (self.directory / "secret").write_text(os.urandom(32).hex())
        proxy_port, relay_port, relay_stream_port = free_ports(3)
        self.relay_stream = await self.cleanup.enter_async_context(serve_stream(relay_stream_port))
        for group in self.groups:
            group.stream = await self.cleanup.enter_async_context(serve_stream(group.stream_port))
            await (server := group.create_server()).start()
            self.cleanup.push_async_callback(server.close)
            self.cleanup.push_async_callback(group.conductor.close)
            self.cleanup.callback(group.stop_sequencer)
        for group in self.groups:
            await group.start_conductor()
        upstreams = ",".join(f"ws://{HOST}:{group.ws_port}/ws" for group in self.groups)
        self.proxy = await self.start_component("websocket-proxy", "proxy", port=proxy_port, upstream_ws=upstreams)
        await self._spawn(sys.executable, __file__, "--relay", relay_stream_port, relay_port)
        subscriber = await self._spawn(
            sys.executable, __file__, "--subscriber", proxy_port, relay_port, stdout=subprocess.PIPE
        )
        routes = {proxy_port: self.committed, relay_port: self.relayed}
        self.cleanup.callback(asyncio.create_task(self._read_arrivals(subscriber.stdout, routes)).cancel)
        await wait_until(lambda: self.relayed.arrived_at)
        await self.settle()
        await self.run_blocks(WARM_UP_BLOCKS * BLOCK_TIME_S)

    async def start_component(self, component: str, name: str, **settings: object) -> asyncio.subprocess.Process:
        settings |= {"name": name, "data_dir": self.directory / name, "jwt_secret_path": self.directory / "secret"}
        flags = [f"--{key.replace('_', '-')}={value}" for key, value in settings.items()]
        with (self.directory / f"{name}.log").open("a") as log:
            return await self._spawn(FLASHBLOCKS, "run", component, *flags, stdout=log, stderr=log)

    async def settle(self) -> None:
        """Wait until every group is healthy, and then until the next block begins."""
        async with asyncio.timeout(WAIT_S_MAX):
            while not all([await group.is_healthy() for group in self.groups]):  # noqa: ASYNC110
                await asyncio.sleep(INTERVAL_S)
        await self.committed.wait_for((self.number + 1, 0))

    async def run_blocks(self, seconds: float) -> range:
        """Wait for the blocks of that time, beginning with the current one, and return their numbers."""
        blocks = range(self.number, self.number + max(1, round(seconds / BLOCK_TIME_S)))
        for number in blocks:
            await self.committed.wait_for((number + 1, 0))
        return blocks

    async def _spawn(self, *command: object, **streams: Any) -> asyncio.subprocess.Process:
        process = await asyncio.create_subprocess_exec(*map(str, command), **streams)
        self.cleanup.push_async_callback(process.wait)
        self.cleanup.callback(lambda: process.returncode is None and process.kill())
        return process

    @staticmethod
    async def _read_arrivals(lines: asyncio.StreamReader, routes: dict[int, Route]) -> None:
        async for line in lines:
            port, number, index, arrived_at = line.split()
            routes[int(port)].on_arrival((int(number), int(index)), float(arrived_at))


async def measure_delay(cluster: Cluster, seconds: float) -> Figures:
    leader = await cluster.find_leader()
    pids = {
        "the leader": [leader.process.pid],
        "a follower": [group.process.pid for group in cluster.groups if group is not leader],
        "the proxy": [cluster.proxy.pid],
        "the stand-ins": [os.getpid()],
    }
    before_s = {name: statistics.mean(map(cpu_s, each)) for name, each in pids.items()}
    blocks = await cluster.run_blocks(seconds)
    count = LAST_INDEX * len(blocks)
    committed = cluster.committed.delays_ms(blocks)
    relayed = cluster.relayed.delays_ms(blocks)
    relay_ms = statistics.median(relayed.values())  # for the flashblocks of a resumed block
    added = [delay_ms - relayed.get(position, relay_ms) for position, delay_ms in committed.items()]
    return {
        **Durations.of(list(relayed.values())).figures("plain relay"),
        **Durations.of(list(committed.values())).figures("conductors and proxy"),
        **Durations.of(added).figures("added delay"),
        **{
            f"CPU time of {name} per flashblock, ms": 1000
            * (statistics.mean(map(cpu_s, each)) - before_s[name])
            / count
            for name, each in pids.items()
        },
        "flashblocks that did not arrive": count - len(committed),
    }


async def measure_failovers(cluster: Cluster, kills: int) -> Figures:
    pauses_ms = []
    for _ in range(kills):
        position = cluster.number, KILLED_AFTER_INDEX
        await cluster.committed.wait_for(position)
        await asyncio.sleep(cluster.committed.sent_at[position] + INTERVAL_S / 2 - time.monotonic())
        leader = await cluster.find_leader()
        killed_at = time.monotonic()
        leader.process.kill()
        leader.stop_sequencer()
        cluster.kills += 1
        await cluster.committed.wait_for((cluster.number + 1, 1))
        pauses_ms.append(1000 * max(end - start for start, end in cluster.committed.silences(killed_at)))
        await leader.start_conductor()
        await cluster.settle()
    return Durations.of(pauses_ms).figures("failover pause")


class Compaction(NamedTuple):
    """The block in which a conductor began a snapshot, and the bytes that it had written until then."""

    number: int
    written_bytes: int


async def watch_snapshots(cluster: Cluster, done: dict[Group, list[Compaction]], changed_at: list[float]) -> None:
    """Record each group's compactions, and the times at which a snapshot file or its temporary file changed."""
    known: dict[Path, int] = {}
    begun: dict[Group, Compaction] = {}
    while True:
        await asyncio.sleep(POLL_S)
        for group in cluster.groups:
            for path in group.directory.glob("raft/snapshot*"):
                with contextlib.suppress(FileNotFoundError):
                    if known.get(path) != (modified_ns := path.stat().st_mtime_ns):
                        known[path] = modified_ns
                        changed_at.append(time.monotonic())
                        begun.setdefault(group, Compaction(cluster.number, group.read_counter("io", "write_bytes")))
                        if path.name == "snapshot":
                            done[group].append(begun.pop(group))


def count_sent_bytes(cluster: Cluster, sender: Group) -> int:
    """Return how many bytes a conductor has sent on its open Raft connections."""
    ports = " or ".join(f"{end} = :{group.raft_port}" for group in cluster.groups for end in ("sport", "dport"))
    sockets = subprocess.check_output(["ss", "-HOtinp", ports], text=True)
    return sum(map(int, re.findall(rf"pid={sender.process.pid},.* bytes_acked:(\d+)", sockets)))


async def measure_compaction(cluster: Cluster, seconds: float) -> Figures:
    idle_kib = {group: group.read_counter("status", "VmRSS") for group in cluster.groups}
    done: dict[Group, list[Compaction]] = {group: [] for group in cluster.groups}
    changed_at: list[float] = []
    cluster.cleanup.callback(asyncio.create_task(watch_snapshots(cluster, done, changed_at)).cancel)
    leader = await cluster.find_leader()

    def is_compaction_near() -> bool:
        if len(done[leader]) < 2 or done[leader][-1].number < RECOVERABLE_BLOCKS:
            return False
        previous, last = (each.number for each in done[leader][-2:])
        return cluster.number >= 2 * last - previous - SETTLING_BLOCKS - seconds / BLOCK_TIME_S / 2

    cluster.is_hurried = True
    await wait_until(is_compaction_near, FILL_S_MAX)
    cluster.is_hurried = False
    await cluster.run_blocks(SETTLING_BLOCKS * BLOCK_TIME_S)
    sent_bytes = count_sent_bytes(cluster, leader)
    started_at = time.monotonic()
    compactions = len(done[leader])
    await cluster.run_blocks(seconds)
    await wait_until(lambda: len(done[leader]) > compactions, FILL_S_MAX)
    await cluster.run_blocks(BLOCK_TIME_S)
    bytes_per_s = (count_sent_bytes(cluster, leader) - sent_bytes) / (time.monotonic() - started_at)

    silences_ms: dict[str, list[float]] = {"with": [], "without": []}
    for start, end in cluster.committed.silences(started_at):
        is_compacting = any(start - COMPACTION_MARGIN_S < each < end + COMPACTION_MARGIN_S for each in changed_at)
        silences_ms["with" if is_compacting else "without"].append(1000 * (end - start))
    block_bytes = cluster.contents.block_bytes
    periods = [each[-2:] for each in done.values()]
    written = max((new.written_bytes - old.written_bytes) / (new.number - old.number) for old, new in periods)
    peak_bytes = 1024 * max(group.read_counter("status", "VmHWM") - idle_kib[group] for group in cluster.groups)
    return {
        "a block in the log, KB": block_bytes / 1000,
        "blocks between two compactions": done[leader][-1].number - done[leader][-2].number,
        **{f"time {kind} a compaction, s": sum(each) / 1000 for kind, each in silences_ms.items()},
        **{f"longest silence {kind} a compaction, ms": max(each, default=0) for kind, each in silences_ms.items()},
        "most bytes written per byte of entries": written / block_bytes,
        "idle memory, MB": 1024 * max(idle_kib.values()) / 1e6,
        "highest peak memory beyond idle, MB": peak_bytes / 1e6,
        "the same, per byte of retained blocks": peak_bytes / (RECOVERABLE_BLOCKS * block_bytes),
        "the chain's rate, Mbit/s": 8 * block_bytes / BLOCK_TIME_S / 1e6,
        "the leader sends to each follower, Mbit/s": 8 * bytes_per_s / (len(GROUPS) - 1) / 1e6,
    }


async def measure_each(sizes: list[int], measure: Callable[[Cluster], Awaitable[Figures]]) -> None:
    """Measure a new cluster for each size, and print the figures side by side."""
    rows: dict[str, Figures] = {}
    subjects = [f"{kilobytes} KB" if kilobytes else "idle" for kilobytes in sizes]
    for kilobytes, subject in zip(sizes, subjects, strict=True):
        async with contextlib.AsyncExitStack() as cleanup:
            directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="commit-cost-")))
            cluster = Cluster(kilobytes, directory, cleanup)
            await cluster.start()
            starts = cluster.sequencer_starts
            figures = await measure(cluster)
            figures["leader changes without a kill"] = cluster.sequencer_starts - starts - cluster.kills
        print(subject, {label: round(value, 2) for label, value in figures.items()}, file=sys.stderr)
        for label, value in figures.items():
            rows.setdefault(label, {})[subject] = value
    print_rows(rows, subjects)


async def main(options: argparse.Namespace) -> None:
    kilobytes = options.kilobytes or ("200" if options.compaction else "140,700,1400")
    sizes = [int(each) for each in kilobytes.split(",")]
    seconds = (60 if options.compaction else 64) if options.seconds is None else options.seconds
    if seconds:
        await measure_each(sizes, partial(measure_compaction if options.compaction else measure_delay, seconds=seconds))
    if options.kills and not options.compaction:
        await measure_each([0, FAILOVER_KILOBYTES], partial(measure_failovers, kills=options.kills))


if __name__ == "__main__":
    if role := {"--relay": run_relay, "--subscriber": run_subscriber}.get("".join(sys.argv[1:2])):
        asyncio.run(role(*map(int, sys.argv[2:])))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kilobytes", help="comma-separated sizes of a flashblock's JSON (default: as above)")
    parser.add_argument("--seconds", type=float, help="time to measure each size; 0 skips that (default: as above)")
    parser.add_argument(
        "--kills", type=int, default=5, help="leader kills when idle, and at 700 KB (default: %(default)s)"
    )
    parser.add_argument("--compaction", action="store_true", help="measure a compaction, disk, memory and bandwidth")
    asyncio.run(main(parser.parse_args()))
