"""The explorer and the accounts menu in a real browser, with an rpc-node whose blocks the test builds step by step."""

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from flashblocks.actors.cluster.endpoints import checksum_address
from flashblocks.actors.rpc_node.actor import RpcNode
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.keccak import keccak256
from tests.actors.op_node.single_sequencer import following_rpc_node
from tests.actors.rpc_node.rewinding_sequencer import RewindingSequencer, wait_for_head
from tests.cli.page.page_tab import MAIN_TEXT, page_and_tab, search, wait_for_text
from tests.support.ports import CLOSED_ADDRESS, free_ports
from tests.system.browser import CHROMIUM, Tab

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(300),
    pytest.mark.skipif(CHROMIUM is None, reason="no Chromium on this machine (apt-get install chromium)"),
]

SENDER = checksum_address(TEST_ACCOUNTS[0].address)
NO_RESPONSE = "the rpc-node does not respond. Trying again"
BLOCK_LINKS = "[...document.querySelectorAll('main a[href^=\"/block/\"]')].map(e => e.getAttribute('href'))"


@pytest.fixture
async def sequencer(tmp_path: Path) -> AsyncIterator[RewindingSequencer]:
    started = RewindingSequencer(tmp_path)
    await started.start()
    yield started
    await started.close()


def endpoints_of(node: RpcNode) -> dict:
    return {"rpc": {"http": node.server.url, "ws": ""}}


async def send(node: RpcNode, raw: bytes) -> str:
    return await node.server.methods["eth_sendRawTransaction"](data(raw))


async def test_views_recover_from_a_restart_of_the_rpc_node(sequencer: RewindingSequencer, tmp_path: Path) -> None:
    raw = sequencer.forge.transfer(0, 0)
    sequencer.start_block()
    sequencer.publish_flashblock(raw)
    await sequencer.seal()
    await sequencer.build(1)
    (port,) = free_ports(1)
    endpoints = {"rpc": {"http": f"http://127.0.0.1:{port}", "ws": ""}}
    views = {data(keccak256(raw)): "✓ sealed", "1": "2 transactions", SENDER: "1 in blocks 0 to 2."}
    async with page_and_tab(tmp_path, endpoints) as (url, tab):
        await tab.open(url)
        for term, expected in views.items():
            await search(tab, term)
            text = await wait_for_text(tab, f"Cannot load this view: {NO_RESPONSE}")
            assert not [claim for claim in ("Errno", "None", "no such", "an account") if claim in text]
            async with following_rpc_node(sequencer, port=port):
                await wait_for_text(tab, expected)
                await tab.wait_for(f"!{MAIN_TEXT}.includes('Cannot')")
            await wait_for_text(tab, f"Cannot update this view: {NO_RESPONSE}", expected)
        assert tab.errors == []


async def test_transaction_is_followed_until_it_is_replaced_or_rewound(
    sequencer: RewindingSequencer, tmp_path: Path
) -> None:
    raw = sequencer.forge.transfer(0, 0)
    fields = {"chain_id": sequencer.forge.spec.chain_id, "nonce": 0, "to": bytes(20)}
    outbid, replacement = (
        sign_transaction(TEST_ACCOUNTS[1].private_key, max_fee_per_gas=fee, max_priority_fee_per_gas=fee, **fields)
        for fee in (10**9, 10**10)
    )
    async with (
        following_rpc_node(sequencer, stale_after_ms=600_000) as node,
        page_and_tab(tmp_path, endpoints_of(node)) as (url, tab),
    ):
        first = await sequencer.build(1)
        sequencer.start_block()
        await tab.open(f"{url}/tx/{await send(node, outbid)}")
        await wait_for_text(tab, "… waiting")
        await send(node, replacement)
        await wait_for_text(tab, "no longer known", "dropped or replaced while it waited")
        sequencer.publish_flashblock()
        await sequencer.seal()
        sequencer.start_block()
        await wait_for_text(tab, "no longer known", "another transaction has used the sender's nonce 0")

        await search(tab, data(keccak256(raw)))
        await wait_for_text(tab, "knows no such transaction")
        await send(node, raw)
        await wait_for_text(tab, "… waiting")
        sequencer.publish_flashblock()
        await wait_for_text(tab, "✓ preconfirmed", "block 3")
        await sequencer.seal()
        sequencer.start_block()
        await wait_for_text(tab, "✓ sealed", "block 3")
        sequencer.rewind_to(first)
        assert "sealed" not in await wait_for_text(tab, "… waiting")  # the node has accepted it, and sends it again

        sequencer.start_block()
        sequencer.publish_flashblock(foreign := sequencer.forge.transfer(2, 0))
        await sequencer.seal()
        sequencer.start_block()
        await search(tab, data(keccak256(foreign)))
        await wait_for_text(tab, "✓ sealed", "block 2")
        sequencer.rewind_to(first)
        assert "sealed" not in await wait_for_text(tab, "no longer known", "It was in block 2", "rewound")
        assert tab.errors == []


async def test_blocks_and_addresses_follow_the_chain(sequencer: RewindingSequencer, tmp_path: Path) -> None:
    async with (
        following_rpc_node(sequencer) as node,
        page_and_tab(tmp_path, endpoints_of(node)) as (url, tab),
    ):
        await wait_for_head(node, head := await sequencer.build(52))
        await tab.open(f"{url}/block/0/")
        await wait_for_text(tab, "Block 0", "next")
        assert await tab.evaluate(BLOCK_LINKS) == ["/block/1"]
        await search(tab, "1,000")
        await wait_for_text(tab, "Block 1,000", "no such block. Its newest is block 52.")
        await search(tab, data(head.header.hash))
        await wait_for_text(tab, "Block 52", "previous")
        assert set(await tab.evaluate(BLOCK_LINKS)) == {"/block/51"}
        await sequencer.build(1)
        await wait_for_text(tab, "Block 52", "next")

        await search(tab, SENDER)
        await wait_for_text(tab, "None in blocks 4 to 53.")
        await tab.click("button", "scan more")
        await wait_for_text(tab, "None in blocks 0 to 53.")
        sequencer.start_block()
        sequencer.publish_flashblock(sequencer.forge.transfer(0, 0))
        await sequencer.seal()
        await sequencer.build(1)
        await wait_for_text(tab, "1 in blocks 0 to 55.", "ETH transfer")
        sequencer.rewind_to(head)
        await sequencer.build(3)
        await tab.wait_for(f"/None in blocks \\d to 55/.test({MAIN_TEXT})")
        assert tab.errors == []


async def test_urls_and_searches_are_understood_or_get_a_message(tmp_path: Path) -> None:
    messages = {
        f"/block/{'1' * 64}": f"Block 0x{'1' * 64}",
        "/address/%3Cb%3Ex": "“<b>x” is not an address",
        "/address/": "This URL lacks an address",
        f"/tx/0x{'g' * 64}": "is not a transaction hash",
        "/tx/%E0": "“%E0” is not a transaction hash",
        "/block/-1": "“-1” is not a block number",
        "/block/1.5": "“1.5” is not a block number",
        f"/block/{'9' * 30}": "is not a block number",
        "/block/1/txs": "“1/txs” is not a block number",
        "/replay/%E0": "no saved history named %E0",
        "/replays": "There is no page at /replays",
        "/constructor/1": "There is no page at /constructor/1",
    }
    async with page_and_tab(tmp_path, {"rpc": {"http": f"http://{CLOSED_ADDRESS}", "ws": ""}}) as (url, tab):
        await tab.open(f"{url}/token/1")
        await wait_for_text(tab, "There is no page at /token/1")
        await tab.open(f"{url}/address/0x1234")
        await wait_for_text(tab, "“0x1234” is not an address")
        for path, message in messages.items():
            await tab.evaluate(f"import('/routes.js').then(routes => routes.navigate('{path}'))")
            await wait_for_text(tab, message)
        await search(tab, f" {'AB' * 20} ")
        await tab.wait_for(f"location.pathname === '/address/0x{'ab' * 20}'")
        error = "document.querySelector('form [role=alert]')"
        for term in ("0x1234", "", "1,2", "-1", "9" * 30):
            await search(tab, "7")
            await tab.wait_for(f"!{error}")
            await search(tab, term)
            assert (await tab.wait_for(f"{error}?.textContent")).startswith("enter a block number")
            assert await tab.evaluate("location.pathname") == "/block/7"
        assert [each for each in tab.errors if "status of 404" not in each] == []


async def copy_and_paste(tab: Tab, button: str) -> str:
    """Click a button of the accounts menu, paste into the search field, and return its content."""
    await tab.click(".account button", button)
    field = "document.querySelector('[name=what]')"
    await tab.wait_for(f"!document.querySelector('.account').textContent.includes({json.dumps(button)})")
    await tab.evaluate(f"{field}.value = ''; {field}.focus()")
    await tab.call("Input.dispatchKeyEvent", type="keyDown", commands=["paste"])
    return await tab.wait_for(f"{field}.value")


async def test_accounts_menu_copies_addresses_and_public_keys_only(tmp_path: Path) -> None:
    key = data(TEST_ACCOUNTS[0].private_key)
    accounts = [{"address": SENDER, "private_key": key}, {"address": "0x" + "12" * 20, "private_key": "0x" + "34" * 32}]
    async with page_and_tab(tmp_path, {"accounts": accounts}) as (url, tab):
        await tab.open(url)
        await tab.click("summary", "accounts")
        buttons = "[...document.querySelectorAll('.account button')].map(e => e.textContent)"
        assert await tab.evaluate(buttons) == ["copy address", "copy key", "copy address"]
        assert "Generated keys are not served" in await tab.evaluate("document.querySelector('.endpoints').innerText")
        assert await copy_and_paste(tab, "copy address") == SENDER
        await tab.evaluate("delete Navigator.prototype.clipboard")  # as on plain HTTP to another host
        assert await copy_and_paste(tab, "copy key") == key
        assert tab.errors == []
