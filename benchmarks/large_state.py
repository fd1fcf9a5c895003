"""Measure an execution client with a large state: import, CPU per transaction, longest pause, restart and memory.

    python benchmarks/large_state.py [--accounts 100000] [--blocks 200] [--transactions 300]

It measures 1,000 accounts as a baseline, then the given number, then ten times that. Each block has transfers to random
accounts. The pause is the longest time for which the event loop was held between two imports, while checkpoints were
written and with a full garbage collection at the end, in CPU time of its thread and on the clock.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import multiprocessing
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from archive import append_block
from helpers import cpu_s

from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.storage.data_directory import CustomGenesis, prepare_data_directory
from flashblocks.actors.component.log_levels import parse_log_level
from flashblocks.actors.execution.store.genesis_import import load_genesis_file
from flashblocks.actors.fallback_el.actor import FallbackEl, Settings
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.primitives.header import ZERO_HASH, Block
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.tracing.logs import get_logger

BASELINE_ACCOUNTS = 1_000
FIRST_ADDRESS = 1 << 32
BLOCK_GAP_S = 0.05
TICK_S = 0.002
RESTARTS = 3
LOG = get_logger("benchmark", 0, level=parse_log_level("warning"))


def write_genesis(directory: Path, accounts: int) -> None:
    """Do what `flashblocks up --alloc` does before it starts the cluster."""
    alloc = {f"0x{FIRST_ADDRESS + index:040x}": {"balance": hex(10**18)} for index in range(accounts)}
    prepare_data_directory(directory, ClusterOptions(), int(time.time()), CustomGenesis(alloc=alloc))
    print(f"  import, once           {time.process_time():7.1f} s CPU")


def write_blocks(directory: Path, accounts: int, blocks: int, transactions: int) -> None:
    """Build the blocks in advance, as lines of hex."""
    spec, genesis, state = load_genesis_file(str(directory / "genesis.json"), None, LOG)
    chain = Chain(spec, ChainBlock(genesis.header, (), (), state))
    rng = random.Random(1)

    def transfer(sent: int) -> bytes:
        nonce, wallet = divmod(sent, len(TEST_ACCOUNTS))
        to = (FIRST_ADDRESS + rng.randrange(accounts)).to_bytes(20)
        key = TEST_ACCOUNTS[wallet].private_key
        return sign_transaction(key, chain_id=spec.chain_id, nonce=nonce, to=to, value=1, max_fee_per_gas=10**10)

    with (directory / "blocks").open("w") as file:
        for number in range(blocks):
            append_block(chain, [transfer(number * transactions + index) for index in range(transactions)])
            print(chain.head.block().rlp().hex(), file=file)


async def follow_blocks(directory: Path, transactions: int) -> None:
    """Import the blocks into a running fallback EL."""
    paths = {"genesis_path": str(directory / "genesis.json"), "data_dir": str(directory / "client")}
    settings = Settings(name="benchmark", engine_port=0, rpc_port=0, second_opinions=False, **paths)
    client = FallbackEl(settings, LOG)
    await client.start()
    running = asyncio.create_task(client.run())
    live = client.client.live
    longest_cpu_s = longest_s = 0.0

    async def between_imports(work: Callable[[], object]) -> None:
        nonlocal longest_cpu_s, longest_s
        for tick in range(round(BLOCK_GAP_S / TICK_S)):
            cpu_before = time.thread_time()
            before = time.perf_counter()
            if tick == 0:
                work()
            await asyncio.sleep(TICK_S)
            longest_cpu_s = max(longest_cpu_s, time.thread_time() - cpu_before)
            longest_s = max(longest_s, time.perf_counter() - before - TICK_S)

    await asyncio.sleep(BLOCK_GAP_S)
    started_s = time.process_time()
    with (directory / "blocks").open() as file:
        for line in file:
            block = Block.from_rlp(bytes.fromhex(line))
            assert (await live.import_block(block)).status == "VALID"
            await between_imports(lambda: live.set_head(block.hash, ZERO_HASH, ZERO_HASH))  # noqa: B023
    each_us = (time.process_time() - started_s) / (transactions * live.chain.head.number) * 1e6
    await between_imports(gc.collect)
    print(f"  per transaction        {each_us:7.0f} µs CPU")
    print(f"  longest pause          {1000 * longest_cpu_s:7.0f} ms CPU, {1000 * longest_s:.0f} ms on the clock")
    print(f"  private memory, busy   {private_mb('self'):7.0f} MB")
    running.cancel()
    await client.close()


def run_client(directory: Path, transactions: int) -> None:
    asyncio.run(follow_blocks(directory, transactions))


def restart(directory: Path) -> tuple[float, float, float]:
    """Start the client as a user would. Return the time and CPU time until it serves, and its private memory."""
    command = [str(Path(sys.executable).with_name("flashblocks")), "run", "fallback-el", "--engine-port=0"]
    command += ["--rpc-port=0", f"--genesis-path={directory}/genesis.json", f"--data-dir={directory}/client"]
    started_at = time.perf_counter()
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        try:
            assert any("serving" in line for line in process.stderr), "the client exited"
            return time.perf_counter() - started_at, cpu_s(process.pid), private_mb(process.pid)
        finally:
            process.terminate()


def private_mb(pid: int | str) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().split("RssAnon:")[1].split()[0]) / 1024


def in_new_process(function: Callable[..., None], *arguments: Any) -> None:
    process = multiprocessing.get_context("spawn").Process(target=function, args=arguments)
    process.start()
    process.join()
    if process.exitcode:
        sys.exit(process.exitcode)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--accounts", type=int, default=100_000, help="the smaller state (default: %(default)s)")
    parser.add_argument("--blocks", type=int, default=200, help="blocks to import (default: %(default)s)")
    parser.add_argument("--transactions", type=int, default=300, help="transfers per block (default: %(default)s)")
    options = parser.parse_args()
    for accounts in (BASELINE_ACCOUNTS, options.accounts, 10 * options.accounts):
        print(f"{accounts:,} accounts", flush=True)
        with tempfile.TemporaryDirectory(prefix="flashblocks-state-") as place:
            directory = Path(place)
            in_new_process(write_genesis, directory, accounts)
            in_new_process(write_blocks, directory, accounts, options.blocks, options.transactions)
            in_new_process(run_client, directory, options.transactions)
            took_s, took_cpu_s, memory_mb = min(restart(directory) for _ in range(RESTARTS))
            print(
                f"  restart                {took_s:7.2f} s, {took_cpu_s:.2f} s CPU, {memory_mb:.0f} MB private memory"
            )
            print(f"  database               {(directory / 'client/chain/state.mdb').stat().st_size / 2**20:7.0f} MB")


if __name__ == "__main__":
    main()
