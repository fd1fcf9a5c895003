"""The live view's events, drills and components, in a real browser. Scripted events stand in for the cluster."""

import asyncio
import sys
import time
from contextlib import asynccontextmanager
from subprocess import PIPE

import pytest
import structlog

from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.chaos.drills.definition import Drill
from flashblocks.cli.page.actor import Page, Settings
from flashblocks.page.events import ComponentStateEvent, FailoverCauseEvent, FaultEvent, FlashblockEvent, GuaranteeEvent
from flashblocks.tracing.events import Event, Kind
from tests.support.endpoints import write_endpoints
from tests.system.browser import CHROMIUM, browser
from tests.tracing.tracer_harness import write_events, write_failover, write_fault

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(300),
    pytest.mark.skipif(CHROMIUM is None, reason="no Chromium on this machine (apt-get install chromium)"),
]

JAEGER = "http://127.0.0.1:16686"
FEED = "[...document.querySelectorAll('.feed li > span')].map(e => e.textContent.trim())"
DRILL_ERROR = "document.querySelector('.drills [role=alert]')?.textContent"


@asynccontextmanager
async def opened_page(tmp_path, events=None, **endpoints):
    """Open the page, which shows `events`, or else monitors the components in `endpoints`."""
    path = write_endpoints(tmp_path / "endpoints.json", **endpoints)
    settings = Settings(name="page-0", port=0, endpoints_path=str(path), data_dir=str(tmp_path))
    page = Page(settings, structlog.get_logger())

    async def publish_events():
        for event in events:
            page._publish(event)

    if events is not None:
        page._monitor = publish_events
    await page.start()
    try:
        async with browser() as tab:
            await tab.open(page.server.url)
            yield page, tab
            assert tab.errors == []
    finally:
        await page.close()


async def test_events_of_a_busy_machine(tmp_path):
    start = time.time() - 100
    offsets = [1.5 * step for step in range(20)] + [31.5]
    events = [
        FaultEvent(start, 1, "Killed sequencer-0."),
        *(FlashblockEvent(start + offset, 1, 5, index, 0, 0) for index, offset in enumerate(offsets)),
        *(FlashblockEvent(start + 31.5 + 0.2 * index, 1, 6, index, 0, 0) for index in range(1, 40)),
        FlashblockEvent(start + 39.5, 2, 7, 0, 0, 0),
        FailoverCauseEvent(start + 39.6, 2, "conductor", "connection closed", "ab" * 16, 310.0),
        *(GuaranteeEvent(start + 40, number, True, "") for number in range(1, 7)),
    ]
    async with opened_page(tmp_path, events, jaeger=JAEGER) as (_, tab):
        failover, stalls, fault = await tab.wait_for(f"{FEED}.length && {FEED}")
        assert fault == "Killed sequencer-0."
        assert stalls.startswith("20 stalls since ")
        assert stalls.endswith("The longest had no flashblock for 3.0 s, until flashblock 20 of block 5.")
        assert "silence was 200 ms" in failover
        assert "was 310.0 ms. The silence is shorter, because" in failover
        assert await tab.evaluate("document.querySelector('.feed a').href") == f"{JAEGER}/trace/{'ab' * 16}"
        summary = await tab.evaluate("document.querySelector('.guarantees p').textContent")
        assert summary == "No guarantee is violated, but 2 of 8 cannot be checked"


async def test_recorded_events_replace_what_the_page_infers(tmp_path):
    now = time.time()
    write_failover(tmp_path, 4, now - 50)
    write_events(tmp_path, Event(Kind.CRASH, "rpc-0/rpc-node", now - 20, now - 20, "process 7 ended"))
    await asyncio.to_thread(write_fault, tmp_path, now - 10, now - 5)
    events = [
        *(ComponentStateEvent(now - 20, "rpc-0/rpc-node", state, "") for state in ("well", "down")),
        FaultEvent(now - 10, 1, "Suspended sequencer-0."),
    ]
    async with opened_page(tmp_path, events, data_dir=str(tmp_path)) as (_, tab):
        assert await tab.wait_for(f"{FEED}.includes('Suspended sequencer-0.') && {FEED}") == [
            "Suspended sequencer-0.",
            "rpc-0/rpc-node crashed: process 7 ended.",
            "A failover of 500 ms from sequencer-0 to sequencer-1; leader lost: conductor: connection closed.",
        ]


async def test_refusal_of_a_second_drill_ends_with_the_first(tmp_path, monkeypatch):
    monkeypatch.setattr(Drill, "skip_reason", lambda *_: None)
    drill = await asyncio.create_subprocess_exec(sys.executable, "-c", "input()", stdin=PIPE, stdout=PIPE, stderr=PIPE)

    async def spawn(*_, **__):
        return drill

    async def start_after_another_tab(name):
        await page._start_drill(name)
        return await page._start_drill(name)

    async with opened_page(tmp_path, []) as (page, tab):
        page._drills._spawn = spawn
        page.server.methods["page_drill"] = start_after_another_tab
        await tab.click(".drills button", "run drill")
        assert "a drill is already running" in await tab.wait_for(DRILL_ERROR)
        await tab.wait_for("Boolean(document.querySelector('.progress .badge.runs'))")
        drill.stdin.close()
        await tab.wait_for(f"!document.querySelector('.progress .badge.runs') && !{DRILL_ERROR}")


@pytest.mark.release
async def test_component_that_runs_but_stops_answering_is_not_shown_as_healthy(tmp_path):
    answering = asyncio.Event()
    answering.set()

    async def status():
        await answering.wait()
        return {"component": "ingress"}

    ingress = RpcServer("127.0.0.1", 0, {"flashblocks_status": status}, name="ingress", log=structlog.get_logger())
    await ingress.start()
    try:
        async with opened_page(tmp_path, ingress=[{"name": "ingress-0", "http": ingress.url}]) as (_, tab):
            await tab.wait_for("Boolean(document.querySelector('.part.well'))")
            answering.clear()
            await tab.wait_for("document.querySelector('.part.unwell')?.title.endsWith('not responding')")
            answering.set()
            await tab.wait_for("Boolean(document.querySelector('.part.well'))")
    finally:
        await ingress.close()
