"""Take the live page screenshot for the README and docs (`make picture`), showing traffic and a failover."""

import asyncio
import sys
from pathlib import Path

from tests.system.browser import CHROMIUM, browser
from tests.system.command_line import running_cluster

NAME = "picture"
WIDTH = 1366
HEIGHT = 830
TRAFFIC_S = 14.0
AFTERWARDS_S = 5.0


async def take_screenshot(url: str, path: Path) -> None:
    """Start traffic, kill the leader, and save a screenshot a few seconds after the failover."""
    async with browser() as tab:
        await tab.set_viewport(WIDTH, HEIGHT)
        await tab.open(url)
        await tab.click(".stats button")  # sends transactions
        await asyncio.sleep(TRAFFIC_S)
        await tab.click(".fault-button", "Kill the leader")
        await tab.wait_for(
            "[...document.querySelectorAll('.feed li')].some(e => e.textContent.includes('became leader in epoch'))"
        )
        await asyncio.sleep(AFTERWARDS_S)
        await tab.evaluate("scrollTo(0, 0)")
        await tab.screenshot(path)


def main(path: Path) -> None:
    """Start a cluster, take the screenshot, and stop the cluster."""
    if CHROMIUM is None:
        sys.exit("no Chromium on this machine (apt-get install chromium)")
    with running_cluster(name=NAME) as cluster:
        asyncio.run(take_screenshot(cluster.endpoints["page"], path))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
