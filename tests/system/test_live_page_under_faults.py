"""The live page shows no outdated state as current, and only real violations: in Chromium, on a real cluster."""

import asyncio
import os
import re
import signal
import urllib.request
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import pytest
import structlog

from flashblocks.actors.cluster.jaeger import JAEGER, JaegerError, find_jaeger
from flashblocks.chaos.faults.network import partition_skip_reason
from flashblocks.chaos.faults.process import KeepDown, select_victims
from flashblocks.chaos.target import DrillTarget
from flashblocks.cli.page import actor
from flashblocks.cli.page.actor import Page, Settings
from flashblocks.cli.page.guarantees import STALL_S_MAX
from tests.support.waiting import until
from tests.system.browser import CHROMIUM, browser
from tests.system.command_line import NAME, running_cluster
from tests.tracing.jaeger import SKIP_REASON

pytestmark = [
    pytest.mark.extended,
    pytest.mark.cluster,
    pytest.mark.timeout(300),
    pytest.mark.skipif(CHROMIUM is None, reason="no Chromium on this machine (apt-get install chromium)"),
]

RECOVERY_S_MAX = 90.0
GROUPS = ("--groups", "3")


def texts(selector):
    return f"[...document.querySelectorAll('{selector}')].map(e => e.textContent.trim())"


def shows(selector, text):
    return f"{texts(selector)}.find(text => text.includes({text!r}))"


LEADER = "document.querySelector('.lane.leader strong')?.textContent.replace('▶ ', '')"
IS_HEALTHY = f"{LEADER} && !document.querySelector('.part:not(.well)')"
IS_IDLE = "!document.querySelector('[aria-busy=true]')"
ADVANCES = shows(".guarantee.holding", "block production continues")
VIOLATIONS = texts(".guarantee.violated")
FAULTS = texts(".feed .fault span")
GREEN = texts(".part.well, .guarantee.holding, .lane.leader, .tenure.current, .fault-button:enabled")
HOLD_REQUESTS = """
const send = fetch;
window.fetch = (...request) => new Promise(resolve => { window.release = resolve; }).then(() => send(...request));
"""


def has_jaeger():
    try:
        return bool(find_jaeger(JAEGER))
    except JaegerError:
        return False


@pytest.fixture(scope="module")
def three_groups():
    with running_cluster(*GROUPS, *(["--jaeger"] if has_jaeger() else []), name=f"{NAME}-p") as started:
        yield started


@pytest.fixture
async def target(three_groups):
    async with connected(three_groups) as found:
        yield found


@pytest.fixture
async def page(target):
    async with serving(target) as server:
        yield server


@asynccontextmanager
async def connected(cluster):
    target = DrillTarget(cluster.root / cluster.name / "endpoints.json")
    try:
        await target.wait_until_healthy(RECOVERY_S_MAX)
        yield target
    finally:
        await target.close()


@asynccontextmanager
async def serving(target, **settings):
    """Serve a page of the test's own, because a page remembers the events and violations of earlier tests."""
    settings = Settings(name="page-1", port=0, endpoints_path=str(target.endpoints_path), **settings)
    page = Page(settings, structlog.get_logger())
    await page.start()
    running = asyncio.create_task(page.run())
    try:
        yield page
        assert not running.done(), running.exception()
    finally:
        running.cancel()
        await page.close()


@asynccontextmanager
async def opened(url):
    async with browser() as tab:
        await tab.set_viewport(1366, 900)
        await tab.open(url)
        await tab.wait_for(f"{IS_HEALTHY} && {ADVANCES}")
        yield tab


@contextmanager
def suspended(processes):
    try:
        for process in processes:
            os.kill(process.pid, signal.SIGSTOP)
        yield
    finally:
        for process in processes:
            os.kill(process.pid, signal.SIGCONT)


async def check_loss_of_the_quorum(target, tab, outage_s):
    """Suspend a majority of the conductors, but not the leader's, which at first still claims to lead."""
    leader = await tab.wait_for(LEADER)
    groups = target.groups()
    with suspended([group.conductor for group in groups if group.name != leader][: len(groups) // 2 + 1]):
        await tab.wait_for(shows(".guarantee.unknown", "there is no quorum"))
        await asyncio.sleep(outage_s)
        notice = await tab.wait_for(shows("[role=alert]", "There is no quorum"))
        assert f"of {len(groups)} voters can take part, and {len(groups) // 2 + 1} are needed" in notice
        assert (await tab.evaluate(texts(".stats div")))[0] == "noneleaderno quorum"
        assert await tab.evaluate(texts(".lane.leader, .tenure.current, .guarantee.violated")) == []
    await tab.wait_for(f"{IS_HEALTHY} && {ADVANCES} && {shows('.feed li', 'The quorum is back')}")
    assert await tab.evaluate(texts("[role=alert], .guarantee.violated")) == []
    assert tab.errors == []


async def test_two_suspended_conductors_of_three_are_no_quorum_and_no_violation(target, page):
    async with opened(page.server.url) as tab:
        await check_loss_of_the_quorum(target, tab, STALL_S_MAX)


async def test_violation_stays_while_no_tab_is_open(target, page, monkeypatch):
    monkeypatch.setattr(actor, "MONITOR_LINGER_S", 0.0)
    async with opened(page.server.url) as tab:
        with suspended([group.actors["op-node"] for group in target.groups()]):
            violation = await tab.wait_for(shows(".guarantee.violated", "although a quorum is alive"))
    await until(lambda: page.status()["open"] == 0, "the tab is closed")
    await target.wait_until_healthy(RECOVERY_S_MAX)
    async with browser() as tab:
        await tab.open(page.server.url)
        await tab.wait_for(shows(".guarantee.holding", "in order, exactly once"))
        assert await tab.evaluate(VIOLATIONS) == [violation]
        assert await tab.evaluate(shows(".feed li", "was not monitored from"))
        assert tab.errors == []


async def press(tab, label):
    """Inject a fault, with another click if a busy machine has just caused a failover."""
    is_done = f"{FAULTS}.length > {await tab.evaluate(f'{FAULTS}.length')}"
    while not await tab.evaluate(is_done):
        await tab.click(".fault-button:enabled", label)
        await tab.wait_for(f"{is_done} || {shows('[role=alert]', 'not injected')}")


async def double_click(tab, label):
    """Click twice, with the second click as late as can be: after the first one has had its effect."""
    await press(tab, label)
    await tab.wait_for(f"{LEADER} && {IS_IDLE}")
    button = f"[...document.querySelectorAll('.fault-button')].find(e => e.textContent.includes({label!r}))"
    x, y = await tab.evaluate(f"(box => [box.x + 9, box.y + 9])({button}.getBoundingClientRect())")
    for kind in ("mousePressed", "mouseReleased"):
        await tab.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=2)
    await tab.wait_for(IS_IDLE)


async def test_double_click_and_two_tabs_kill_one_leader(target, page):
    def restarts():
        return sum(group.conductor.restarts for group in target.groups())

    before = restarts()
    async with opened(page.server.url) as tab, opened(page.server.url) as other:
        await double_click(tab, "Transfer leadership")
        await double_click(tab, "Kill the leader")
        await target.wait_until_healthy(RECOVERY_S_MAX)
        assert await tab.evaluate(texts("[role=alert]")) == []
        assert (restarts() - before, await tab.evaluate(f"{FAULTS}.length")) == (1, 2)

        leader, _ = await target.wait_for_leader(RECOVERY_S_MAX)
        for each in (tab, other):
            await each.wait_for(f"{IS_HEALTHY} && {LEADER} === '{leader.name}'")
            await each.evaluate(HOLD_REQUESTS)
            await each.click(".fault-button", "Kill the leader")
        for each in (tab, other):
            await each.evaluate("release()")
        alerts = []
        for each in (tab, other):
            await each.wait_for(IS_IDLE)
            alerts += await each.evaluate(texts("[role=alert]"))
        assert [alert.partition(":")[0] for alert in alerts] in (["not repeated"], ["not injected"])
        await target.wait_until_healthy(RECOVERY_S_MAX)
        assert restarts() - before == 2
        assert await tab.evaluate(VIOLATIONS) == tab.errors == []


@pytest.mark.release
async def test_partition_button_replaces_the_leader(target, page):
    if reason := partition_skip_reason(target):
        pytest.skip(reason)
    async with opened(page.server.url) as tab:
        await double_click(tab, "Partition its group")
        (old,) = re.findall(r"sequencer-\d", *await tab.evaluate(FAULTS))
        await tab.wait_for(f"{shows('.feed li', f'replacing {old}')} && {LEADER} !== '{old}'")
        await target.wait_until_healthy(RECOVERY_S_MAX)
        await tab.wait_for(IS_HEALTHY)
        assert await tab.evaluate(FAULTS) == [f"Partitioned {old} from the other groups for 5 s."]
        assert await tab.evaluate(VIOLATIONS) == tab.errors == []


async def test_fault_beyond_loopback_asks_for_the_secret(target):
    async def transfer(**answer):
        clicking = asyncio.create_task(tab.click(".fault-button", "Transfer leadership"))
        assert "jwt.hex" in await tab.prompts.get()
        await tab.call("Page.handleJavaScriptDialog", **answer)
        await clicking

    path = Path(target.endpoints().jwt_secret)
    secret = await asyncio.to_thread(path.read_text)
    async with serving(target, host="127.0.0.2", jwt_secret_path=str(path)) as page, opened(page.server.url) as tab:
        await transfer(accept=False)
        await tab.wait_for(shows("[role=alert]", "no secret was entered"))
        await transfer(accept=True, promptText="00" * 32)
        await tab.wait_for(shows("[role=alert]", "for operators"))
        assert await tab.evaluate(FAULTS) == []
        await transfer(accept=True, promptText=secret)
        await tab.wait_for(shows(".feed li", "became leader"))
        assert await tab.evaluate(texts("[role=alert]")) == tab.errors == []


@pytest.mark.release
async def test_links_lead_to_traces_that_jaeger_has(three_groups, target, page):
    if target.endpoints().jaeger is None:
        pytest.skip(SKIP_REASON)

    def read_trace(link):
        try:
            with urllib.request.urlopen(link.replace("/trace/", "/api/traces/"), timeout=10) as response:
                return response.read().decode()
        except OSError:
            return ""

    async def check_link(span):
        link = await tab.wait_for("[...document.links].find(e => e.textContent.includes('Jaeger'))?.href")
        assert re.fullmatch(f"{target.endpoints().jaeger}/trace/[0-9a-f]{{32}}", link)
        await until(lambda: span in read_trace(link), "Jaeger has the trace")

    async with opened(page.server.url) as tab:
        await press(tab, "Transfer leadership")
        await tab.wait_for(shows(".feed .failover", "Trace in Jaeger"))
        await check_link("failover")
        sending = asyncio.create_task(asyncio.to_thread(three_groups.run, "load", "--tps", "2", "--duration", "1"))
        await tab.wait_for(
            "[...document.querySelectorAll('.past tbody tr')].find(e => parseInt(e.cells[2].textContent))"
            "?.querySelector('a').dispatchEvent(new MouseEvent('click', {bubbles: true, cancelable: true})) === false"
        )
        await tab.click("tbody tr:nth-child(2) a")
        await tab.wait_for("location.pathname.startsWith('/tx/')")
        await check_link("preconfirm")
        await sending


@pytest.mark.release
async def test_suspended_proxies_and_an_operators_halt_are_no_violation(three_groups, target, page):
    async def call(method, on):
        await asyncio.to_thread(three_groups.run, "call", method, "--on", on)

    async with opened(page.server.url) as tab:
        with suspended(target.endpoints().proxies):
            await tab.wait_for(shows(".guarantee.unknown", "no flashblock is arriving"))
            await asyncio.sleep(STALL_S_MAX / 2)
            await tab.wait_for(ADVANCES)
        await call("conductor_pause", "conductor")
        try:
            await call("admin_stopSequencer", f"{await tab.wait_for(LEADER)}/op-node")
            await tab.wait_for(shows(".guarantee.unknown", "an operator has halted the chain"))
            await asyncio.sleep(STALL_S_MAX)
        finally:
            await call("conductor_resume", "conductor")
        await tab.wait_for(f"{IS_HEALTHY} && {ADVANCES}")
        assert await tab.evaluate(VIOLATIONS) == tab.errors == []


@pytest.mark.release
async def test_killed_conductors_are_no_quorum_and_no_violation(target, page):
    async with opened(page.server.url) as tab:
        outage = KeepDown(target, select_victims(target.groups()[:2], ["conductor"]), 0.0)
        await outage.inject()
        try:
            await tab.wait_for(f"{shows('[role=alert]', 'There is no quorum')} && !{LEADER}")
            await asyncio.sleep(STALL_S_MAX)
        finally:
            await outage.lift()
        await tab.wait_for(f"{IS_HEALTHY} && {ADVANCES}")
        assert await tab.evaluate(VIOLATIONS) == tab.errors == []


@pytest.mark.release
async def test_page_of_a_suspended_server_shows_nothing_as_current(target):
    (server,) = (each for each in target.endpoints().others if each.name == "page-0")
    async with opened(server.http) as tab:
        with suspended([server]):
            await tab.wait_for(shows("[role=alert]", "cannot be reached"))
            assert await tab.evaluate(GREEN) == []
            await asyncio.sleep(STALL_S_MAX)
        await tab.wait_for(f"{IS_HEALTHY} && {ADVANCES}")
        assert await tab.evaluate(VIOLATIONS) == []


async def test_cluster_is_gone_after_down_and_back_after_up(three_groups, target, page):
    """The cluster's own page server ends with it. One from `flashblocks run page` does not."""
    url = target.endpoints().page
    async with opened(url) as own, opened(page.server.url) as separate:
        await asyncio.to_thread(three_groups.run, "down")
        for tab in (own, separate):
            await tab.wait_for(shows("[role=alert]", "The cluster is gone"))
            assert await tab.evaluate(GREEN) == []
        await asyncio.to_thread(three_groups.run, "up", "--detach", *GROUPS)
        assert target.endpoints().page == url
        for tab in (own, separate):
            await tab.wait_for(f"{IS_HEALTHY} && {ADVANCES}")
            assert await tab.evaluate(texts("[role=alert], header .badge, .guarantee.violated")) == []


@pytest.mark.release
async def test_three_suspended_conductors_of_five_are_no_quorum_and_no_violation(cluster):
    async with connected(cluster) as target, serving(target) as page, opened(page.server.url) as tab:
        await check_loss_of_the_quorum(target, tab, 30.0)
