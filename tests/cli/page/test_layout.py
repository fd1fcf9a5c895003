"""The live page's first screen, in a real browser. A few events and a node with blocks stand in for the cluster."""

import time
from contextlib import asynccontextmanager

import orjson
import pytest
import structlog

from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.chaos.drills.definition import Drill
from flashblocks.chaos.faults.process import ACTORS
from flashblocks.cli.page.actor import Page, Settings
from flashblocks.page.events import (
    ComponentStateEvent,
    FailoverCauseEvent,
    FlashblockEvent,
    GuaranteeEvent,
    LeaderEvent,
)
from tests.cli.page.example_endpoints import ENDPOINTS
from tests.support.ports import CLOSED_ADDRESS
from tests.system.browser import CHROMIUM, browser

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(300),
    pytest.mark.skipif(CHROMIUM is None, reason="no Chromium on this machine (apt-get install chromium)"),
]

LAPTOP = (1366, 768 - 130)  # less the browser's own bars
PHONE = (360, 740)
GROUPS = [f"sequencer-{number}" for number in range(5)]
ACCOUNT = "0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266"
OPEN_BLOCK = 127
MONITORED_SINCE = 1_800_000_000
BLOCK_WITH_TRANSFER = 125
ROWS = "[...document.querySelectorAll('.past tbody tr')].map(e => [e.cells[0].textContent, e.cells[2].textContent])"


@pytest.fixture(autouse=True)
def every_drill_can_run(monkeypatch):
    monkeypatch.setattr(Drill, "skip_reason", lambda *_: None)


async def get_block(number, _):
    types = ["0x7e", "0x2"] if int(number, 16) == BLOCK_WITH_TRANSFER else ["0x7e"]
    return {"transactions": [{"type": each} for each in types]}


@asynccontextmanager
async def opened_page(tmp_path, viewport, single_flashblock_blocks=False):
    """Open the page during the first flashblock of a block in epoch 7, and yield the tab and the RPC URL."""
    node = RpcServer("127.0.0.1", 0, {"eth_getBlockByNumber": get_block}, name="node", log=structlog.get_logger())
    await node.start()
    entry = {"pid": 0, "host": "127.0.0.1"} | dict.fromkeys(("rpc", "debug", "http"), f"http://{CLOSED_ADDRESS}")
    endpoints = ENDPOINTS | {
        "rpc": {"http": node.url, "ws": node.url.replace("http", "ws")},
        "accounts": [{"address": ACCOUNT, "private_key": ""}],
        "groups": [{"name": name, "actors": dict.fromkeys(ACTORS, entry)} for name in GROUPS],
        "proxies": [{"name": "proxy-0", **entry}],
    }
    path = tmp_path / "endpoints.json"
    path.write_bytes(orjson.dumps(endpoints))
    page = Page(Settings(name="page-0", port=0, endpoints_path=str(path)), structlog.get_logger())

    async def publish_events():
        now = time.time()
        for name in (f"{group}/{actor}" for group in GROUPS for actor in ACTORS):
            page._publish(ComponentStateEvent(now, name, "well", "serving"))
        page._publish(FlashblockEvent(now, 7, OPEN_BLOCK, 0, 0, 50_000, 140_000_000, single_flashblock_blocks))
        page._publish(LeaderEvent(now, GROUPS[3], 7))
        page._publish(FailoverCauseEvent(now, 7, "conductor", "connection closed", "01", 83.0))
        for number in range(1, 9):
            page._publish(GuaranteeEvent(now, number, True, "", MONITORED_SINCE))

    page._monitor = publish_events
    await page.start()
    try:
        async with browser() as tab:
            await tab.set_viewport(*viewport)
            await tab.open(page.server.url)
            await tab.wait_for(f"{ROWS}.length === 9")
            yield tab, node.url
            assert tab.errors == []
    finally:
        await page.close()
        await node.close()


def texts(selector, condition="true"):
    return f"[...document.querySelectorAll('{selector}')].filter(e => {condition}).map(e => e.textContent)"


async def test_first_screen_of_a_laptop(tmp_path):
    async with opened_page(tmp_path, LAPTOP) as (tab, rpc_url):
        in_view = "e.getBoundingClientRect().bottom <= innerHeight"
        assert await tab.evaluate(texts(".rpc code", in_view)) == [rpc_url]
        assert len(await tab.evaluate(texts(".lane .part", in_view))) == len(GROUPS) * len(ACTORS) + 1
        assert "Kill the leader" in await tab.evaluate(texts(".fault-button strong", in_view))
        assert len(await tab.evaluate(texts(".feed, .cells", in_view))) == 2

        assert (await tab.evaluate(ROWS))[:2] == [["126", "0 tx"], ["125", "1 tx"]]
        assert "83.0 msfailover pause" in await tab.evaluate("document.querySelector('.stats').textContent")
        since = time.strftime("%H:%M:%S", time.localtime(MONITORED_SINCE))
        assert await tab.evaluate(texts(".guarantees p")) == [f"All guarantees have held since {since}"]
        captions = await tab.evaluate(texts(".fault-button small"))
        assert len(set(captions)) == len(captions)
        topics = await tab.evaluate("[...document.querySelectorAll('.drills option')].map(e => e.parentNode.label)")
        assert all(topics)
        assert len(set(topics)) > 5

        without_traces = """Promise.all(['hops', 'vendor/preact'].map(name => import(`/${name}.js`))).then(([h, p]) => {
            const box = document.createElement('div');
            p.render(p.html`<${h.Hops} connection=${{ call: async () => null }} now=${0} hasLoad />`, box);
            return box.textContent;
        })"""
        assert "Waiting for the traces" in await tab.evaluate(without_traces)


async def test_a_hop_of_few_traces_shows_its_longest_time_and_no_p99(tmp_path):
    async with opened_page(tmp_path, LAPTOP) as (tab, _):
        render = """Promise.all(['hops', 'vendor/preact'].map(name => import(`/${name}.js`))).then(([h, p]) => {
            const row = (hop, count) => ({ hop, count, p50_ms: 1, p99_ms: 2, max_ms: 3 });
            const section = { count: 300, hops: [row('pool', 299)], total: row('total', 300), p99_samples_min: 300 };
            window.box = document.createElement('div');
            p.render(p.html`<${h.Hops} connection=${{ call: async () => section }} now=${0} />`, box);
        })"""
        await tab.evaluate(render)
        assert await tab.wait_for("box.querySelector('li')?.title") == "p50 1.0 ms, longest 3.0 ms"
        assert "p50 1.0 ms, p99 2.0 ms" in await tab.evaluate("box.textContent")


async def test_failover_shows_a_silence_that_preceded_it(tmp_path):
    async with opened_page(tmp_path, LAPTOP) as (tab, _):
        hung_builder = """Promise.all(['model', 'format'].map(name => import(`/${name}.js`))).then(([m, f]) => {
            const model = new m.ClusterModel({ block_time_s: 2, flashblock_time_ms: 200 });
            [[10, 1], [10.2, 1], [10.8, 1], [10.9, 2]].forEach(
                ([at, epoch], index) => model.add({ kind: 'flashblock', at, epoch, number: 1, index }));
            const failover = model.lastFailover();
            const comparisons = [failover, { silenceS: 0.138 }, {}].map(each => f.normally(model, each));
            return [f.ms(failover.silenceS), ...comparisons];
        })"""
        assert await tab.evaluate(hung_builder) == [
            "600 ms",
            "normally 200 ms",
            "no delay for subscribers",
            "flashblocks are 200 ms apart",
        ]


async def test_200_ms_blocks_start_with_recent_rows(tmp_path):
    async with opened_page(tmp_path, LAPTOP, single_flashblock_blocks=True) as (tab, _):
        assert [number for number, _ in await tab.evaluate(ROWS)][:2] == ["110 …", "100 …"]


async def test_phone_does_not_scroll_sideways(tmp_path):
    async with opened_page(tmp_path, PHONE) as (tab, _):
        await tab.click("summary", "accounts")
        assert await tab.evaluate(texts(".endpoints a", "e.checkVisibility()")) == [ACCOUNT]
        assert await tab.evaluate("document.documentElement.scrollWidth") == PHONE[0]
