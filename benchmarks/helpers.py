"""Shared benchmark helpers: a load generator, probes of scheduling noise and CPU speed, and statistics."""

import asyncio
import multiprocessing
import os
import secrets
import statistics
import threading
import time
from collections import deque
from multiprocessing.connection import Connection

from flashblocks.actors.ingress.targets import PoolTarget
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.secp256k1 import recover, sign
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction
from flashblocks.ingress.target_queues import BATCH_INTERVAL_S, BATCH_TRANSACTIONS_MAX

QUEUED_MAX = 20_000

Figures = dict[str, float]


class ControlClock:
    """A process that sleeps until given times and records how late it wakes, as a baseline for machine noise."""

    def __init__(self) -> None:
        self._pipe, child_pipe = multiprocessing.get_context("spawn").Pipe()
        self._process = multiprocessing.get_context("spawn").Process(
            target=_measure_wakeups, args=(child_pipe,), daemon=True
        )

    def start(self) -> None:
        self._process.start()

    def schedule(self, at_s: list[float]) -> None:
        """Schedule wake-ups at `at_s`: ascending Unix seconds, later than any scheduled before."""
        self._pipe.send(at_s)

    def stop(self) -> dict[float, float]:
        """Stop the process, and return the lateness in seconds for each scheduled time."""
        self._pipe.send(None)
        late: dict[float, float] = self._pipe.recv()
        self._process.join()
        return late


def _measure_wakeups(pipe: Connection) -> None:
    late: dict[float, float] = {}
    while (times := pipe.recv()) is not None:
        for due_s in times:
            time.sleep(max(0.0, due_s - time.time()))
            late[due_s] = time.time() - due_s
    pipe.send(late)


class Wallets:
    """A process that signs transfers from ten accounts at a fixed rate and forwards them to pools like an ingress.

    `urls` are the pools' public RPC endpoints. A slow pool does not delay the others.
    """

    def __init__(self, urls: list[str], secret: bytes, chain_id: int, tps: float) -> None:
        self._process = multiprocessing.get_context("spawn").Process(
            target=_run_sender, args=(urls, secret, chain_id, tps), daemon=True
        )

    def start(self) -> None:
        self._process.start()

    def stop(self) -> None:
        self._process.terminate()
        self._process.join()


def _run_sender(urls: list[str], secret: bytes, chain_id: int, tps: float) -> None:
    asyncio.run(_send(urls, secret, chain_id, tps))


async def _send(urls: list[str], secret: bytes, chain_id: int, tps: float) -> None:
    queues: list[deque[Transaction]] = [deque(maxlen=QUEUED_MAX) for _ in urls]
    async with asyncio.TaskGroup() as tasks:
        for url, queue in zip(urls, queues, strict=True):
            tasks.create_task(_forward(url, secret, queue))
        nonces = [0] * len(TEST_ACCOUNTS)
        started_at = time.perf_counter()
        sent = 0
        while True:
            await asyncio.sleep(max(0.0, started_at + sent / tps - time.perf_counter()))
            account = sent % len(TEST_ACCOUNTS)
            raw = sign_transaction(
                TEST_ACCOUNTS[account].private_key,
                chain_id=chain_id,
                nonce=nonces[account],
                to=secrets.token_bytes(20),
                value=1,
                max_fee_per_gas=10**10,
                max_priority_fee_per_gas=10**6,
            )
            transaction = decode_transaction(raw)
            nonces[account] += 1
            sent += 1
            for queue in queues:
                queue.append(transaction)


async def _forward(url: str, secret: bytes, queue: deque[Transaction]) -> None:
    target = PoolTarget(url, lambda up: None, secret)
    target.start()
    while True:
        await asyncio.sleep(BATCH_INTERVAL_S)
        batch = [queue.popleft() for _ in range(min(len(queue), BATCH_TRANSACTIONS_MAX))]
        if batch:
            try:
                await target.forward(batch)
            except (RpcNoResponse, RpcRejected):
                pass  # the benchmark killed this pool on purpose


class CpuSpeedProbe:
    """Measures CPU speed by timing a few signature recoveries every half second in a thread."""

    def __init__(self) -> None:
        self._took_s: list[float] = []
        threading.Thread(target=self._run, daemon=True).start()

    def reset(self) -> None:
        """Start a new measurement."""
        self._took_s = []

    def recovery_s(self) -> float:
        """Return the mean CPU time of one recovery since the last reset."""
        return statistics.mean(self._took_s[:] or [self._time_recovery()])

    def _run(self) -> None:
        while True:
            time.sleep(0.5)
            self._took_s.append(self._time_recovery())

    @staticmethod
    def _time_recovery() -> float:
        digest = os.urandom(32)
        signature = sign(digest, b"\1" * 32)
        started_at = time.thread_time()
        for _ in range(20):
            recover(digest, signature)
        return (time.thread_time() - started_at) / 20


def cpu_s(pid: int) -> float:
    """Return the CPU time that a process has used, in seconds, or 0 if it has exited."""
    try:
        # The clock id from clock_getcpuclockid(3); /proc has only 10 ms resolution.
        return time.clock_gettime(~pid << 3 | 2)
    except OSError:
        return 0.0


def print_rows(rows: dict[str, Figures], subjects: list[str]) -> None:
    """Print a table with a column for each subject."""
    print(" " * 48 + "".join(f"{subject:>14}" for subject in subjects))
    for label, row in rows.items():
        print(f"{label:48}" + "".join(f"{row[each]:14.1f}" if each in row else " " * 14 for each in subjects))


def quantiles(values: list[float]) -> dict[str, float]:
    """Return p50, p90, p99 and the maximum of `values`."""
    if not values:
        return {}
    ordered = sorted(values)
    points = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "max": 1.0}
    return {name: round(ordered[min(len(ordered) - 1, int(point * len(ordered)))], 1) for name, point in points.items()}
