"""The fallback EL as a separate process, killed and restarted."""

import asyncio
import json
import os
import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.wire.engine import Envelope
from flashblocks.wire.hexadecimal import data, to_bytes
from tests.actors.execution.execution_driver import Driver, write_files
from tests.execution.block_factory import BlockFactory
from tests.support.ports import free_ports

FORGE = BlockFactory()
GENESIS_HASH = FORGE.block.hash


@contextmanager
def fallback_el_process(directory: Path, ports: list[int]) -> Iterator[subprocess.Popen[bytes]]:
    """Run a fallback EL as a separate process with a data directory."""
    values = {
        "name": "sequencer-0",
        "engine_port": ports[0],
        "rpc_port": ports[1],
        "data_dir": str(directory),
        **write_files(directory, FORGE),
    }
    script = (
        "import json, sys; from flashblocks.actors.component.process import run_component;"
        "sys.exit(run_component('fallback-el', json.loads(sys.argv[1])))"
    )
    with subprocess.Popen(
        [sys.executable, "-c", script, json.dumps(values)],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(each for each in sys.path if each)},
        stderr=subprocess.DEVNULL,
    ) as running_process:
        try:
            yield running_process
        finally:
            running_process.kill()


async def wait_until_serving(driver: Driver) -> dict[str, Any]:
    for _ in range(900):
        try:
            return await driver.head()
        except Exception:
            await asyncio.sleep(0.1)
    raise AssertionError("the fallback EL did not start serving")


async def build_until_included(driver: Driver, raw: bytes) -> Envelope:
    """Send a transaction and return the block that includes it. On a busy machine, that may not be the next one."""
    await driver.send(raw)
    for _ in range(20):
        envelope = await driver.build_block()
        if raw in envelope.payload.transactions:
            return envelope
    raise AssertionError("the transaction was not included")


@pytest.mark.extended
async def test_restart_after_kill_resumes_at_the_same_head(tmp_path: Path) -> None:
    ports = free_ports(2)
    driver = Driver(FORGE, f"http://127.0.0.1:{ports[0]}", f"http://127.0.0.1:{ports[1]}")
    try:
        with fallback_el_process(tmp_path, ports) as first:
            await wait_until_serving(driver)
            for number in range(3):
                envelope = await build_until_included(driver, FORGE.transfer(0, number))
            first.send_signal(signal.SIGKILL)
            await asyncio.to_thread(first.wait)
        with fallback_el_process(tmp_path, ports) as second:
            head = await wait_until_serving(driver)
            assert (head["number"], head["hash"]) == (
                hex(envelope.payload.block_number),
                data(envelope.payload.block_hash),
            )
            account = data(TEST_ACCOUNTS[0].address)
            assert await driver.rpc.call("eth_getTransactionCount", account) == "0x3"
            await build_until_included(driver, FORGE.transfer(0, 3))
            second.send_signal(signal.SIGTERM)
            assert await asyncio.to_thread(second.wait) == 0
    finally:
        await driver.close()


@pytest.mark.extended
@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", range(3))
async def test_kill_at_any_time_loses_no_block_reported_valid(tmp_path: Path, seed: int) -> None:
    ports = free_ports(2)
    driver = Driver(FORGE, f"http://127.0.0.1:{ports[0]}", f"http://127.0.0.1:{ports[1]}")
    valid = [data(GENESIS_HASH)]
    rng = random.Random(seed)

    async def check_and_resume() -> None:
        head = await wait_until_serving(driver)
        assert head["hash"] in valid[-2:]
        last = await driver.rpc.call("eth_getBlockByHash", valid[-1], False)
        assert last is not None and int(last["number"], 16) == len(valid) - 1
        # The kill may have come between the last block's import and its forkchoice update.
        assert (await driver.forkchoice_updated(to_bytes(valid[-1], 32)))["payloadStatus"]["status"] == "VALID"

    try:
        for _ in range(3):
            with fallback_el_process(tmp_path, ports) as running_process:
                await check_and_resume()
                killer = asyncio.get_running_loop().call_later(rng.uniform(0.05, 0.6), running_process.kill)
                try:
                    while True:
                        head, attributes = await driver.next_attributes()
                        started = await driver.forkchoice_updated(head, attributes)
                        envelope = await driver.get_payload(started["payloadId"])
                        assert (await driver.new_payload(envelope))["status"] == "VALID"
                        valid.append(data(envelope.payload.block_hash))
                        await driver.forkchoice_updated(envelope.payload.block_hash)
                except RpcNoResponse:
                    killer.cancel()
        with fallback_el_process(tmp_path, ports):
            await check_and_resume()
    finally:
        await driver.close()
