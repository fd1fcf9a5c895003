"""Measure a long chain: time to open it, to append a block, and to serve typical explorer and app queries.

    python benchmarks/long_chain.py [--blocks 10000,1000000]

The chain is written directly in the client's on-disk format: a block every 200 ms without user transactions, and one
contract event in each of 100 evenly spaced blocks. A million blocks cover 56 hours and take a few minutes to write.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import resource
import tempfile
import time
from collections.abc import Awaitable, Callable
from copy import copy
from pathlib import Path
from typing import Any

import msgspec
from helpers import quantiles

from flashblocks.actors.execution.rpc.reads import RpcReads
from flashblocks.actors.execution.rpc.view import ChainView
from flashblocks.actors.execution.time_slicing import run_in_slices
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.execution.chain.store import ChainStore
from flashblocks.execution.primitives.receipt import Log, bloom_bits
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction
from flashblocks.execution.state.ordered_trie import ordered_root
from flashblocks.op_node.deposits import L1Info, encode_l1_info
from flashblocks.wire.base_time import BLOCK_TIME_MS, MILLIS_PARTS, encode_base_time
from flashblocks.wire.engine import PayloadAttributes

EVENTS = 100
CONTRACT = b"\x70" * 20
EVENT = Log(CONTRACT, (b"\x11" * 32,), b"")
CHECKPOINT_BLOCKS = 8_192
TAIL_BLOCKS = 64  # after the last checkpoint: half of a client's interval
GENESIS_JSON = default_genesis(jovian_time=0, karst_time=0, denim_time=0)
GENESIS = load_genesis(GENESIS_JSON)
L1 = L1Info(
    number=1,
    timestamp=GENESIS[1].header.timestamp,
    base_fee=10**9,
    blob_base_fee=1,
    hash=bytes(32),
    sequence_number=0,
    batcher_hash=bytes(32),
    base_fee_scalar=1_368,
    blob_base_fee_scalar=810_949,
    operator_fee_scalar=0,
    operator_fee_constant=0,
    da_footprint_gas_scalar=400,
)


def block_time(number: int) -> tuple[int, int]:
    """Return a block's timestamp as (seconds, milliseconds)."""
    return divmod(1000 * GENESIS[1].header.timestamp + BLOCK_TIME_MS * number, 1000)


def append_block(chain: Chain) -> ChainBlock:
    """Execute and append the next block, as a client would."""
    head, (second, part_ms) = chain.head, block_time(chain.head.number + 1)
    assert head.state is not None
    attributes = PayloadAttributes(
        timestamp=second,
        prev_randao=bytes(32),
        fee_recipient=bytes.fromhex("4200000000000000000000000000000000000011"),
        parent_beacon_block_root=bytes(32),
        transactions=(encode_l1_info(L1), encode_base_time(head.number + 1, part_ms)),
        gas_limit=head.header.gas_limit,
        eip1559_params=(2500).to_bytes(4, "big") + (6).to_bytes(4, "big"),
        min_base_fee=0,
    )
    block = OpenBlock.start(chain.spec, head.header, head.state, attributes)
    decoded = tuple(decode_transaction(raw) for raw in attributes.transactions)
    for transaction in decoded:
        block.append(transaction)
    sealed = block.assemble()
    inserted = chain.insert(sealed.header, decoded, sealed.receipts, sealed.state)
    chain.set_head(inserted.hash)
    return inserted


def clone_block(block: ChainBlock, parent: ChainBlock, *, event: bool) -> ChainBlock:
    """Return a copy of `block` as the child of `parent`, with the same state and without executing it."""
    number = parent.number + 1
    second, part_ms = block_time(number)
    logs = (EVENT,) if event else ()
    base_time: Transaction = decode_transaction(encode_base_time(number, part_ms))
    transactions = (block.transactions[0], base_time)
    bloom = bloom_bits(logs).to_bytes(256, "big")
    last_receipt = msgspec.structs.replace(block.receipts[1], logs=logs, bloom=bloom, tx_hash=base_time.hash)
    receipts = (block.receipts[0], last_receipt)
    assert block.state is not None
    header = msgspec.structs.replace(
        block.header,
        number=number,
        timestamp=second,
        parent_hash=parent.hash,
        state_root=block.state.root,
        transactions_root=ordered_root([each.raw for each in transactions]),
        receipts_root=ordered_root([each.consensus_rlp() for each in receipts]),
        logs_bloom=bloom,
    )
    return ChainBlock(header, transactions, receipts, block.state)


def write_chain(directory: Path, blocks: int) -> None:
    """Write a chain of about `blocks` blocks to `directory`."""
    persistence = ChainPersistence(ChainStore(directory), checkpoint_every_blocks=1)
    chain = persistence.open(*GENESIS)
    first = block = append_block(chain)
    # The next block must match the millisecond offset stored in the state.
    blocks += first.number - blocks % len(MILLIS_PARTS)
    template = copy(first)
    while block.number < blocks:
        block = chain.add(clone_block(template, block, event=block.number % (blocks // EVENTS) == 0))
        if (blocks - block.number) % TAIL_BLOCKS == 0:
            chain.set_head(block.hash)
        if (blocks - block.number) % CHECKPOINT_BLOCKS == TAIL_BLOCKS:
            persistence.maintain(chain)
    persistence.close()


async def time_queries(times: int, query: Callable[[int], Awaitable[Any]]) -> str:
    """Run `query` repeatedly, and format its p50 and p99 latency."""
    took = []
    for turn in range(times):
        started_at = time.perf_counter()
        await query(turn)
        took.append(1000 * (time.perf_counter() - started_at))
    points = quantiles(took)
    return f"p50 {points['p50']:7.1f}   p99 {points['p99']:7.1f} ms"


async def measure_queries(persistence: ChainPersistence, chain: Chain) -> None:
    """Print the latency of appending a block and of each kind of query."""
    rng = random.Random(1)
    last = chain.head.number

    async def nonce(sender: bytes, first: int) -> int:
        return first

    async def waiting(tx_hash: bytes) -> None:
        return None

    reads = RpcReads(ChainView(chain), run_in_slices, nonce, waiting)

    async def next_block(turn: int) -> None:
        append_block(chain)
        persistence.maintain(chain)

    async def events(turn: int) -> None:
        found = await reads.logs({"address": "0x" + CONTRACT.hex(), "fromBlock": "0x0", "toBlock": "latest"})
        assert len(found) == EVENTS

    async def any_event(turn: int) -> None:
        first = rng.randrange(last - 1_000)
        await reads.logs({"fromBlock": hex(first), "toBlock": hex(first + 999)})

    async def old_block(turn: int) -> None:
        assert await reads.block_by_number(hex(rng.randrange(last)), True)

    async def old_transaction(turn: int) -> None:
        number = rng.randrange(2, last)
        wanted = decode_transaction(encode_base_time(number, block_time(number)[1])).hash
        assert await reads.receipt("0x" + wanted.hex())

    print(f"  the next block          {await time_queries(300, next_block)}")
    print(f"  a contract's events     {await time_queries(10, events)}   (all {EVENTS} of the whole chain)")
    print(f"  all events              {await time_queries(50, any_event)}   (of a thousand blocks)")
    print(f"  a block, full           {await time_queries(300, old_block)}")
    print(f"  a receipt               {await time_queries(300, old_transaction)}")


def measure(blocks: int) -> None:
    """Write a chain, then open and query it."""
    with tempfile.TemporaryDirectory(prefix="flashblocks-long-") as place:
        directory = Path(place)
        started_at = time.perf_counter()
        write_chain(directory, blocks)
        size = sum(path.stat().st_size for path in directory.iterdir())
        took = time.perf_counter() - started_at
        print(f"{blocks:,} blocks: {size / blocks:.0f} bytes each, written in {took:.0f} s", flush=True)
        pid = os.fork()  # a separate process, so that its memory growth is due to the chain alone
        if pid:
            os.waitpid(pid, 0)
            return
        before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        started_at = time.perf_counter()
        persistence = ChainPersistence(ChainStore(directory))
        chain = persistence.open(*GENESIS)
        memory = (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / 1024
        print(f"  opened in {1000 * (time.perf_counter() - started_at):.0f} ms, using {memory:.0f} MB of extra memory")
        asyncio.run(measure_queries(persistence, chain))
        persistence.close()
        os._exit(0)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "--blocks", default="10000,1000000", help="comma-separated chain lengths, in blocks (default: %(default)s)"
    )
    for blocks in parser.parse_args().blocks.split(","):
        measure(int(blocks))


if __name__ == "__main__":
    main()
