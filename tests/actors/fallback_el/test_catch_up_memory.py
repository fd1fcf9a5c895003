"""Memory use of an execution client that catches up from an empty disk."""

import asyncio
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import aiohttp
import pytest

from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.storage.data_directory import prepare_data_directory
from flashblocks.actors.execution.store.chain_loader import open_chain
from flashblocks.actors.op_node.actor import load_chain
from flashblocks.actors.op_node.settings import Settings
from flashblocks.execution.block.genesis import load_genesis
from flashblocks.execution.block.genesis_files import read_genesis
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.block.payloads import envelope_from_block
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.op_node.attributes import next_attributes
from flashblocks.op_node.origin import select_origin
from flashblocks.op_node.references import block_ref_from_payload
from tests.support.ports import free_ports

BLOCKS = 10_000
EXTRA_MB_MAX = 60  # compared with a client that opens the same chain from its own disk
ZERO_HASH = "0x" + "00" * 32


def write_empty_blocks(directory):
    """Write a chain to `directory/full`, and return the hash of its head."""
    prepare_data_directory(directory, ClusterOptions(), int(time.time()) - 2 * BLOCKS)
    genesis = str(directory / "genesis.json")
    config, l1 = load_chain(Settings(name="writer", genesis_path=genesis, engine_url=""))
    persistence, chain = open_chain(load_genesis(read_genesis(genesis)), directory / "full", None, use_thread=False)
    tip = config.genesis
    for _ in range(BLOCKS):
        attributes = next_attributes(config, l1, tip, select_origin(config, l1, tip, time.time()))
        block = OpenBlock.start(chain.spec, chain.head.header, chain.head.state, attributes)
        deposits = [decode_transaction(raw) for raw in attributes.transactions]
        for deposit in deposits:
            block.append(deposit)
        sealed = block.assemble()
        chain.set_head(chain.insert(sealed.header, deposits, sealed.receipts, sealed.state).hash)
        tip = block_ref_from_payload(envelope_from_block(sealed.block).payload)
        persistence.maintain(chain)
    persistence.close()
    return "0x" + tip.hash.hex()


async def call(port, method, *params):
    request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
    async with aiohttp.request("POST", f"http://127.0.0.1:{port}", json=request) as response:
        return (await response.json()).get("result")


class ClientProcess:
    """A `flashblocks run fallback-el` process that stops when *stack* closes."""

    def __init__(self, stack, directory, name, *options):
        self.rpc_port, self.engine_port = free_ports(2)
        command = [Path(sys.executable).with_name("flashblocks"), "run", "fallback-el", f"--name={name}"]
        command += [f"--genesis-path={directory}/genesis.json", f"--data-dir={directory}/{name}"]
        command += [f"--rpc-port={self.rpc_port}", f"--engine-port={self.engine_port}"]
        self.process = subprocess.Popen([*command, "--second-opinions=false", "--log-level=error", *options])
        stack.callback(self.stop)

    def stop(self):
        self.process.terminate()
        self.process.wait()

    async def wait_for_block(self, number):
        while self.process.poll() is None:
            with suppress(aiohttp.ClientError):
                if await call(self.rpc_port, "eth_blockNumber") == hex(number):
                    return
            await asyncio.sleep(0.5)
        pytest.fail(f"the client exited with status {self.process.returncode}")

    def peak_rss_mb(self):
        return int(Path(f"/proc/{self.process.pid}/status").read_text().split("VmHWM:")[1].split()[0]) // 1024


@pytest.mark.release
@pytest.mark.timeout(1800)
async def test_memory_does_not_grow_with_the_length_of_the_chain(tmp_path):
    head = write_empty_blocks(tmp_path)
    with ExitStack() as stack:
        peer = ClientProcess(stack, tmp_path, "full")
        await peer.wait_for_block(BLOCKS)
        limit_mb = peer.peak_rss_mb() + EXTRA_MB_MAX

        client = ClientProcess(stack, tmp_path, "empty", f"--peer-urls=http://127.0.0.1:{peer.rpc_port}")
        await client.wait_for_block(0)
        forkchoice = {"headBlockHash": head, "safeBlockHash": ZERO_HASH, "finalizedBlockHash": ZERO_HASH}
        await call(client.engine_port, "engine_forkchoiceUpdatedV3", forkchoice, None)
        await client.wait_for_block(BLOCKS)
        assert client.peak_rss_mb() <= limit_mb
        client.stop()

        restarted = ClientProcess(stack, tmp_path, "empty")
        await restarted.wait_for_block(BLOCKS)
        assert restarted.peak_rss_mb() <= limit_mb
