"""Measure how long-running transactions, sent every few seconds, affect the latency of concurrent transfers.

    python benchmarks/long_transactions.py [--groups 5] [--tps 100] [--every 5] [--duration 60] [--code hashes]

Starts a cluster. Each long transaction spends 10 to 15 million gas on hashing or exponentiation, and its receipt is
awaited. `flashblocks load` sends and measures the transfers. The code's run time on the idle cluster, before and after,
shows the machine's speed. Exits with status 1 if any transaction is not included.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import aiohttp
from eth_account import Account

FLASHBLOCKS = Path(sys.executable).with_name("flashblocks")
NAME = "long"
WEI = 10**18
RECEIPT_S_MAX = 60
WARM_UP_S = 10  # long enough for startup to finish and every process to execute a transaction
SENDER = Account.from_key("0x" + "5e" * 32)
# Initcodes that run one expensive operation in a countdown loop.
CODES = {
    "hashes": "0x620249f05b60205f2050600190038060045700",  # 150,000 times KECCAK256 of a word
    "powers": "0x6123285b7f" + "ff" * 32 + "60030a50600190038060035700",  # 9,000 times EXP with 32 bytes
}
GAS = {"hashes": 14_000_000, "powers": 15_500_000}


async def rpc_call(session: aiohttp.ClientSession, url: str, method: str, *params: object) -> Any:
    """Make one JSON-RPC call and return its result."""
    async with session.post(url, json={"jsonrpc": "2.0", "id": 1, "method": method, "params": params}) as response:
        answer = await response.json()
    if "error" in answer:
        raise RuntimeError(f"{method}: {answer['error']}")
    return answer["result"]


async def included_after_s(session: aiohttp.ClientSession, url: str, code: str, nonce: int) -> float | None:
    """Send one long transaction; return the seconds until its receipt is available, or None on timeout."""
    fields = {
        "chainId": int(await rpc_call(session, url, "eth_chainId"), 16),
        "nonce": nonce,
        "gas": GAS[code],
        "data": CODES[code],
        "value": 0,
        "maxFeePerGas": 10**9,
        "maxPriorityFeePerGas": 10**6,
    }
    started_at = time.monotonic()
    sent = await rpc_call(
        session, url, "eth_sendRawTransaction", "0x" + SENDER.sign_transaction(fields).raw_transaction.hex()
    )
    while time.monotonic() < started_at + RECEIPT_S_MAX:
        receipt = await rpc_call(session, url, "eth_getTransactionReceipt", sent)
        if receipt is not None:
            assert int(receipt["status"], 16) == 1, "the long transaction ran out of gas"
            return time.monotonic() - started_at
        await asyncio.sleep(0.05)
    return None


async def send_long_transactions(url: str, code: str, every_s: float, duration_s: float) -> list[float | None]:
    """Send a long transaction every `every_s` seconds, and return each one's time to inclusion."""
    async with aiohttp.ClientSession() as session:
        await rpc_call(session, url, "anvil_setBalance", SENDER.address, hex(WEI))
        took = []
        for nonce in range(int(duration_s / every_s)):
            took.append(asyncio.create_task(included_after_s(session, url, code, nonce)))
            await asyncio.sleep(every_s)
        return await asyncio.gather(*took)


async def measure_execution_s(url: str, code: str) -> float:
    """Return the best of three times for an idle rpc-node to execute the code with eth_call."""
    took = []
    async with aiohttp.ClientSession() as session:
        for _ in range(3):
            started_at = time.monotonic()
            await rpc_call(session, url, "eth_call", {"data": CODES[code], "gas": hex(GAS[code])}, "latest")
            took.append(time.monotonic() - started_at)
    return min(took)


def measure(endpoints: dict[str, Any], options: argparse.Namespace, environment: dict[str, str]) -> bool:
    """Print the latencies of transfers and long transactions, and return whether all were included."""
    load = [FLASHBLOCKS, "load", "--name", NAME, "--tps", str(options.tps), "--json", "--duration"]
    subprocess.run([*load, str(WARM_UP_S)], env=environment, check=True, stdout=subprocess.DEVNULL)
    load.append(str(options.duration))
    url = endpoints["rpc"]["http"]
    alone = [asyncio.run(measure_execution_s(url, options.code))]
    with subprocess.Popen(load, env=environment, stdout=subprocess.PIPE) as transfers:
        took = asyncio.run(send_long_transactions(url, options.code, options.every, options.duration))
        stdout, _ = transfers.communicate()
    report = json.loads(stdout)
    seen = report["preconfirmed_ms"]
    counts = f"{report['sealed']} of {report['due']} included"
    print(f"transfers: {counts}, preconfirmed after p50 {seen['p50']:.0f}, p99 {seen['p99']:.0f} ms")
    included = sorted(each for each in took if each is not None)
    print(
        f"{options.code}: {len(included)} of {len(took)} included after {included[0]:.2f} to {included[-1]:.2f} s"
        if included
        else "none"
    )
    alone.append(asyncio.run(measure_execution_s(url, options.code)))
    print(f"on the idle cluster the code runs for {alone[0]:.2f} s before the load, {alone[1]:.2f} s after")
    return len(included) == len(took) and transfers.returncode == 0


def main() -> int:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--groups", type=int, default=5, help="number of sequencer groups (default: %(default)s)")
    parser.add_argument("--tps", type=int, default=100, help="transfers per second (default: %(default)s)")
    parser.add_argument(
        "--every", type=float, default=5, help="interval between long transactions, in seconds (default: %(default)s)"
    )
    parser.add_argument(
        "--duration", type=float, default=60, help="duration of the load, in seconds (default: %(default)s)"
    )
    parser.add_argument(
        "--code",
        choices=sorted(CODES),
        default="hashes",
        help="the operation that long transactions repeat (default: %(default)s)",
    )
    options = parser.parse_args()
    # short, because Ray's socket paths have a length limit
    with tempfile.TemporaryDirectory(prefix="fb-", dir="/tmp") as directory:
        environment = {**os.environ, "FLASHBLOCKS_RUN_ROOT": directory}
        up = [FLASHBLOCKS, "up", "--name", NAME, "--groups", str(options.groups), "--no-page", "--detach", "--json"]
        try:
            endpoints = json.loads(subprocess.run(up, env=environment, check=True, stdout=subprocess.PIPE).stdout)
            return 0 if measure(endpoints, options, environment) else 1
        finally:
            subprocess.run([FLASHBLOCKS, "down", "--name", NAME], env=environment, check=False)


if __name__ == "__main__":
    sys.exit(main())
