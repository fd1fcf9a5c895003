"""Measure how long wallets wait for a receipt while one process or group is killed, or hangs.

    python benchmarks/wallet_waits.py [--only "hang ingress" "kill leader"] [--to-ingress] [--dev] [--loops 3]

Each new wallet asks for its nonce and an estimate, sends a transfer, and polls for the receipt. A row also has the
stream's longest silence, and the calls per wallet from the rpc-node and the ingresses to their peers.
`--only "no fault" --loops 2` counts those on a machine that is short of CPU time. All rows take six minutes.
One more row without a fault comes first, as a warm-up that is not printed.
"""

import argparse
import asyncio
import json
import os
import statistics
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any

from busy_machine import busy_loops
from cluster_cost import FLASHBLOCKS, NAME, STARTUP_SETTLE_S, Cluster
from eth_account import Account
from prometheus_client.parser import text_string_to_metric_families

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.stream_reader import stream_messages
from flashblocks.chaos.api import connect
from flashblocks.chaos.chain import Chain
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.frames import FlashblockFrame
from flashblocks.wire.hexadecimal import data

TARGETS = (
    *(f"leader {each}" for each in ("conductor", "op-node", "rollup-boost", "builder", "fallback-el", "group")),
    *(f"follower {each}" for each in ("conductor", "builder", "group")),
    *("proxy-0", "proxy-1", "ingress-0", "ingress-1"),
)
NO_FAULT = "no fault"
ROWS = (NO_FAULT, *(f"{fault} {target}" for fault in ("kill", "hang") for target in TARGETS))
RECIPIENT = "0x" + "11" * 20
SETTLE_S = 2.0
BEFORE_FAULT_S = 1.0
POLL_S = 0.1
RECEIPT_S_MAX = 15.0
CONNECTIONS_MAX = 512


def key_of(wallet: int) -> bytes:
    return (10**9 + wallet).to_bytes(32)


async def pay(node: RpcClient, receiver: RpcClient, address: str, raw: str, delay_s: float) -> float | str:
    """Return the seconds from a wallet's first call to its receipt, or the error that it got."""
    await asyncio.sleep(delay_s)
    started_at = time.monotonic()
    try:
        async with asyncio.timeout(RECEIPT_S_MAX):
            await node.call("eth_getTransactionCount", address, "pending")
            await node.call("eth_estimateGas", {"from": address, "to": RECIPIENT})
            tx_hash = await receiver.call("eth_sendRawTransaction", raw)
            while await node.call("eth_getTransactionReceipt", tx_hash) is None:  # noqa: ASYNC110 – as wallets do
                await asyncio.sleep(POLL_S)
    except (RpcRejected, RpcNoResponse, TimeoutError) as error:
        return str(error)[:60] or "no receipt"
    return time.monotonic() - started_at


def inject(chain: Chain, row: str, seconds: float) -> None:
    fault, who, *component = row.removesuffix(" group").split()
    target: Any = chain.leader() if who == "leader" else chain.followers()[-1] if who == "follower" else who
    time.sleep(BEFORE_FAULT_S)
    if fault == "kill":
        chain.kill(target, *component)
    else:
        chain.hang(target, *component, seconds=seconds).wait()


async def peer_calls(clients: list[RpcClient]) -> Counter[str]:
    """Return the calls to peers so far, by purpose. Those that forward transactions to pools count as `pool`."""
    calls = Counter[str]()
    for client in clients:
        for metric in text_string_to_metric_families((await client.get("/metrics"))[1].decode()):
            for sample in metric.samples:
                if sample.name in ("flashblocks_peer_calls_total", "ingress_sends_total"):
                    calls[sample.labels.get("purpose", "pool")] += int(sample.value)
    return calls


async def record_arrivals(url: str, arrivals: dict[tuple[int, int], float]) -> None:
    async for message in stream_messages([url]):
        if isinstance(message, FlashblockFrame):
            arrivals.setdefault((message.number, message.index), time.monotonic())


async def measure(chain: Chain, row: str, wallets: range, options: argparse.Namespace) -> str:
    urls = [chain.url, *(each.get("http") or each["rpc"] for each in chain.endpoints["ingress"])]
    clients = [RpcClient(url, timeout_s=RECEIPT_S_MAX, connections_max=CONNECTIONS_MAX) for url in urls]
    node, receiver = clients[0], clients[-1 if options.to_ingress else 0]
    fields: dict[str, Any] = {"to": bytes.fromhex(RECIPIENT[2:]), "max_fee_per_gas": 10**10, "value": 1}
    signed = [
        (Account.from_key(key).address, data(sign_transaction(key, chain_id=chain.chain_id, nonce=0, **fields)))
        for key in map(key_of, wallets)
    ]
    before = await peer_calls(clients)
    arrivals: dict[tuple[int, int], float] = {}
    watching = [asyncio.create_task(record_arrivals(url, arrivals)) for url in chain.stream_urls]
    payments = asyncio.gather(*(pay(node, receiver, *each, turn / options.tps) for turn, each in enumerate(signed)))
    if row != NO_FAULT:
        await asyncio.to_thread(inject, chain, row, options.fault_seconds)
    outcomes = await payments
    for task in watching:
        task.cancel()
    silence_s = max((later - earlier for earlier, later in pairwise(arrivals.values())), default=RECEIPT_S_MAX)
    waits_s = [each for each in outcomes if isinstance(each, float)] or [RECEIPT_S_MAX]
    errors = Counter(each for each in outcomes if isinstance(each, str))
    text = f"{row:26} {statistics.median(waits_s):5.2f} {max(waits_s):5.2f} {silence_s:7.2f} {errors.total():6}  "
    if not row.startswith("kill ingress"):  # its counters have started again
        calls = await peer_calls(clients) - before
        text += ", ".join(f"{purpose} {count / len(wallets):.2f}" for purpose, count in sorted(calls.items()))
    await asyncio.gather(*(client.close() for client in clients))
    return text + "".join(f"\n    {count} × {error}" for error, count in errors.items())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", default=[""], help="rows that contain one of these texts (default: all)")
    parser.add_argument("--groups", type=int, default=5, help="number of sequencer groups (default: %(default)s)")
    parser.add_argument("--ingresses", type=int, default=2, help="number of ingresses (default: %(default)s)")
    parser.add_argument("--tps", type=float, default=20, help="new wallets a second (default: %(default)s)")
    parser.add_argument("--fault-seconds", type=float, default=6, help="duration of a row's fault (default: 6)")
    parser.add_argument("--to-ingress", action="store_true", help="send to the last ingress's own port")
    parser.add_argument("--dev", action="store_true", help="use a development chain")
    parser.add_argument("--loops", type=int, default=0, help="busy loops beside the cluster (default: none)")
    parser.add_argument("--command", type=Path, default=FLASHBLOCKS, help="the flashblocks command of another release")
    parser.add_argument(
        "--settle-seconds", type=float, default=STARTUP_SETTLE_S, help="wait after the start (default: %(default)s)"
    )
    options = parser.parse_args()
    rows = [row for row in ROWS if any(text in row for text in options.only)]
    rows = [row for row in rows if options.ingresses > 1 or "ingress-1" not in row]
    per_row = round(options.tps * (BEFORE_FAULT_S + options.fault_seconds))
    warm_up = range(per_row * len(rows), per_row * (len(rows) + 1))
    funds = {Account.from_key(key_of(each)).address: {"balance": hex(10**20)} for each in range(warm_up.stop)}
    with ExitStack() as stack:
        alloc = Path(stack.enter_context(tempfile.TemporaryDirectory()), "alloc.json")
        alloc.write_text(json.dumps(funds))
        words = ["--no-page", "--alloc", str(alloc), "--proxies", "2", "--ingresses", str(options.ingresses)]
        cluster = stack.enter_context(Cluster(options.groups, options.command, words + ["--dev"] * options.dev))
        os.environ["FLASHBLOCKS_RUN_ROOT"] = cluster.run_root
        chain = stack.enter_context(connect(NAME))
        time.sleep(options.settle_seconds)
        asyncio.run(measure(chain, NO_FAULT, warm_up, options))
        print(f"{per_row} wallets in each row")
        print(f"{'seconds to the receipt':26}   p50   max silence errors  calls to peers per wallet")
        for position, row in enumerate(rows):
            chain.wait_until_healthy()
            time.sleep(SETTLE_S)
            wallets = range(position * per_row, (position + 1) * per_row)
            with busy_loops(options.loops):
                print(asyncio.run(measure(chain, row, wallets, options)), flush=True)


if __name__ == "__main__":
    main()
