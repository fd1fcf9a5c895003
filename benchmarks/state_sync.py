"""Measure how an empty execution client joins a chain: its time, CPU and memory, by the chain's age and state.

    python benchmarks/state_sync.py [--blocks 100000] [--entries 100000]

It measures the given sizes, then ten times the blocks, then ten times the state. Half of the entries are accounts and
half are slots of one contract; none is in the genesis. Both clients are `flashblocks run fallback-el` on loopback.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy
from pathlib import Path

from helpers import cpu_s
from large_state import in_new_process, private_mb
from long_chain import GENESIS, GENESIS_JSON, append_block, clone_block, write_chain

from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.execution.chain.store import ChainStore
from flashblocks.execution.state import trie
from flashblocks.execution.state.code import NO_CODE, Code
from flashblocks.execution.state.world import Account
from flashblocks.wire.base_time import MILLIS_PARTS

ENTRIES_PER_BLOCK = 2_000
EXECUTED_BLOCKS = 300  # the joining client executes the last of them
CONTRACT_KEY = "7" * 64
POLL_S = 0.1
HISTORY_S = 3.0
JOIN_S_MAX = 1_800.0


def write_peer(directory: Path, blocks: int, entries: int) -> None:
    """Write a long chain, then blocks that add the entries without being executed, then real blocks."""
    write_chain(directory, blocks)
    persistence = ChainPersistence(ChainStore(directory))
    chain = persistence.open(*GENESIS)
    rng = random.Random(1)
    count = -(-entries // ENTRIES_PER_BLOCK // len(MILLIS_PARTS)) * len(MILLIS_PARTS)  # whole seconds
    for _ in range(count):
        template = copy(chain.head)
        assert template.state is not None
        keys = [rng.randbytes(32).hex() for _ in range(entries // count // 2)]
        contract = trie.get(template.state.node, CONTRACT_KEY)
        storage = trie.update(contract.storage if isinstance(contract, Account) else None, dict.fromkeys(keys, 10**18))
        accounts = dict.fromkeys(keys, Account(1, 10**18, NO_CODE, None))
        accounts[CONTRACT_KEY] = Account(1, 0, Code.from_bytes(b"\x5b"), storage)
        template.state = template.state.with_accounts(accounts)
        chain.set_head(chain.add(clone_block(template, chain.head, event=False)).hash)
        persistence.maintain(chain)
    for _ in range(EXECUTED_BLOCKS):
        append_block(chain)
        persistence.maintain(chain)
    persistence.close()


@contextmanager
def running_client(directory: Path, name: str, *options: str) -> Iterator[tuple[int, str, str]]:
    """Run a client, and yield its pid and the URLs of its Engine API and RPC."""
    command = [str(Path(sys.executable).with_name("flashblocks")), "run", "fallback-el", "--engine-port=0"]
    command += ["--rpc-port=0", f"--genesis-path={directory}/genesis.json", f"--data-dir={directory / name}", *options]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        try:
            started = json.loads(next(line for line in process.stderr if "execution client started" in line))
            yield process.pid, started["engine"], started["rpc"]
        finally:
            process.terminate()


async def join(directory: Path) -> None:
    """Send an empty client its peer's head until it has that block, as op-node does, and print what that took."""
    with (
        running_client(directory, "peer") as (peer_pid, _, peer_url),
        running_client(directory, "empty", f"--peer-urls={peer_url}") as (pid, engine_url, _),
    ):
        peer = RpcClient(peer_url)
        engine = RpcClient(engine_url)
        head = (await peer.call("flashblocks_status"))["hash"]
        forkchoice = dict.fromkeys(("headBlockHash", "safeBlockHash", "finalizedBlockHash"), head)
        before = time.perf_counter(), cpu_s(pid), cpu_s(peer_pid)
        memory_mb = 0.0
        async with asyncio.timeout(JOIN_S_MAX):
            while (await engine.call("engine_forkchoiceUpdatedV3", forkchoice))["payloadStatus"]["status"] != "VALID":
                memory_mb = max(memory_mb, private_mb(pid))
                await asyncio.sleep(POLL_S)
        joined = await engine.call("flashblocks_status")
        print(f"  joined in              {time.perf_counter() - before[0]:7.1f} s")
        print(f"  CPU                    {cpu_s(pid) - before[1]:7.1f} s; its peer {cpu_s(peer_pid) - before[2]:.1f} s")
        print(f"  private memory, peak   {memory_mb:7.0f} MB")
        print(f"  blocks executed        {joined['number'] - joined['state_sync_block']:7}")
        await asyncio.sleep(HISTORY_S)
        fetched = joined["missing_history_blocks"] - (await engine.call("flashblocks_status"))["missing_history_blocks"]
        print(f"  history afterwards     {fetched / HISTORY_S:7.0f} blocks/s")
        await asyncio.gather(peer.close(), engine.close())


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--blocks", type=int, default=100_000, help="the shorter chain (default: %(default)s)")
    parser.add_argument("--entries", type=int, default=100_000, help="the smaller state (default: %(default)s)")
    options = parser.parse_args()
    for age, size in ((1, 1), (10, 1), (1, 10)):
        blocks = age * options.blocks
        entries = size * options.entries
        print(f"{blocks:,} blocks, {entries:,} accounts and slots", flush=True)
        with tempfile.TemporaryDirectory(prefix="flashblocks-sync-") as place:
            directory = Path(place)
            (directory / "genesis.json").write_text(json.dumps(GENESIS_JSON))
            in_new_process(write_peer, directory / "peer" / "chain", blocks, entries)
            asyncio.run(join(directory))


if __name__ == "__main__":
    main()
