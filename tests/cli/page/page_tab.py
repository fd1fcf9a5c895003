"""A page server with a browser tab, and what a user does and reads there."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import structlog

from flashblocks.cli.page.actor import Page, Settings
from tests.support.endpoints import write_endpoints
from tests.system.browser import Tab, browser

MAIN_TEXT = "(document.querySelector('main')?.innerText ?? '')"


@asynccontextmanager
async def page_and_tab(directory: Path, endpoints: dict[str, Any], **settings: Any) -> AsyncIterator[tuple[str, Tab]]:
    """Serve the page of a cluster with these keys in `endpoints.json`, and yield its URL and a blank tab."""
    path = write_endpoints(directory / "endpoints.json", **endpoints)
    paths = {"endpoints_path": str(path), "data_dir": str(directory)}
    page = Page(Settings(name="page-0", port=0, **paths, **settings), structlog.get_logger())
    await page.start()
    try:
        async with browser() as tab:
            yield page.server.url, tab
    finally:
        await page.close()


async def wait_for_text(tab: Tab, *texts: str) -> str:
    """Wait until the view has all of `texts`, and return its whole text."""
    try:
        return await tab.wait_for(f"{json.dumps(texts)}.every(each => {MAIN_TEXT}.includes(each)) && {MAIN_TEXT}")
    except TimeoutError:
        raise AssertionError(f"expected {texts} in {await tab.evaluate(MAIN_TEXT)!r}; {tab.errors}") from None


async def search(tab: Tab, text: str) -> None:
    """Type `text` into the search field, and press Enter."""
    await tab.wait_for("Boolean(document.querySelector('[name=what]'))")
    await tab.evaluate("{ const field = document.querySelector('[name=what]'); field.focus(); field.value = '' }")
    await tab.call("Input.insertText", text=text)
    await tab.press("Enter", "\r")
