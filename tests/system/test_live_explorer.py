"""Tests of the live page's explorer, in a real browser against a real cluster."""

import os
import signal
from collections.abc import AsyncIterator

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcClient
from tests.cli.page.page_tab import MAIN_TEXT, wait_for_text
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
    client = RpcClient(cluster.endpoints["rpc"]["http"], timeout_s=60.0)
    yield client
    await client.close()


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
