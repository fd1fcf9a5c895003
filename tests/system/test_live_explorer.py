"""Tests of the live page's explorer, in a real browser against a real cluster."""

import os
import signal
from collections.abc import AsyncIterator
from typing import Any

import pytest

from flashblocks.actors.component.chain_files import read_jwt_secret
from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.hexadecimal import data, to_bytes
from tests.cli.page.page_tab import MAIN_TEXT, search, wait_for_text
from tests.system.browser import CHROMIUM, browser
from tests.system.command_line import Cluster

pytestmark = [
    pytest.mark.extended,
    pytest.mark.cluster,
    pytest.mark.timeout(300),
    pytest.mark.skipif(CHROMIUM is None, reason="no Chromium on this machine (apt-get install chromium)"),
]


@pytest.fixture
async def node(cluster: Cluster) -> AsyncIterator[RpcClient]:
    secret = read_jwt_secret(cluster.endpoints["jwt_secret"])
    client = RpcClient(cluster.endpoints["rpc"]["http"], jwt_secret=secret, timeout_s=60.0)
    yield client
    await client.close()


async def test_waiting_transaction_is_dropped_then_replaced_and_another_is_sealed(
    cluster: Cluster, node: RpcClient
) -> None:
    account = cluster.endpoints["accounts"][-1]
    first = int(await node.call("eth_getTransactionCount", account["address"], "pending"), 16)

    async def send(nonce: int, value: int) -> Any:
        fields = {"chain_id": cluster.endpoints["chain_id"], "to": bytes(20), "max_fee_per_gas": 10**10}
        raw = sign_transaction(to_bytes(account["private_key"]), nonce=nonce, value=value, **fields)
        return await node.call("eth_sendRawTransaction", data(raw))

    async with browser() as tab:
        dropped = await send(first + 1, 1)  # it waits for the nonce before it
        await tab.open(f"{cluster.endpoints['page']}/tx/{dropped}")
        await wait_for_text(tab, "… waiting")
        await node.call("admin_dropTransaction", dropped)
        await wait_for_text(tab, "no longer known", "dropped or replaced while it waited")
        await send(first, 2)
        await send(first + 1, 2)
        await wait_for_text(tab, "no longer known", f"another transaction has used the sender's nonce {first + 1:,}")

        await search(tab, await send(first + 3, 1))
        await wait_for_text(tab, "… waiting")
        await send(first + 2, 1)
        await wait_for_text(tab, "✓ sealed", "Trace:")
        assert tab.errors == []


async def test_address_opened_while_the_rpc_node_hangs_appears_after_its_restart(
    cluster: Cluster, node: RpcClient
) -> None:
    pid = (await node.call("flashblocks_status"))["pid"]
    async with browser() as tab:
        os.kill(pid, signal.SIGSTOP)
        try:
            await tab.open(f"{cluster.endpoints['page']}/address/0x{'12' * 20}")
            assert "None" not in await wait_for_text(tab, "Cannot load this view: the rpc-node does not respond.")
        finally:
            os.kill(pid, signal.SIGKILL)
        await wait_for_text(tab, "an account", "0 ETH", "None in blocks")
        await tab.wait_for(f"!{MAIN_TEXT}.includes('Cannot')")
        assert tab.errors == []
