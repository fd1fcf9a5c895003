"""Measure a flashblock's path from build trigger to submission: publish delay, validation time and getPayload.

    python benchmarks/flashblock_path.py --tps 100 --blocks 15
    python benchmarks/flashblock_path.py --fault hung     # the builder hangs half-way (or: dead)

The builder, fallback EL and rollup-boost run as three processes. This process acts as op-node (forkchoice updates on
time, getPayload 50 ms before the timestamp) and as a single-node conductor. A load generator (open-loop transfers to
both pools) and a control clock run in the background. All traffic uses sockets; times are wall-clock on one machine.

Publish delay is the time from a scheduled trigger until a subscriber of the builder has the flashblock. A trigger
without a flashblock lowers the published count. ``own`` is what the builder (publish delay) and rollup-boost
(getPayload) measured internally. ``control`` is how late an idle process woke at the same triggers, which shows machine
noise; ``quiet`` counts only triggers where that was under 2 ms. ``judge_and_offer`` is the time from publication until
rollup-boost has validated and submitted the flashblock. Times are in ms, and CPU time is in ms per transaction.
"""

import argparse
import asyncio
import json
import secrets
import signal
import socket
import subprocess
import sys
import tempfile
import time
from bisect import bisect
from pathlib import Path
from typing import Any

import msgspec
import orjson
from helpers import ControlClock, Wallets, cpu_s, quantiles

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient
from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.builder.schedule import FlashblockTiming, triggers_ms
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.primitives.transaction import encode_deposit
from flashblocks.wire.engine import ForkchoiceState, PayloadAttributes
from flashblocks.wire.frames import CommittedFrame, FlashblockFrame, Frame, LeadershipFrame, SealedFrame

run_one = (
    "import sys, json, flashblocks.actors.component.process as p; p.run_component(sys.argv[1], json.loads(sys.argv[2]))"
)
timing = FlashblockTiming()
block_time_s = timing.block_time_ms // 1000
seal_before_s = 0.050
start_s_max = 30.0
stop_s_max = 10.0
warm_up_blocks = 2
quiet_s = 0.002
components = ("fallback-el", "builder", "rollup-boost")


def free_ports(count: int) -> list[int]:
    sockets = [socket.socket() for _ in range(count)]
    for one in sockets:
        one.bind(("127.0.0.1", 0))
    ports = [one.getsockname()[1] for one in sockets]
    for one in sockets:
        one.close()
    return ports


class Bench:
    def __init__(self, directory: Path, tps: float, fault: str) -> None:
        self.tps = tps
        self.directory = directory
        self.fault = fault
        document = default_genesis(timestamp=int(time.time()))
        self.genesis_path = directory / "genesis.json"
        self.jwt_path = directory / "jwt.hex"
        self.genesis_path.write_bytes(orjson.dumps(document))
        self.secret = secrets.token_bytes(32)
        self.jwt_path.write_text(self.secret.hex())
        self.spec, block, _ = load_genesis(document)
        self.head = block.hash
        self.gas_limit = block.header.gas_limit
        names = ("el_engine", "el_rpc", "builder_engine", "builder_rpc", "builder_ws", "boost", "debug", "boost_ws")
        self.ports = dict(zip(names, free_ports(len(names)), strict=True))
        self.processes: list[subprocess.Popen[bytes]] = []
        self.published: dict[tuple[int, int], float] = {}
        self.submitted: dict[tuple[int, int], float] = {}
        self.due: dict[tuple[int, int], float] = {}
        self.get_payload_ms: list[float] = []
        self.transactions = 0
        self.control = ControlClock()
        self.cpu_from: dict[str, float] = {}
        self.cpu_ms: dict[str, float] = {}
        self.component_ms: dict[str, float] = {}

    def start(self) -> None:
        ports = self.ports
        common = {"data_dir": "", "jwt_secret_path": str(self.jwt_path), "log_level": "error"}
        execution = {**common, "genesis_path": str(self.genesis_path)}
        url = "http://127.0.0.1:{}".format
        for component, settings in (
            (
                "fallback-el",
                {"name": "el", "engine_port": ports["el_engine"], "rpc_port": ports["el_rpc"], **execution},
            ),
            (
                "builder",
                {
                    "engine_port": ports["builder_engine"],
                    "rpc_port": ports["builder_rpc"],
                    "ws_port": ports["builder_ws"],
                    **execution,
                },
            ),
            (
                "rollup-boost",
                {
                    "engine_port": ports["boost"],
                    "debug_port": ports["debug"],
                    "ws_port": ports["boost_ws"],
                    "l2_url": url(ports["el_engine"]),
                    "builder_url": url(ports["builder_engine"]),
                    "builder_ws_url": f"ws://127.0.0.1:{ports['builder_ws']}",
                    **common,
                },
            ),
        ):
            command = [sys.executable, "-c", run_one, component, json.dumps(settings)]
            self.processes.append(subprocess.Popen(command))

    def stop(self) -> None:
        for process in self.processes:
            process.send_signal(signal.SIGCONT)
            process.terminate()
        for process in self.processes:
            try:
                process.wait(timeout=stop_s_max)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def on_builder_frame(self, frame: Frame) -> None:
        if isinstance(frame, FlashblockFrame):
            self.published.setdefault(frame.key, time.time())

    def on_boost_frame(self, frame: Frame) -> None:
        if isinstance(frame, FlashblockFrame):
            self.submitted.setdefault(frame.key, time.time())
            self.conductor.send(CommittedFrame(msgspec.structs.replace(frame, epoch=1)))

    def announce_leadership(self, up: bool) -> None:
        if up:
            self.conductor.send(LeadershipFrame(1, True))

    async def run(self, blocks: int) -> None:
        self.engine = EngineClient(RpcClient(f"http://127.0.0.1:{self.ports['boost']}", jwt_secret=self.secret))
        builder = FrameClient(f"ws://127.0.0.1:{self.ports['builder_ws']}", self.on_builder_frame)
        self.conductor = FrameClient(
            f"ws://127.0.0.1:{self.ports['boost_ws']}",
            self.on_boost_frame,
            self.announce_leadership,
            secret=self.secret,
        )
        links = (builder, self.conductor)
        for link in links:
            await link.start()
        end = time.monotonic() + start_s_max
        while not all(link.connected for link in links):
            assert time.monotonic() < end, "the components did not start"
            await asyncio.sleep(0.05)
        await asyncio.sleep(1)
        self.control.start()
        url = "http://127.0.0.1:{}".format
        pools = [url(self.ports[name]) for name in ("builder_rpc", "el_rpc")]
        wallets = Wallets(pools, self.secret, self.spec.chain_id, self.tps)
        if self.tps:
            wallets.start()
        slot = int(time.time()) + 2
        await asyncio.sleep(slot - time.time())
        for number in range(1, blocks + warm_up_blocks + 1):
            slot += block_time_s
            if number == warm_up_blocks + 1:
                self.cpu_from = self.cpu()
            if self.fault and number == warm_up_blocks + blocks // 2 + 1:
                sign = signal.SIGKILL if self.fault == "dead" else signal.SIGSTOP
                asyncio.get_running_loop().call_later(block_time_s / 2, self.processes[1].send_signal, sign)
            await self.build_block(number, slot)
        self.cpu_ms = {name: 1000 * (used - self.cpu_from[name]) for name, used in self.cpu().items()}
        if self.tps:
            wallets.stop()
        self.component_ms = await self.read_component_metrics()
        for link in links:
            await link.close()
        await self.engine.close()

    def cpu(self) -> dict[str, float]:
        return {name: cpu_s(process.pid) for name, process in zip(components, self.processes, strict=True)}

    async def read_component_metrics(self) -> dict[str, float]:
        """Return the worst quantiles, in ms, from the summary metrics of the builder and rollup-boost."""
        found: dict[str, float] = {}
        for port, name, factor in (
            ("builder_engine", "op_rbuilder_flashblock_publish_timing_milliseconds", 1),
            ("boost", "rollup_boost_get_payload_v4_duration", 1000),
        ):
            rpc = RpcClient(f"http://127.0.0.1:{self.ports[port]}", jwt_secret=self.secret)
            try:
                text = (await rpc.get("/metrics"))[1].decode()
            except RpcNoResponse:
                continue  # the builder was killed
            finally:
                await rpc.close()
            for line in text.splitlines():
                if line.startswith(name + "{") and 'quantile="' in line:
                    quantile = line.partition('quantile="')[2].partition('"')[0]
                    key = f"{name.partition('_')[2]}.{quantile}"
                    found[key] = max(found.get(key, 0.0), round(float(line.split()[-1]) * factor, 1))
        return found

    async def build_block(self, number: int, timestamp: int) -> None:
        deposit = encode_deposit(
            source_hash=number.to_bytes(32, "big"),
            sender=bytes.fromhex("deaddeaddeaddeaddeaddeaddeaddeaddead0001"),
            to=bytes.fromhex("4200000000000000000000000000000000000015"),
            mint=0,
            value=0,
            gas_limit=1_000_000,
            data=b"",
        )
        attributes = PayloadAttributes(
            timestamp=timestamp,
            prev_randao=bytes(32),
            fee_recipient=bytes.fromhex("4200000000000000000000000000000000000011"),
            parent_beacon_block_root=bytes(32),
            transactions=(deposit,),
            gas_limit=self.gas_limit,
            eip1559_params=(250).to_bytes(4, "big") + (6).to_bytes(4, "big"),
        )
        if number > warm_up_blocks:
            begins = timestamp - block_time_s
            due = [begins + trigger / 1000 for trigger in triggers_ms(timing, timing.block_time_ms)]
            self.due |= {(number, index): due_s for index, due_s in enumerate(due, 1)}
            self.control.schedule(due)
        payload_id = await self.engine.start_build(ForkchoiceState(self.head, bytes(32), bytes(32)), attributes)
        await asyncio.sleep(max(0.0, timestamp - seal_before_s - time.time()))
        started_at = time.perf_counter()
        envelope = await self.engine.get_payload(payload_id)
        if number > warm_up_blocks:
            self.get_payload_ms.append((time.perf_counter() - started_at) * 1000)
            self.transactions += len(envelope.payload.transactions) - 1
        self.conductor.send(SealedFrame(number, envelope.payload.block_hash))
        await self.engine.new_payload(envelope)
        self.head = envelope.payload.block_hash
        await self.engine.set_head(ForkchoiceState(self.head, bytes(32), bytes(32)))
        await asyncio.sleep(max(0.0, timestamp - time.time()))

    def report(self) -> dict[str, Any]:
        control = self.control.stop()
        keys = [key for key in self.due if key in self.published]
        triggers = sorted(self.due.values())
        publish = {key: (at - triggers[bisect(triggers, at) - 1]) * 1000 for key in keys if (at := self.published[key])}
        validation = [(self.submitted[key] - self.published[key]) * 1000 for key in keys if key in self.submitted]
        quiet = [publish[key] for key in keys if control[self.due[key]] < quiet_s]
        transactions = max(1, self.transactions)
        return {
            "tps": self.tps,
            "fault": self.fault,
            "transactions_included": self.transactions,
            "flashblocks_due": len(self.due),
            "flashblocks_published": len(keys),
            "flashblocks_offered": len(validation),
            "publish_delay": quantiles(list(publish.values())),
            "publish_delay_control": quantiles([late_s * 1000 for late_s in control.values()]),
            "publish_delay_quiet": {**quantiles(quiet), "count": len(quiet)},
            "judge_and_offer": quantiles(validation),
            "get_payload": quantiles(self.get_payload_ms),
            "own": self.component_ms,
            "cpu_per_transaction": {name: round(used / transactions, 2) for name, used in self.cpu_ms.items()},
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--tps", type=float, default=100, help="transactions per second; 0 for no load (default: %(default)s)"
    )
    parser.add_argument("--blocks", type=int, default=15, help="number of blocks to measure (default: %(default)s)")
    parser.add_argument(
        "--fault",
        choices=("", "dead", "hung"),
        default="",
        help="kill (dead) or suspend (hung) the builder half-way (default: no fault)",
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        bench = Bench(Path(directory), options.tps, options.fault)
        bench.start()
        try:
            asyncio.run(bench.run(options.blocks))
        finally:
            bench.stop()
        print(json.dumps(bench.report(), indent=2))


if __name__ == "__main__":
    main()
