"""What the live page shows while it has no connection or gets no events, in a real browser without a cluster."""

from pathlib import Path

import orjson
import pytest
import structlog

from flashblocks.cli.page.actor import Page, Settings
from tests.cli.page.example_endpoints import ENDPOINTS
from tests.system.browser import CHROMIUM, Tab, browser

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(CHROMIUM is None, reason="no Chromium on this machine (apt-get install chromium)"),
]

BADGE = "document.querySelector('header .badge')"
HOLD_BACK_WEBSOCKETS = """
window.RealWebSocket = WebSocket;
window.attempts = 0;
window.WebSocket = class { constructor() { attempts += 1; setTimeout(() => this.onclose()); } };
"""
CAPTURE_LONG_TIMERS = """
const realSetTimeout = setTimeout;
window.setTimeout = (callback, ms) => (ms > 5000 ? void (window.expire = callback) : realSetTimeout(callback, ms));
"""


@pytest.fixture
async def page(tmp_path: Path) -> Page:
    path = tmp_path / "endpoints.json"
    path.write_bytes(orjson.dumps(ENDPOINTS | {"stream": []}))
    return Page(Settings(name="page-0", port=0, endpoints_path=str(path)), structlog.get_logger())


async def check_connecting(tab: Tab) -> None:
    await tab.wait_for("window.attempts > 2")
    assert await tab.evaluate(f"[{BADGE}.textContent, {BADGE}.className]") == ["connecting …", "badge"]
    await tab.evaluate("void (WebSocket = RealWebSocket)")
    await tab.wait_for(f"!{BADGE}")


async def check_load_without_effect(tab: Tab) -> None:
    await tab.click(".stats button")
    await tab.wait_for("document.querySelector('.stats').textContent.includes('sending …') && Boolean(window.expire)")
    await tab.evaluate("expire()")
    await tab.wait_for("Boolean(document.querySelector('.stats button'))")
    assert "nothing was preconfirmed" in await tab.evaluate("document.querySelector('.stats .bad').textContent")


@pytest.mark.extended
async def test_connecting_then_load_without_effect_then_disconnected(page: Page) -> None:
    async def start_no_load() -> bool:
        return True

    page.server.methods["page_load"] = start_no_load
    await page.start()
    try:
        async with browser() as tab:
            await tab.call("Page.addScriptToEvaluateOnNewDocument", source=HOLD_BACK_WEBSOCKETS + CAPTURE_LONG_TIMERS)
            await tab.open(page.server.url)
            await check_connecting(tab)
            await check_load_without_effect(tab)
            assert tab.errors == []
            await page.close()
            assert (await tab.wait_for("document.querySelector('header .badge.fail')?.textContent")).startswith(
                "disconnected"
            )
    finally:
        await page.close()


RECORD_WEBSOCKETS = """
window.sent = [];
window.WebSocket = class extends WebSocket {
  constructor(url) {
    super(url);
    const hide = (event) => window.silent && event.stopImmediatePropagation();
    for (const kind of ['open', 'message', 'close']) this.addEventListener(kind, hide);
  }
  send(text) { sent.push(JSON.parse(text).method); super.send(text); }
};
"""


@pytest.mark.release
async def test_page_notices_a_silent_server_and_reconnects(page: Page) -> None:
    await page.start()
    try:
        async with browser() as tab:
            await tab.call("Page.addScriptToEvaluateOnNewDocument", source=RECORD_WEBSOCKETS)
            await tab.open(page.server.url)
            await tab.wait_for(f"sent.includes('flashblocks_status') && !{BADGE}")
            await tab.evaluate("window.silent = true")
            await tab.wait_for(f"{BADGE}?.textContent.startsWith('disconnected')")
            await tab.evaluate("window.silent = false")
            await tab.wait_for(f"!{BADGE}")
            assert tab.errors == []
    finally:
        await page.close()
