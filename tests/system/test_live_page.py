"""Tests of a new user's first steps on the live page, in a real browser against a real cluster."""

import asyncio
import re

import pytest

from tests.system.browser import CHROMIUM, browser
from tests.system.command_line import Cluster

pytestmark = [
    pytest.mark.extended,
    pytest.mark.cluster,
    pytest.mark.timeout(300),
    pytest.mark.skipif(CHROMIUM is None, reason="no Chromium on this machine (apt-get install chromium)"),
]

LEADER = "document.querySelector('.lane.leader strong')?.textContent.replace('▶ ', '')"
EPOCH = "+(document.querySelector('.lane.leader .badge')?.textContent.match(/\\d+/) ?? 0)"
EVENT_LOG_TEXT = "[...document.querySelectorAll('.feed li')].map(e => e.textContent).join(' ')"


async def test_a_click_kills_the_leader_and_the_next_one_is_shown(cluster: Cluster) -> None:
    url = cluster.endpoints["page"]
    async with browser() as tab:
        await tab.open(url)
        epoch = await tab.wait_for(EPOCH)
        await tab.wait_for("document.querySelectorAll('.cell.full').length > 0")
        # No user clicks sooner, and the page does not report changes from its first moments as events.
        await asyncio.sleep(1)
        await tab.click(".fault-button", "Kill the leader")
        await tab.wait_for(f"{EPOCH} > {epoch}")
        killed = await tab.wait_for(f"{EVENT_LOG_TEXT}.match(/(sequencer-[0-9])\\/conductor crashed/)?.[1]")
        await tab.wait_for(f"{EVENT_LOG_TEXT}.includes('became leader in epoch')")
        await tab.wait_for(f"{EVENT_LOG_TEXT}.includes('Cause: ')")
        assert await tab.wait_for(LEADER) in {group["name"] for group in cluster.endpoints["groups"]}
        await tab.wait_for(f"{EVENT_LOG_TEXT}.includes('{killed}/conductor restarted in')")
        assert await tab.evaluate("[...document.querySelectorAll('.guarantee.violated')].map(e => e.textContent)") == []
        await tab.wait_for(
            "document.querySelector('.stats').textContent.match(/[0-9] m?ssilence at the last failover/)"
        )
        assert tab.errors == []
        assert {request.partition("://")[2].partition("/")[0] for request in tab.requests} == {url.partition("://")[2]}


async def test_load_ends_with_the_hops_and_the_page_shows_them_as_a_bar(cluster: Cluster) -> None:
    async with browser() as tab:
        await tab.open(cluster.endpoints["page"])
        await tab.wait_for(LEADER)
        sending = asyncio.create_task(asyncio.to_thread(cluster.run, "load", "--tps", "5", "--duration", "10"))
        await tab.wait_for("document.querySelectorAll('.hops .bar i').length === 9")
        assert re.search(r"pool \d+\.\d ms", await tab.evaluate("document.querySelector('.hops ul').textContent"))
        assert re.search(r"\n  total +50 ", (await sending).stdout)
        assert tab.errors == []


async def test_a_transaction_is_looked_up_by_its_hash_with_the_keyboard_alone(cluster: Cluster) -> None:
    async with browser() as tab:
        await tab.open(cluster.endpoints["page"])
        await tab.wait_for(LEADER)
        sending = asyncio.create_task(asyncio.to_thread(cluster.run, "load", "--tps", "2", "--duration", "1"))
        find = "document.querySelector('input[type=search]')"
        await tab.wait_for(f"Boolean({find})")
        number = await tab.wait_for(
            "[...document.querySelectorAll('.past tbody tr')]"
            ".find(e => parseInt(e.querySelector('.number').textContent))?.querySelector('a').textContent"
        )
        await tab.evaluate(f"{find}.focus()")
        await tab.call("Input.insertText", text=number)
        await tab.press("Enter", "\r")
        row = "document.querySelector('tbody tr:nth-child(2) a')"
        await tab.wait_for(f"Boolean({row})")
        await tab.evaluate(f"{row}.focus()")
        await tab.press("Enter", "\r")
        await tab.wait_for("document.querySelector('h2')?.textContent.includes('sealed')")
        await tab.wait_for("document.querySelectorAll('.waterfall > div').length > 3")
        assert (await tab.evaluate("location.pathname")).startswith("/tx/0x")
        await sending
        assert tab.errors == []


@pytest.mark.release
async def test_drill_is_run_and_replayed_from_the_page(cluster: Cluster) -> None:
    async with browser() as tab:
        await tab.open(cluster.endpoints["page"])
        await tab.wait_for("document.querySelector('.drills select')?.value === 'transfer'")
        await tab.click(".drills button", "run drill")
        await tab.wait_for("Boolean(document.querySelector('.progress .badge.runs'))")
        await tab.wait_for("document.querySelector('.progress .badge')?.textContent === '✓ passed'")
        await tab.click(".progress a", "view replay")
        await tab.wait_for("document.querySelector('.player h2')?.textContent.includes('✓ passed')")
        await tab.click(".controls button", "›")  # step to the next event
        await tab.wait_for("Boolean(document.querySelector('.lane.leader'))")
        assert tab.errors == []


@pytest.mark.release
async def test_restarted_component_recovers(cluster: Cluster) -> None:
    async with browser() as tab:
        await tab.open(cluster.endpoints["page"])
        await tab.wait_for(LEADER)
        await tab.click(".part", "ingress-0")
        await tab.click("dialog .fault-button", "Restart")
        await tab.wait_for(f"{EVENT_LOG_TEXT}.match(/ingress-0.ingress restarted in [^(]*[(]planned/)")
