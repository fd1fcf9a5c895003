"""Measure the gas that each stage carries when it runs alone on one core, with full blocks of swaps.

    python benchmarks/stages.py [--baseline OTHER/.venv/bin/flashblocks] [--blocks 12] [--only builder]

Each stage is a real process with a data directory. This process plays its neighbours over sockets, on the other cores.
The builder runs by the clock, with its own pacing, and is offered full blocks. The other stages get the next flashblock
as soon as they have finished one. They also wait for this process, so only their CPU time counts. The lowest figure is
an estimate of what a deployment with a core for each process carries. Stages that do not work on each transaction need
less CPU time than the ingress, as `full_blocks.py` shows.
Shared cores vary in speed, so the releases alternate after each flashblock, or each of the builder's blocks. The first
block is a warm-up.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import msgpack
import msgspec
import structlog
from cluster_cost import FLASHBLOCKS
from helpers import Figures, cpu_s, print_rows
from swap_blocks import BLOCK_TIME_S, SwapChain, block_attributes, create_swap_chain

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient
from flashblocks.actors.links.jsonrpc.server import ExtraPaths, Method, RpcServer
from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.actors.links.websocket.transaction_link import (
    ForwardingClient,
    ForwardingEndpoint,
)
from flashblocks.execution.primitives.header import ZERO_HASH
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.wire.engine import ForkchoiceState
from flashblocks.wire.frames import APPLY_PATH, Frame, SealedFrame, encode_frame
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.transactions import CODE_ACCEPTED, PATH, ForwardedTransaction, ForwardResult
from tests.support.ports import free_ports
from tests.support.waiting import until

FULL_FLASHBLOCK_SWAPS = 100
FORWARDED_AT_ONCE = 25
"""The size of an rpc-node's batches under full blocks."""
SEAL_BEFORE_S = 0.05
PROXIES = 2
EPOCH = 1
WAIT_S_MAX = 60.0
POLL_S = 0.1
WALLET_HEADERS = {"User-Agent": "stages"}  # the node takes a client without one for ethers, and delays its receipts
THIS_RELEASE = "this release"
BASELINE = "baseline"
*OTHER_CORES, STAGE_CORE = sorted(os.sched_getaffinity(0))


class Stage(AsyncExitStack):
    """Context manager for one component's process, and for the connections and servers that replace its neighbours."""

    def __init__(self, command: Path, component: str, chain: SwapChain) -> None:
        super().__init__()
        self.chain = chain
        self.secret = os.urandom(32)
        self.pid = 0
        self._command = [str(command), "run", component]

    async def start(self, port: int, /, **options: object) -> RpcClient:
        """Start the process, and return a client of `port` once that responds."""
        directory = Path(self.enter_context(tempfile.TemporaryDirectory()))
        genesis, secret, log = (directory / name for name in ("genesis.json", "jwt.hex", "log"))
        genesis.write_text(json.dumps(self.chain.genesis))
        secret.write_text(self.secret.hex())
        options |= {"name": "stage", "genesis_path": genesis, "jwt_secret_path": secret, "data_dir": directory / "data"}
        words = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
        process = self._spawn(["taskset", "--cpu-list", str(STAGE_CORE), *self._command, *words], log)
        client = self.client(port)
        async with asyncio.timeout(WAIT_S_MAX):
            while process.poll() is None:
                with suppress(RpcNoResponse):
                    await client.get("/healthz")
                    return client
                await asyncio.sleep(POLL_S)
        raise SystemExit(log.read_text())

    def _spawn(self, command: list[str], log: Path) -> subprocess.Popen[bytes]:
        with log.open("wb") as output:
            process = self.enter_context(subprocess.Popen(command, stdout=output, stderr=output))
        self.callback(process.kill)
        self.pid = process.pid
        return process

    def client(self, port: int, secret: bytes | None = None) -> RpcClient:
        url = f"http://127.0.0.1:{port}"
        client = RpcClient(url, jwt_secret=secret, timeout_s=WAIT_S_MAX, connections_max=FULL_FLASHBLOCK_SWAPS)
        self.push_async_callback(client.close)
        return client

    async def connect_link(self, url: str) -> ForwardingClient:
        link = ForwardingClient(url, lambda up: None, secret=self.secret)
        link.start()
        self.push_async_callback(link.close)
        await until(lambda: link.connected, "the transaction link is up")
        return link

    async def serve_pool(self, **methods: Method) -> str:
        """Start a server that accepts every forwarded transaction, and return its URL."""

        async def accept(
            batch: Sequence[ForwardedTransaction], trusted: bool, respond: Callable[[Sequence[ForwardResult]], None]
        ) -> None:
            respond([ForwardResult(each.number) for each in batch])

        paths = ExtraPaths(links={PATH: ForwardingEndpoint(accept, self.secret)})
        server = RpcServer("127.0.0.1", 0, methods, name="pool", log=structlog.get_logger(), paths=paths)
        await server.start()
        self.push_async_callback(server.close)
        return server.url

    async def serve_proxies(self) -> list[FrameServer]:
        head = SealedFrame(0, self.chain.genesis_hash, EPOCH)
        proxies = [FrameServer("127.0.0.1", 0, greet=lambda query: [head]) for _ in range(PROXIES)]
        for proxy in proxies:
            await proxy.start()
            self.push_async_callback(proxy.close)
        return proxies


def stream_urls(proxies: Sequence[FrameServer]) -> str:
    return ",".join(f"ws://127.0.0.1:{proxy.port}/ws" for proxy in proxies)


def batches(swaps: Sequence[Transaction]) -> list[list[ForwardedTransaction]]:
    outgoing = [ForwardedTransaction(0, each.raw, each.sender, traced=True, is_executable=True) for each in swaps]
    return [outgoing[at : at + FORWARDED_AT_ONCE] for at in range(0, len(outgoing), FORWARDED_AT_ONCE)]


# Each of these functions drives one stage, and yields the gas of every step: a block of the builder, or a flashblock.


async def drive_builder(stage: Stage) -> AsyncIterator[int]:
    """Forward swaps evenly, subscribe to the stream, and start and seal each block on time."""
    engine_port, rpc_port, ws_port = free_ports(3)
    rpc = await stage.start(rpc_port, engine_port=engine_port, rpc_port=rpc_port, ws_port=ws_port)
    engine = EngineClient(stage.client(engine_port, stage.secret))
    link = await stage.connect_link(rpc.url)
    subscriber = FrameClient(f"ws://127.0.0.1:{ws_port}", lambda frame: None)
    await subscriber.start()
    stage.push_async_callback(subscriber.close)
    head = ForkchoiceState(stage.chain.genesis_hash, ZERO_HASH, ZERO_HASH)
    for block in stage.chain.blocks:
        starts_at = round(time.time())
        offered = batches(block.swaps)
        await asyncio.sleep(starts_at - SEAL_BEFORE_S - time.time())
        payload_id = await engine.start_build(head, block_attributes(block.number, starts_at + BLOCK_TIME_S))
        for position, batch in enumerate(offered, 1):
            link.forward(batch)
            await asyncio.sleep(starts_at - SEAL_BEFORE_S + BLOCK_TIME_S * position / len(offered) - time.time())
        payload = (await engine.get_payload(payload_id)).payload
        head = ForkchoiceState(payload.block_hash, ZERO_HASH, ZERO_HASH)
        await engine.set_head(head)
        yield payload.gas_used


async def drive_fallback_el(stage: Stage) -> AsyncIterator[int]:
    """Have every flashblock validated, and make each block the head."""
    engine_port, rpc_port = free_ports(2)
    await stage.start(rpc_port, engine_port=engine_port, rpc_port=rpc_port)
    client = stage.client(engine_port, stage.secret)
    for block in stage.chain.blocks:
        for flashblock in block.flashblocks:
            request, result = encode_frame(flashblock.frame), {"status": "WORKING"}
            while result["status"] == "WORKING":
                result = msgpack.unpackb(await client.post_binary(APPLY_PATH, request))
            assert result["status"] == "VALID", result
            yield flashblock.gas_used
        await EngineClient(client).set_head(ForkchoiceState(block.hash, ZERO_HASH, ZERO_HASH))


async def drive_rpc_node(stage: Stage) -> AsyncIterator[int]:
    """Send each swap in a request of its own, stream its flashblock, and ask for its receipt in another request."""
    (port,) = free_ports(1)
    proxies = await stage.serve_proxies()
    rpc = await stage.start(
        port,
        port=port,
        stream_urls=stream_urls(proxies),
        ingress_urls=await stage.serve_pool(),
        execution_urls="",
        max_unconfirmed_blocks=len(stage.chain.blocks) + 1,
    )
    await until(lambda: all(proxy.peers for proxy in proxies), "the rpc-node has subscribed")
    await asyncio.sleep(1)  # for its link to the ingress

    async def wait_for_receipt(tx_hash: str) -> None:
        for _ in range(round(WAIT_S_MAX / POLL_S)):
            if await rpc.call("eth_getTransactionReceipt", tx_hash, headers=WALLET_HEADERS) is not None:
                return
            await asyncio.sleep(POLL_S)
        raise TimeoutError(f"the rpc-node has no receipt of {tx_hash}")

    for block in stage.chain.blocks:
        for frame, swaps, gas_used in block.flashblocks:
            hashes = await asyncio.gather(*(rpc.call("eth_sendRawTransaction", data(each.raw)) for each in swaps))
            publish(proxies, msgspec.structs.replace(frame, epoch=EPOCH))
            await asyncio.gather(*map(wait_for_receipt, hashes))
            yield gas_used
        publish(proxies, SealedFrame(block.number, block.hash, EPOCH))


async def drive_ingress(stage: Stage) -> AsyncIterator[int]:
    """Forward the swaps in batches, as an rpc-node does, stream their flashblocks, and serve their blocks."""
    (port,) = free_ports(1)
    proxies = await stage.serve_proxies()
    genesis = stage.chain.genesis
    fees = {key: genesis[key] for key in ("gasLimit", "baseFeePerGas")}
    sealed = [{"number": "0x0", "hash": data(stage.chain.genesis_hash), **fees}]

    async def chain_id() -> str:
        return hex(genesis["config"]["chainId"])

    async def block_by_number(tag: str, is_full: bool) -> object:
        return sealed[-1 if tag == "latest" else int(tag, 16)]

    pool_url = await stage.serve_pool(eth_chainId=chain_id, eth_getBlockByNumber=block_by_number)
    rpc = await stage.start(port, port=port, stream_urls=stream_urls(proxies), target_urls=pool_url, per_ip_rate=0)
    link = await stage.connect_link(rpc.url)
    await until(lambda: any(proxy.peers for proxy in proxies), "the ingress has subscribed")
    for block in stage.chain.blocks:
        for frame, swaps, gas_used in block.flashblocks:
            for batch in batches(swaps):
                outcomes = await link.forward(batch)
                assert all(each.code == CODE_ACCEPTED for each in outcomes), outcomes
            publish(proxies, msgspec.structs.replace(frame, epoch=EPOCH))
            yield gas_used
        header = {"number": hex(block.number), "hash": data(block.hash), "parentHash": sealed[-1]["hash"], **fees}
        sealed.append({**header, "transactions": [data(each.hash) for each in block.swaps]})
        publish(proxies, SealedFrame(block.number, block.hash, EPOCH))


def publish(proxies: Sequence[FrameServer], frame: Frame) -> None:
    for proxy in proxies:
        proxy.publish(frame)


DRIVERS = {
    "rpc-node": drive_rpc_node,
    "ingress": drive_ingress,
    "builder": drive_builder,
    "fallback-el": drive_fallback_el,
}


async def measure(releases: dict[str, Path], component: str, chain: SwapChain) -> dict[str, Figures]:
    """Return one stage's figures, by label and then by release."""
    async with AsyncExitStack() as stack:
        stages = {
            name: await stack.enter_async_context(Stage(command, component, chain))
            for name, command in releases.items()
        }
        drivers = {name: DRIVERS[component](stage) for name, stage in stages.items()}
        steps_per_block = 1 if component == "builder" else len(chain.blocks[0].flashblocks)
        for driver in steps_per_block * list(drivers.values()):
            await anext(driver)
        cpu_before_s = {name: cpu_s(stage.pid) for name, stage in stages.items()}
        mgas, took_s = dict.fromkeys(releases, 0.0), dict.fromkeys(releases, 0.0)
        for _ in range(steps_per_block * (len(chain.blocks) - 1)):
            for name, driver in drivers.items():
                started_at = time.monotonic()
                mgas[name] += await anext(driver) / 1e6
                took_s[name] += time.monotonic() - started_at
        used_s = {name: cpu_s(stage.pid) - cpu_before_s[name] for name, stage in stages.items()}
    rows = {f"{component}: Mgas per CPU second": {name: mgas[name] / used_s[name] for name in releases}}
    if component == "builder":
        rows["builder: sealed Mgas/s"] = {name: mgas[name] / took_s[name] for name in releases}
    return rows


async def compare(options: argparse.Namespace) -> None:
    chain = await create_swap_chain(options.blocks + 1, options.swaps)
    releases = {THIS_RELEASE: FLASHBLOCKS} | ({BASELINE: options.baseline} if options.baseline else {})
    components = options.only or list(DRIVERS)
    rows: dict[str, Figures] = {}
    for component in components:
        rows |= await measure(releases, component, chain)
    rows["slowest stage: Mgas/s"] = {name: min(row[name] for row in rows.values()) for name in releases}
    for component in components if options.baseline else ():
        row = rows[f"{component}: Mgas per CPU second"]
        rows[f"{component}: CPU time, % of the baseline's"] = {THIS_RELEASE: 100 * row[BASELINE] / row[THIS_RELEASE]}
    print_rows(rows, list(releases))


def main() -> None:
    """Run the benchmark and print the table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n\n")[0])
    parser.add_argument("--baseline", type=Path, help="the flashblocks command of another release (default: none)")
    parser.add_argument("--only", action="append", choices=DRIVERS, help="a stage to measure (default: all)")
    parser.add_argument("--blocks", type=int, default=12, help="blocks per measurement (default: %(default)s)")
    parser.add_argument(
        "--swaps", type=int, default=FULL_FLASHBLOCK_SWAPS, help="swaps per flashblock (default and most: %(default)s)"
    )
    options = parser.parse_args()
    os.sched_setaffinity(0, OTHER_CORES or [STAGE_CORE])
    asyncio.run(compare(options))


if __name__ == "__main__":
    main()
