"""Test that transactions accepted by an ingress are still included if it is killed right after replying."""

import asyncio
import json
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse
from flashblocks.wire.hexadecimal import to_bytes
from tests.actors.execution.fake_client import FakeExecutionClient, signed_transfer_hex
from tests.support.ports import free_ports
from tests.support.waiting import until

RUN = "import sys, json, flashblocks.actors.component.process as p; p.run_component('ingress', json.loads(sys.argv[1]))"
START_S_MAX = 90.0


@asynccontextmanager
async def ingress_process(directory: Path, port: int, target_urls: list[str]) -> AsyncIterator[subprocess.Popen[bytes]]:
    settings = {
        "name": "ingress-0",
        "port": port,
        "data_dir": str(directory),
        "target_urls": target_urls,
        "log_level": "error",
    }
    process = subprocess.Popen([sys.executable, "-c", RUN, json.dumps(settings)])  # noqa: ASYNC220 – returns at once
    try:
        probe = RpcClient(f"http://127.0.0.1:{port}", timeout_s=2)
        async with asyncio.timeout(START_S_MAX):
            while True:
                try:
                    await probe.get("/livez")
                    break
                except RpcNoResponse:
                    await asyncio.sleep(0.05)
        await probe.close()
        yield process
    finally:
        process.kill()
        process.wait()


@pytest.mark.extended
async def test_accepted_transactions_survive_loss_of_ingress_and_pool(tmp_path: Path) -> None:
    first, late_port, port = FakeExecutionClient(), *free_ports(2)
    await first.server.start()
    urls = [first.server.url, f"http://127.0.0.1:{late_port}"]
    async with ingress_process(tmp_path, port, urls) as process:
        wallet = RpcClient(f"http://127.0.0.1:{port}", timeout_s=10)
        hashes = [
            to_bytes(await wallet.call("eth_sendRawTransaction", signed_transfer_hex(nonce))) for nonce in range(3)
        ]
        process.kill()
        process.wait()
        await wallet.close()
    assert all(tx_hash in first.pool for tx_hash in hashes)
    await first.server.close()

    late = FakeExecutionClient(late_port)
    await late.server.start()
    async with ingress_process(tmp_path, port, urls):
        await until(lambda: all(tx_hash in late.pool for tx_hash in hashes), "the other pool has them")
        wallet = RpcClient(f"http://127.0.0.1:{port}", timeout_s=10)
        assert (await wallet.call("flashblocks_status"))["held"] == 3
        late.blocks.append(["0x" + tx_hash.hex() for tx_hash in hashes])
        async with asyncio.timeout(10):
            while (await wallet.call("flashblocks_status"))["held"]:  # noqa: ASYNC110 – polls another process
                await asyncio.sleep(0.05)
        await wallet.close()
    await late.server.close()
