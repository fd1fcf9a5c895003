"""Compare forking with anvil: time and calls to start and to swap, with a cold and a warm cache.

Another account sends transfers during the swap, and the slowest is printed too. The forked endpoint is a loopback
server in this process that serves a chain with an exchange and delays each response and limits the rate. anvil is
taken from PATH or --anvil (npm: @foundry-rs/anvil).
"""

import argparse
import asyncio
import json
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

from flashblocks.actors.component.own_programs import find_program
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.hexadecimal import data
from tests.actors.fork.mock_provider import SlidingWindow
from tests.fork.exchange import BOB, Exchange, address_of, live_exchange
from tests.fork.in_process_cluster import eventually
from tests.support.ports import free_ports

FLASHBLOCKS = find_program("flashblocks")
NAME = "fork-bench"
RECEIPT_S_MAX = 60.0
START_S_MAX = 120.0
IDLE_S = 1.5  # before each step, so that it starts with the whole rate limit
CAROL = 2  # index of the test account that sends transfers to itself


async def send(exchange: Exchange, rpc: RpcClient, account: int, to: str, calldata: str = "0x", value: int = 0) -> None:
    """Send one transaction and wait for its receipt."""
    sender = TEST_ACCOUNTS[account]
    raw = sign_transaction(
        sender.private_key,
        chain_id=exchange.live.chain_id,
        nonce=int(await rpc.call("eth_getTransactionCount", data(sender.address), "pending"), 16),
        to=bytes.fromhex(to[2:]),
        data=bytes.fromhex(calldata[2:]),
        value=value,
        gas_limit=1_000_000,
        max_fee_per_gas=10**11,
        max_priority_fee_per_gas=10**6,
    )
    tx_hash = await rpc.call("eth_sendRawTransaction", data(raw), timeout_s=RECEIPT_S_MAX)
    receipt = await eventually(lambda: rpc.call("eth_getTransactionReceipt", tx_hash))
    assert receipt["status"] == "0x1", receipt


async def swap(exchange: Exchange, rpc: RpcClient) -> str:
    """Perform one swap during concurrent transfers, and describe the slowest transfer."""
    slowest_s = 0.0

    async def transfers() -> None:
        nonlocal slowest_s
        while True:
            started_at = time.monotonic()
            await send(exchange, rpc, CAROL, data(TEST_ACCOUNTS[CAROL].address), value=1)
            slowest_s = max(slowest_s, time.monotonic() - started_at)

    others = asyncio.create_task(transfers())
    try:
        await send(exchange, rpc, BOB, *exchange.swap(10**18, address_of(BOB)))
    finally:
        others.cancel()
        await asyncio.wait((others,))
    return f"slowest concurrent transfer {slowest_s:.2f} s" if slowest_s else ""


class Meter:
    """Prints the duration and the number of endpoint round trips and calls of each step."""

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange

    async def __call__[T](self, who: str, what: str, work: Callable[[], Awaitable[T]]) -> T:
        await asyncio.sleep(IDLE_S)
        done = len(self._exchange.live.rounds)
        started_at = time.monotonic()
        result = await work()
        seconds = time.monotonic() - started_at
        # anvil forwards receipt polls to the endpoint; they are not state reads, so they are not counted.
        rounds = self._exchange.live.rounds[done:]
        reads = [len(calls) for calls in rounds if calls[0]["method"] != "eth_getTransactionReceipt"]
        more = f"; {result}" if result and isinstance(result, str) else ""
        print(f"{who:12} {what:12} {seconds:7.2f} s {len(reads):5} round trips {sum(reads):5} calls{more}", flush=True)
        return result


async def measure_flashblocks(exchange: Exchange, meter: Meter, directory: Path, groups: int) -> None:
    """Measure the same fork twice; the second run uses the disk cache."""
    cache = str(directory / "cache")
    environment = {**os.environ, "FLASHBLOCKS_RUN_ROOT": str(directory)}
    up = [str(FLASHBLOCKS), "up", "--name", NAME, "--groups", str(groups), "--no-page", "--detach", "--json"]
    up += ["--fork", exchange.live.url, "--fork-cache", cache, "--chain-id", str(exchange.live.chain_id)]  # as anvil

    async def start() -> dict[str, Any]:
        process = await asyncio.create_subprocess_exec(*up, env=environment, stdout=asyncio.subprocess.PIPE)
        stdout, _ = await process.communicate()
        assert process.returncode == 0
        endpoints: dict[str, Any] = json.loads(stdout)
        return endpoints

    for how in ("cold", "warm"):
        try:
            endpoints = await meter("flashblocks", f"start, {how}", start)
            rpc = RpcClient(endpoints["rpc"]["http"])
            await send(exchange, rpc, CAROL, data(TEST_ACCOUNTS[CAROL].address))
            await meter("flashblocks", f"swap, {how}", lambda rpc=rpc: swap(exchange, rpc))
            await meter("flashblocks", "second swap", lambda rpc=rpc: swap(exchange, rpc))
            await rpc.close()
        finally:
            down = [str(FLASHBLOCKS), "down", "--name", NAME]
            await (await asyncio.create_subprocess_exec(*down, env=environment)).wait()


async def measure_anvil(exchange: Exchange, meter: Meter, directory: Path, anvil: str) -> None:
    """Measure anvil twice; its cache is in its home directory."""
    environment = {**os.environ, "HOME": str(directory)}
    processes: list[asyncio.subprocess.Process] = []
    for how in ("cold", "warm"):
        (port,) = free_ports(1)
        rpc = RpcClient(f"http://127.0.0.1:{port}")
        command = (anvil, "--fork-url", exchange.live.url, "--port", str(port), "--silent")

        async def started(rpc: RpcClient = rpc, command: tuple[str, ...] = command) -> None:
            processes.append(await asyncio.create_subprocess_exec(*command, env=environment))
            async with asyncio.timeout(START_S_MAX):
                while True:
                    try:
                        await rpc.call("eth_blockNumber")
                        return
                    except RpcNoResponse:
                        await asyncio.sleep(0.01)

        try:
            await meter("anvil", f"start, {how}", started)
            await send(exchange, rpc, CAROL, data(TEST_ACCOUNTS[CAROL].address))
            await meter("anvil", f"swap, {how}", lambda rpc=rpc: swap(exchange, rpc))
            await meter("anvil", "second swap", lambda rpc=rpc: swap(exchange, rpc))
        finally:
            await rpc.close()
            while processes:
                processes[-1].terminate()
                await processes.pop().wait()


async def measure(delay_s: float, calls_per_s: int, groups: int, anvil: str | None) -> None:
    """Measure anvil and flashblocks against the same endpoint."""
    exchange = live_exchange(delay_s=delay_s)
    if calls_per_s:
        limit = SlidingWindow(calls_per_s)
        exchange.live.error_for = lambda _: None if limit.allows(1) else (-32016, "over rate limit")
    meter = Meter(exchange)
    # short, because Ray's socket paths have a length limit
    with tempfile.TemporaryDirectory(prefix="fb-", dir="/tmp") as directory:
        async with exchange.live:
            if anvil is None:
                print("anvil not found on PATH; measuring flashblocks only")
            else:
                await measure_anvil(exchange, meter, Path(directory), anvil)
            await measure_flashblocks(exchange, meter, Path(directory), groups)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "--delay-ms",
        type=float,
        default=50.0,
        help="delay of each response from the forked endpoint, in milliseconds (default: %(default)s)",
    )
    parser.add_argument(
        "--rate",
        type=int,
        default=25,
        help="calls per second that the endpoint accepts, or 0 for all (default: %(default)s)",
    )
    parser.add_argument("--groups", type=int, default=5, help="number of sequencer groups (default: %(default)s)")
    parser.add_argument(
        "--anvil", default=shutil.which("anvil"), help="path to the anvil binary (default: found on PATH)"
    )
    options = parser.parse_args()
    asyncio.run(measure(options.delay_ms / 1000, options.rate, options.groups, options.anvil))


if __name__ == "__main__":
    main()
