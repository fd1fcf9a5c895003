"""Measure how soon an rpc-node recovers from a burst of requests, and how high bids fare on an overloaded chain.

    python benchmarks/overload.py [--only calls,logs,traces,sends,throttle,cpu] [--baseline OTHER/.venv/bin/flashblocks]

Clients use 40 % of the node's measured capacity for a kind of read, or send `--tps` transfers. Like viem, they time out
after 10 s and retry three times. Then one burst arrives, whose requests are retried too. The goal is that 99 % of the
attempts that begin from 10 s after the burst succeed, and that every accepted transaction is included. The reads of the
burst itself are counted separately, because they wait for their turn until they time out.

With `throttle` and `cpu`, a crowd offers 2.5 times the chain's capacity, which a throttle or the CPU time of its
transactions limits. Bids at twice its tip add 4 % to the load, without retries. The goal is that 99 % of the bids
are admitted, with a median preconfirmation within 500 ms.
"""

import argparse
import asyncio
import itertools
import math
import os
import statistics
import subprocess
import tempfile
import time
from collections import deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp
import orjson
from eth_account import Account

from flashblocks.actors.component.own_programs import find_program
from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.hexadecimal import data, to_bytes

FLASHBLOCKS = find_program("flashblocks")
NAME = "overload"
TIMEOUT_S = 10.0
RETRY_DELAYS_S = (0.0, 0.15, 0.3, 0.6)
LOAD = 0.4
LEAD_IN_S = 2.0
RECOVERY_S = 10.0
INCLUSION_S_MAX = 30.0
BURST_READS_MAX = 900  # below the limit on the connections of one address
WALLETS = 100  # for the steady load, and as many again for the burst
HASH_LOOP = "0x62{:06x}5b6104005f20506001900380600457"  # creation code that hashes 1 KiB so many times
LOG_LOOP = "0x62{:06x}5b5f5fa06001900380600457"  # creation code that emits so many logs
RESENT_MESSAGES = ("already known", "nonce too low")
TIP_WEI = 10**6
OVERLOAD = 2.5
BID_SHARE = 0.04
THROTTLED_PER_S = 40
THROTTLED_DA_BYTES = 8_000  # per block of 2 s; a transfer counts as 100
CROWD_HASHES = 1_500
CALIBRATION_PER_S = 250  # more than two cores can include, and too slow for a burst
CALIBRATION_S = 8.0

Call = tuple[str, list[Any]]
Job = Coroutine[Any, Any, Any]


class Client:
    """Sends calls with retries, and records when each attempt began and whether it succeeded."""

    def __init__(self, http: aiohttp.ClientSession, url: str, addresses: int) -> None:
        self.attempts: list[tuple[float, bool]] = []
        self.websocket: aiohttp.ClientWebSocketResponse | None = None
        self._http = http
        self._url = url
        self._addresses = itertools.cycle(f"10.0.{each // 256}.{each % 256}" for each in range(addresses))
        self._ids = itertools.count()
        self._responses: dict[int, asyncio.Future[Any]] = {}

    async def call(self, method: str, params: list[Any]) -> Any:
        (result,) = await self.batch([(method, params)])
        if result is None:
            raise RuntimeError(f"{method} failed without a burst; is the machine busy?")
        return result

    async def batch(self, calls: list[Call], *, is_recorded: bool = True) -> list[Any]:
        """Return the result of each call, or None if all of its attempts failed."""
        address = next(self._addresses)
        results: list[Any] = [None] * len(calls)
        for delay_s in RETRY_DELAYS_S:
            missing = [at for at, result in enumerate(results) if result is None]
            if not missing:
                break
            await asyncio.sleep(delay_s)
            began_at = time.monotonic()
            for at, response in zip(missing, await self._attempt([calls[at] for at in missing], address), strict=True):
                message = response.get("error", {}).get("message", "")
                results[at] = message if message.startswith(RESENT_MESSAGES) else response.get("result")
                if is_recorded:
                    self.attempts.append((began_at, results[at] is not None))
        return results

    async def attempt(self, method: str, params: list[Any]) -> Any:
        """Return the result of a single attempt, or None."""
        (response,) = await self._attempt([(method, params)], next(self._addresses))
        return response.get("result")

    async def read_websocket(self) -> None:
        if self.websocket is not None:
            async for message in self.websocket:
                responses = orjson.loads(message.data)
                if not (waiting := self._responses.pop(responses[0]["id"])).done():
                    waiting.set_result(responses)

    async def _attempt(self, calls: list[Call], address: str) -> Any:
        number = next(self._ids)
        body = [{"jsonrpc": "2.0", "id": number, "method": method, "params": params} for method, params in calls]
        try:
            async with asyncio.timeout(TIMEOUT_S):
                if self.websocket is not None:
                    waiting = self._responses[number] = asyncio.get_running_loop().create_future()
                    await self.websocket.send_json(body)
                    return await waiting
                async with self._http.post(self._url, json=body, headers={"X-Forwarded-For": address}) as response:
                    return orjson.loads(await response.read())
        except TimeoutError, aiohttp.ClientError:
            return [{}] * len(calls)


@dataclass
class Wallet:
    """An account, whose `nonce` follows its last accepted transaction."""

    chain_id: int
    key: bytes = field(default_factory=lambda: os.urandom(32))
    nonce: int = 0

    @property
    def address(self) -> str:
        return str(Account.from_key(self.key).address)

    def sign(self, offset: int, **fields: Any) -> str:
        fields = {"max_fee_per_gas": 10**10, "max_priority_fee_per_gas": TIP_WEI, **fields}
        return data(sign_transaction(self.key, chain_id=self.chain_id, nonce=self.nonce + offset, **fields))

    def transfers(self, count: int) -> list[Call]:
        return [("eth_sendRawTransaction", [self.sign(offset, to=b"\x11" * 20)]) for offset in range(count)]

    async def send(self, client: Client, calls: list[Call]) -> list[Any]:
        results = await client.batch(calls)
        self.nonce += max((count for count, result in enumerate(results, 1) if result), default=0)
        return results


async def run_load(client: Client, steady: Callable[[], Job], per_s: float, burst: list[Job], watch_s: float) -> str:
    """Run the steady load and the burst, and describe the recovery."""
    burst_at = time.monotonic() + LEAD_IN_S
    async with asyncio.TaskGroup() as tasks:
        for job in burst:
            asyncio.get_running_loop().call_at(burst_at, tasks.create_task, job)
        for number in range(int((LEAD_IN_S + RECOVERY_S + watch_s) * per_s) + 1):
            await asyncio.sleep(burst_at - LEAD_IN_S + number / per_s - time.monotonic())
            tasks.create_task(steady())
    late = [is_ok for at, is_ok in client.attempts if at >= burst_at + RECOVERY_S]
    failed_s = [at - burst_at for at, is_ok in client.attempts if at >= burst_at and not is_ok]
    last = f"the last failed attempt began after {max(failed_s):.1f} s" if failed_s else "nothing failed"
    return f"beside {per_s:.1f} a second; {last}; from {RECOVERY_S:g} s, {sum(late)} of {len(late)} attempts succeeded"


async def measure_reads(client: Client, call: Call, options: argparse.Namespace) -> str:
    async def read() -> None:
        await client.batch([call])

    async def read_in_burst() -> None:
        (result,) = await client.batch([call], is_recorded=False)
        served.append(result is not None)

    served: list[bool] = []
    await client.call(*call)
    started_at = time.monotonic()
    for _ in range(4):
        await asyncio.gather(client.call(*call), client.call(*call))
    per_s = 8 / (time.monotonic() - started_at)
    burst = [read_in_burst() for _ in range(min(BURST_READS_MAX, round(options.burst_s * per_s)))]
    recovery = await run_load(client, read, LOAD * per_s, burst, options.seconds)
    return f"{len(burst)} at once, {recovery}; {sum(served)} of the burst were served"


async def fund_wallets(client: Client, funder: Wallet) -> list[Wallet]:
    wallets = [Wallet(funder.chain_id) for _ in range(2 * WALLETS)]
    funding = [funder.sign(at, to=to_bytes(each.address), value=10**18) for at, each in enumerate(wallets)]
    await funder.send(client, [("eth_sendRawTransaction", [raw]) for raw in funding])
    await count_unsealed(client, [funder])
    return wallets


async def measure_sends(client: Client, funder: Wallet, options: argparse.Namespace) -> str:
    wallets = await fund_wallets(client, funder)
    turns = deque((each, asyncio.Lock()) for each in wallets[:WALLETS])

    async def send() -> None:
        turns.rotate()
        wallet, lock = turns[0]
        async with lock:
            await wallet.send(client, wallet.transfers(1))

    burst = [each.send(client, each.transfers(options.burst_sends // WALLETS)) for each in wallets[WALLETS:]]
    recovery = await run_load(client, send, options.tps, burst, options.seconds)
    lost = f"{await count_unsealed(client, wallets)} of {sum(each.nonce for each in wallets)} accepted were not sealed"
    return f"{options.burst_sends} at once, {recovery}; {lost}"


async def send_steadily(
    client: Client, wallets: list[Wallet], method: str, per_s: float, seconds: float, **fields: Any
) -> list[float | None]:
    """Send from the wallets in turn, without retries. Return how long each send took, or None if it failed."""

    async def send(wallet: Wallet, lock: asyncio.Lock) -> float | None:
        async with lock:
            raw = wallet.sign(0, **fields)
            sent_at = time.monotonic()
            if await client.attempt(method, [raw]) is None:
                return None
            wallet.nonce += 1
            return time.monotonic() - sent_at

    turns = itertools.cycle([(each, asyncio.Lock()) for each in wallets])
    started_at = time.monotonic()
    sends = []
    for number in range(math.ceil(per_s * seconds)):
        await asyncio.sleep(started_at + number / per_s - time.monotonic())
        sends.append(asyncio.create_task(send(*next(turns))))
    return await asyncio.gather(*sends)


async def preconfirmed_per_s(client: Client, wallets: list[Wallet], seconds: float) -> float:
    """Return how many of the wallets' transactions are preconfirmed per second in the second half of `seconds`."""

    async def count_preconfirmed(after_s: float) -> tuple[int, float]:
        await asyncio.sleep(after_s)
        nonces = await client.batch([("eth_getTransactionCount", [address, "latest"]) for address in addresses])
        return sum(int(nonce, 16) for nonce in nonces), time.monotonic()

    addresses = [each.address for each in wallets]
    (first, first_at), (last, last_at) = await asyncio.gather(*map(count_preconfirmed, (seconds / 2, seconds)))
    return (last - first) / (last_at - first_at)


async def measure_capacity(client: Client, wallets: list[Wallet], fields: dict[str, Any]) -> float:
    """Overload the chain, and return how many transactions it preconfirms per second."""
    _, per_s = await asyncio.gather(
        send_steadily(client, wallets, "eth_sendRawTransaction", CALIBRATION_PER_S, CALIBRATION_S, **fields),
        preconfirmed_per_s(client, wallets, CALIBRATION_S),
    )
    return per_s


async def measure_bids(client: Client, funder: Wallet, throttle: RpcClient | None, seconds: float) -> str:
    """Overload a chain that the conductor `throttle` limits, or without one, a chain that its CPU time limits."""

    async def suggested_tip(after_s: float) -> int:
        await asyncio.sleep(after_s)
        return int(await client.call("eth_maxPriorityFeePerGas", []), 16)

    wallets = await fund_wallets(client, funder)
    before = await suggested_tip(0)
    transfer: dict[str, Any] = {"to": b"\x11" * 20}
    if throttle is None:
        fields = {"data": to_bytes(HASH_LOOP.format(CROWD_HASHES)), "gas_limit": 60_000 + 300 * CROWD_HASHES}
        per_s = OVERLOAD * await measure_capacity(client, wallets[:WALLETS], fields)
    else:
        fields = transfer
        per_s = OVERLOAD * THROTTLED_PER_S
        await throttle.call("miner_setMaxDASize", "0x0", hex(THROTTLED_DA_BYTES))
        await asyncio.sleep(LEAD_IN_S)  # it applies from the next block
    bid = transfer | {"max_priority_fee_per_gas": 2 * TIP_WEI}
    crowd, bids, during, included_per_s = await asyncio.gather(
        send_steadily(client, wallets[:WALLETS], "eth_sendRawTransaction", per_s, seconds, **fields),
        send_steadily(client, wallets[WALLETS:], "eth_sendRawTransactionSync", BID_SHARE * per_s, seconds, **bid),
        suggested_tip(0.9 * seconds),
        preconfirmed_per_s(client, wallets[:WALLETS], seconds),
    )
    unsealed = await count_unsealed(client, wallets)
    after = await suggested_tip(LEAD_IN_S)
    if throttle is not None:
        await throttle.call("miner_setMaxDASize", "0x0", "0x0")
    waits_s = [each for each in bids if each is not None]
    return (
        f"{len(waits_s)} of {len(bids)} bids preconfirmed, median {1000 * statistics.median(waits_s or [math.inf]):.0f}"
        f" ms; the crowd offered {per_s:.0f} a second, {(len(crowd) - crowd.count(None)) / seconds:.0f} were accepted, "
        f"and {included_per_s:.0f} preconfirmed in the second half; "
        f"{unsealed} accepted were not sealed; suggested tip {before}, then {during}, then {after}"
    )


async def count_unsealed(client: Client, wallets: list[Wallet]) -> int:
    """Wait until the accepted transactions are sealed, and return how many are not."""
    deadline = time.monotonic() + INCLUSION_S_MAX
    while True:
        head = await client.call("eth_blockNumber", [])
        nonces = await client.batch([("eth_getTransactionCount", [each.address, head]) for each in wallets])
        count = sum(max(0, each.nonce - int(nonce, 16)) for each, nonce in zip(wallets, nonces, strict=True))
        if not count or time.monotonic() > deadline:
            return count
        await asyncio.sleep(1)


async def measure(url: str, conductor_url: str | None, options: argparse.Namespace) -> None:
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
        client = Client(http, url, options.addresses)
        if options.websocket:
            client.websocket = await http.ws_connect(url)
        reader = asyncio.create_task(client.read_websocket())
        funder = Wallet(int(await client.call("eth_chainId", []), 16), TEST_ACCOUNTS[0].private_key)
        funder.nonce = int(await client.call("eth_getTransactionCount", [funder.address, "pending"]), 16)
        emit = funder.sign(0, data=to_bytes(LOG_LOOP.format(4_000)), gas_limit=2_000_000)
        (receipt,) = await funder.send(client, [("eth_sendRawTransactionSync", [emit])])
        message = {"data": HASH_LOOP.format(options.hashes)}
        reads: dict[str, Call] = {
            "calls": ("eth_call", [message, "latest"]),
            "logs": ("eth_getLogs", [dict.fromkeys(("fromBlock", "toBlock"), receipt["blockNumber"])]),
            "traces": ("debug_traceCall", [message, "latest", {"tracer": "callTracer"}]),
        }
        for kind in options.only.split(","):
            if kind == "sends":
                print(f"{kind}: {await measure_sends(client, funder, options)}", flush=True)
            elif kind == "cpu":
                print(f"{kind}: {await measure_bids(client, funder, None, options.seconds)}", flush=True)
            elif kind == "throttle" and conductor_url is None:
                print(f"{kind}: skipped, because --url names no conductor", flush=True)
            elif kind == "throttle":
                conductor = RpcClient(conductor_url, timeout_s=TIMEOUT_S)
                print(f"{kind}: {await measure_bids(client, funder, conductor, options.seconds)}", flush=True)
                await conductor.close()
            else:
                print(f"{kind}: {await measure_reads(client, reads[kind], options)}", flush=True)
        reader.cancel()


def measure_release(command: Path, options: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory(prefix="fb-", dir="/tmp") as directory:  # Ray's socket paths must be short
        os.environ["FLASHBLOCKS_RUN_ROOT"] = directory
        up = [command, "up", "--name", NAME, "--groups", options.groups, "--no-page", "--detach", "--json"]
        try:
            endpoints = orjson.loads(subprocess.check_output(up))
            conductor_url = endpoints["groups"][0]["actors"]["conductor"]["rpc"]
            asyncio.run(measure(endpoints["rpc"]["http"], conductor_url, options))
        finally:
            subprocess.run([command, "down", "--name", NAME], check=False)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(
        description=__doc__.partition("\n")[0], formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    parser.add_argument("--only", default="calls,logs,traces,sends,throttle,cpu", help="comma-separated measurements")
    parser.add_argument("--baseline", type=Path, help="the flashblocks command of another release, to measure next")
    parser.add_argument("--groups", default="1", help="number of sequencer groups")
    parser.add_argument("--url", help="use this rpc-node of a test chain, or its reverse proxy, and start no cluster")
    parser.add_argument("--addresses", type=int, default=1, help="number of client addresses, over HTTP")
    parser.add_argument("--websocket", action="store_true", help="send everything over one WebSocket")
    parser.add_argument("--hashes", type=int, default=10_000, help="size of a call or trace; a hash costs 260 gas")
    parser.add_argument("--burst-s", type=float, default=25, help="size of a burst of reads, in seconds of work")
    parser.add_argument("--burst-sends", type=int, default=5_000, help="size of the burst of transactions")
    parser.add_argument("--tps", type=float, default=100, help="steady transactions per second")
    parser.add_argument(
        "--seconds", type=float, default=20, help="how long to count attempts after the recovery, or bids"
    )
    options = parser.parse_args()
    if options.url:
        asyncio.run(measure(options.url, None, options))
        return
    measure_release(FLASHBLOCKS, options)
    if options.baseline:
        print("baseline:", flush=True)
        measure_release(options.baseline, options)


if __name__ == "__main__":
    main()
