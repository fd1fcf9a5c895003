"""Measure execution speed, with ratios to stock py-evm from the same run: `python benchmarks/execution.py [--json]`.

Figures are medians of CPU time on one core. Sections: real blocks (one, plus those in the directory
FLASHBLOCKS_VECTORS), building flashblocks of mixed plain and ERC-20 transfers, state root and memory with 100,000
accounts, traces of a full block of swaps, and worst-case code.
"""

import argparse
import asyncio
import gc
import json
import math
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from hashlib import sha3_256
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import orjson
import psutil
from execution_workloads import (
    HOSTILE_CONTRACTS,
    TOKEN,
    BenchmarkChain,
    create_chain,
    erc20_transfer,
    hostile_transaction,
)
from swap_blocks import BLOCK_TIME_S, block_attributes, create_swap_chain

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import load_genesis
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.chain_spec import TRANSACTION_GAS_MAX
from flashblocks.execution.errors import OutOfTime
from flashblocks.execution.evm import backend, precompiles
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.rlp import encode_uint
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction, recover_sender
from flashblocks.execution.replay import load_fixture, rebuild_block
from flashblocks.execution.rpc.tracers.options import parse_trace_options
from flashblocks.execution.rpc.tracers.reexecution import trace_block
from flashblocks.execution.rpc.tracers.size_budget import TraceSizeBudget
from flashblocks.execution.state.code import NO_CODE
from flashblocks.execution.state.ordered_trie import ordered_root
from flashblocks.execution.state.world import Account, WorldState
from tests.execution.stock_py_evm import StockBlock, build_stock
from tests.support.vectors import recorded_blocks

STATE_ACCOUNTS = 100_000
LONG_HASHES = "keccak of 100 kB"
LONG_HASH_BYTES = 100_000
KECCAK_WORD_GAS = 6
TRIES = 3
TRANSACTION_S = 0.15  # the part of a flashblock interval available to one transaction
FULL_FLASHBLOCK_SWAPS = 100
TRACE_CONFIGS = {
    "callTracer": {"tracer": "callTracer"},
    "callTracer, withLog": {"tracer": "callTracer", "tracerConfig": {"withLog": True}},
    "prestateTracer": {"tracer": "prestateTracer"},
    "prestateTracer, diffMode": {"tracer": "prestateTracer", "tracerConfig": {"diffMode": True}},
}


def cpu_seconds(run: Callable[[], Any]) -> float:
    """Return the CPU seconds of one call, with garbage collection disabled."""
    gc.collect()
    gc.disable()
    started = time.process_time()
    run()
    seconds = time.process_time() - started
    gc.enable()
    return seconds


def real_blocks(repeats: int) -> dict[str, Any]:
    """Measure the test vectors, each as ten flashblocks: first run, repeated, interpreted, and on stock py-evm."""
    fixtures = [load_fixture(path) for path in recorded_blocks()]
    gas = 0

    def all_blocks() -> None:
        nonlocal gas
        headers = [rebuild_block(fixture, 10) for fixture in fixtures]
        assert [header.hash for header in headers] == [fixture.expected_hash for fixture in fixtures]
        gas = sum(header.gas_used for header in headers)

    cold = cpu_seconds(all_blocks)
    warm = statistics.median(cpu_seconds(all_blocks) for _ in range(repeats))
    stock = cpu_seconds(lambda: [build_stock(fixture, 10) for fixture in fixtures])
    engine = backend.selected_module()
    backend.select_module(None)
    interpreted = cpu_seconds(all_blocks)
    backend.select_module(engine)
    speeds = {"first sight": cold, "again": warm, "interpreter": interpreted, "stock": stock}
    found: dict[str, Any] = {f"{name} Mgas/s": round(gas / seconds / 1e6, 1) for name, seconds in speeds.items()}
    return found | {"ratio to stock": round(stock / warm, 1)}


def mixed_transactions(chain: BenchmarkChain, count: int) -> list[bytes]:
    """Return `count` transactions, alternating between plain and ERC-20 transfers."""
    raws = []
    for index in range(count):
        sender = index % len(TEST_ACCOUNTS)
        to = keccak256(index.to_bytes(4, "big"))[12:]
        if index % 2:
            raws.append(chain.send(sender, TOKEN, data=erc20_transfer(to, 1), gas_limit=80_000))
        else:
            raws.append(chain.send(sender, to, value=1))
    return raws


def build_time(chain: BenchmarkChain, raws: Sequence[bytes], pieces: int) -> tuple[list[float], list[float], OpenBlock]:
    """Return the seconds to build each flashblock, the seconds to decode and recover a transaction, and the block."""
    admitted: list[Transaction] = []
    before = cpu_seconds(lambda: admitted.extend(decode_transaction(raw) for raw in raws))
    before += cpu_seconds(lambda: [(recover_sender(tx), tx.hash, tx.fastlz_size) for tx in admitted])
    block = chain.open()
    block.assemble()
    times = []
    size = len(admitted) // pieces

    def one(first: int) -> None:
        for tx in admitted[first : first + size]:
            block.append(tx)
        block.assemble()
        block.new_account_balances()

    for first in range(0, size * pieces, size):
        times.append(cpu_seconds(lambda first=first: one(first)))  # type: ignore[misc]
    return times, [before / len(raws)], block


def flashblocks() -> dict[str, Any]:
    """Measure ten flashblocks of 14 Mgas, ten at 200 tx/s, and the same kind of transactions on stock py-evm."""
    warm_up_chain = create_chain()
    build_time(warm_up_chain, mixed_transactions(warm_up_chain, 20), 1)
    chain = create_chain()
    raws = mixed_transactions(chain, 4_400)
    times, admission, block = build_time(chain, raws, 10)
    small_chain = create_chain()
    small, _, _ = build_time(small_chain, mixed_transactions(small_chain, 400), 10)
    stock_chain = create_chain()
    few = mixed_transactions(stock_chain, 200)
    stock = StockBlock(stock_chain.spec, stock_chain.head, stock_chain.nodes(), stock_chain.attributes())
    stock.append(stock_chain.l1_deposit())

    def on_stock() -> None:
        for raw in few:
            stock.append(raw)
        stock.seal()

    stock_each = cpu_seconds(on_stock) / len(few)
    each = sum(times) / len(raws)
    return {
        "Mgas per flashblock": round(block.gas_used / 10 / 1e6, 1),
        "flashblocks": len(times),
        "build and seal p50 ms": round(statistics.median(times) * 1e3, 1),
        "build and seal max ms": round(max(times) * 1e3, 1),
        "at 200 tx/s p50 ms": round(statistics.median(small) * 1e3, 2),
        "us per transaction": round(each * 1e6, 1),
        "us for decode, sender, hash, FastLZ": round(admission[0] * 1e6, 1),
        "stock us per transaction (sender and one seal included)": round(stock_each * 1e6, 1),
        "ratio to stock": round(stock_each / (each + admission[0]), 1),
    }


def state_root() -> dict[str, Any]:
    """Measure state root time per touched account and memory per account, with 100,000 accounts."""
    before = resident_bytes()
    keys = [keccak256(n.to_bytes(8, "big")).hex() for n in range(STATE_ACCOUNTS)]
    state = WorldState().with_accounts({key: Account(n, 10**18 + n, NO_CODE, None) for n, key in enumerate(keys)})
    per_account = (resident_bytes() - before) / STATE_ACCOUNTS
    gc.collect()
    gc.freeze()
    found: dict[str, Any] = {"bytes per account": round(per_account)}
    for touched in (100, 300, 1000):
        changes = {keys[(n * 7919) % STATE_ACCOUNTS]: Account(n, 5, NO_CODE, None) for n in range(touched)}
        seconds = statistics.median(cpu_seconds(lambda c=changes: state.with_accounts(c).root) for _ in range(7))  # type: ignore[misc]
        found[f"us per account of {touched}"] = round(seconds / touched * 1e6, 1)
    values = [b"\xaa" * 120] * 1000
    found["us per transaction-root leaf"] = round(cpu_seconds(lambda: ordered_root(values)) / 1000 * 1e6, 1)
    assert encode_uint(0) == b"\x80"
    gc.unfreeze()
    return found


def resident_bytes() -> int:
    """Return the resident memory of this process in bytes."""
    return int(psutil.Process().memory_info().rss)


def traces(repeats: int) -> dict[str, Any]:
    """Measure tracing a full block of swaps, with the JSON encoding, against executing it in the same round.

    The execution is the least possible: the senders are known, and no root is computed.
    """
    chain = asyncio.run(create_swap_chain(1, FULL_FLASHBLOCK_SWAPS))
    spec, genesis, state = load_genesis(chain.genesis)
    attributes = block_attributes(1, genesis.header.timestamp + BLOCK_TIME_S)
    transactions = [*map(decode_transaction, attributes.transactions), *chain.blocks[0].swaps]
    open_block = partial(OpenBlock.start, spec, genesis.header, state, attributes)
    sizes = {}

    def execute() -> None:
        block = open_block()
        for tx in transactions:
            block.append(tx)

    def trace(name: str) -> None:
        create_tracer = parse_trace_options(TRACE_CONFIGS[name]).create_tracer
        budget = TraceSizeBudget(sys.maxsize)
        found = trace_block(open_block(), transactions, create_tracer, budget, deadline=math.inf, clock=time.monotonic)
        sizes[name] = len(orjson.dumps(found))

    executions = []
    ratios: dict[str, list[float]] = {name: [] for name in TRACE_CONFIGS}
    for _ in range(repeats):
        executions.append(cpu_seconds(execute))
        for name in TRACE_CONFIGS:
            ratios[name].append(cpu_seconds(partial(trace, name)) / executions[-1])
    found: dict[str, Any] = {
        "Mgas": round(sum(each.gas_used for each in chain.blocks[0].flashblocks) / 1e6, 1),
        "execution ms": round(statistics.median(executions) * 1e3),
    }
    for name, each in ratios.items():
        found[name] = {"ratio to execution": round(statistics.median(each), 2), "MB": round(sizes[name] / 1e6, 1)}
    return found


def hostile_code() -> dict[str, Any]:
    """Measure worst-case code at the per-transaction gas limit (EIP-7825), under Karst rules.

    Reports the cases that take longer than `TRANSACTION_S`, and by how much they overrun a deadline of that length.
    Long hashes are compared with OpenSSL, which is close to the best possible on one core.
    """
    backend.warm_up()
    precompiles.warm_up()
    found: dict[str, Any] = {}
    slow: dict[str, int] = {}
    for name in HOSTILE_CONTRACTS:
        chain = create_chain(hostile=name)
        block = chain.open()
        tx = decode_transaction(hostile_transaction(chain, gas_limit=TRANSACTION_GAS_MAX))
        recover_sender(tx)
        mark = block.checkpoint()
        seconds = best_time(block, tx)
        ms = round(seconds * 1e3)
        used = block.receipts[-1].gas_used
        found[name] = {"ms": ms, "Mgas/s": round(used / seconds / 1e6, 1)}
        if seconds > TRANSACTION_S:
            slow[name] = ms
            block.rollback(mark)
            found[name]["ms beyond a deadline"] = round(1e3 * overrun(block, tx), 1)
        if name == LONG_HASHES:
            found[name]["ms for as many bytes by OpenSSL"] = round(
                1e3 * cpu_seconds(lambda gas=used: openssl_hashes(gas))
            )  # type: ignore[misc]
    return found | {f"above {TRANSACTION_S * 1e3:.0f} ms": slow}


def best_time(block: OpenBlock, tx: Transaction) -> float:
    """Append `tx` to the block and return its CPU seconds.

    A slow result is retried and the best of three is kept, because other work on the same core can inflate it.
    """
    mark = block.checkpoint()
    times = [math.inf]
    while len(times) <= TRIES and min(times) > TRANSACTION_S:
        block.rollback(mark)
        times.append(cpu_seconds(lambda: block.append(tx)))
    return min(times)


def openssl_hashes(gas: int) -> None:
    """Hash as many bytes as KECCAK256 can for `gas`, using SHA-3, which differs only in one padding byte."""
    piece = bytes(LONG_HASH_BYTES)
    for _ in range(gas * 32 // KECCAK_WORD_GAS // LONG_HASH_BYTES):
        sha3_256(piece)


def overrun(block: OpenBlock, tx: Transaction) -> float:
    """Return the CPU seconds for which `tx` keeps running after its deadline."""
    started = time.thread_time()
    with suppress(OutOfTime):
        block.append(tx, deadline=started + TRANSACTION_S, clock=time.thread_time)
    return max(0.0, time.thread_time() - started - TRANSACTION_S)


SECTIONS: dict[str, Callable[[], dict[str, Any]]] = {
    "real blocks": lambda: real_blocks(3),
    "flashblocks": flashblocks,
    "state root": state_root,
    "traces": lambda: traces(7),
    "hostile": hostile_code,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    parser.add_argument("--only", choices=list(SECTIONS), help="run only this section (default: all)")
    arguments = parser.parse_args()
    found = {name: run() for name, run in SECTIONS.items() if arguments.only in (None, name)}
    if arguments.json:
        print(json.dumps(found))
        return
    for name, figures in found.items():
        print(name)
        for key, value in figures.items():
            print(f"  {key}: {value}")


if __name__ == "__main__":
    main()
