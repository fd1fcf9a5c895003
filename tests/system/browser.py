"""Headless Chromium driven over the DevTools protocol, recording every page error and network request."""

import asyncio
import base64
import itertools
import json
import shutil
import tempfile
import urllib.request
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from websockets.asyncio.client import ClientConnection, connect

CHROMIUM = next(
    (found for name in ("chromium", "chromium-browser", "google-chrome") if (found := shutil.which(name))), None
)
START_S_MAX = 60.0
WAIT_S_MAX = 90.0
POLL_S = 0.05
FLAGS = ("--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--remote-debugging-port=0")
AIM = """(element) => {
  if (!element) return null;
  window.isClickPending = true;
  addEventListener('click', (event) => {
    window.isClickPending = !element.contains(event.target);
    if (window.isClickPending) { event.preventDefault(); event.stopPropagation(); }
  }, {capture: true, once: true});
  element.scrollIntoView({block: 'center'});
  const box = element.getBoundingClientRect();
  return [box.x + box.width / 2, box.y + box.height / 2];
}"""
"""Returns an element's centre, and cancels the next click if it hits something else, as it can on a growing page."""


class Tab:
    """One browser tab."""

    def __init__(self, connection: ClientConnection) -> None:
        self.errors: list[str] = []
        self.requests: list[str] = []
        self.prompts: asyncio.Queue[str] = asyncio.Queue()
        self._connection = connection
        self._numbers = itertools.count(1)
        self._responses: dict[int, asyncio.Future[dict[str, Any]]] = {}

    async def read(self) -> None:
        """Process command responses and events until the browser disconnects."""
        async for message in self._connection:
            decoded = json.loads(message)
            method = decoded.get("method")
            params = decoded.get("params", {})
            if "id" in decoded:
                self._responses.pop(decoded["id"]).set_result(decoded)
            elif method == "Runtime.exceptionThrown":
                self.errors.append(str(params["exceptionDetails"]))
            elif method == "Runtime.consoleAPICalled" and params["type"] in ("error", "warning", "assert"):
                self.errors.append(str(params["args"]))
            elif method == "Log.entryAdded" and params["entry"]["level"] == "error":
                self.errors.append(str(params["entry"]))
            elif method == "Network.requestWillBeSent":
                self.requests.append(params["request"]["url"])
            elif method == "Page.javascriptDialogOpening":
                self.prompts.put_nowait(params["message"])
            elif method == "Network.webSocketCreated":
                self.requests.append(params["url"])

    async def call(self, method: str, **params: Any) -> dict[str, Any]:
        """Send one DevTools command and return its result."""
        number = next(self._numbers)
        future = self._responses[number] = asyncio.get_running_loop().create_future()
        await self._connection.send(json.dumps({"id": number, "method": method, "params": params}))
        response = await future
        assert "error" not in response, f"{method}: {response}"
        result: dict[str, Any] = response["result"]
        return result

    async def open(self, url: str) -> None:
        """Navigate to a URL."""
        await self.call("Page.navigate", url=url)

    async def evaluate(self, expression: str) -> Any:
        """Evaluate a JavaScript expression on the page and return its value."""
        # DevTools holds a promise only weakly, and fails if that is collected before it has the result.
        kept = f"globalThis.lastEvaluated = globalThis.eval({json.dumps(expression)})"
        response = await self.call("Runtime.evaluate", expression=kept, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in response, f"{expression}: {response}"
        return response["result"].get("value")

    async def wait_for(self, expression: str) -> Any:
        """Poll a JavaScript expression until it is truthy, and return its value."""
        async with asyncio.timeout(WAIT_S_MAX):
            while not (value := await self.evaluate(expression)):  # noqa: ASYNC110 – the page sends no notification
                await asyncio.sleep(POLL_S)
        return value

    async def click(self, selector: str, text: str = "") -> None:
        """Click the first element that matches `selector` and contains `text`, again if it has moved meanwhile."""
        holds = f"e => e.textContent.includes({json.dumps(text)})"
        found = f"[...document.querySelectorAll({json.dumps(selector)})].find({holds})"
        async with asyncio.timeout(WAIT_S_MAX):
            while True:
                x, y = await self.wait_for(f"({AIM})({found})")
                for kind in ("mousePressed", "mouseReleased"):
                    await self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)
                if not await self.evaluate("window.isClickPending"):
                    return

    async def press(self, key: str, text: str = "") -> None:
        """Press a key."""
        await self.call("Input.dispatchKeyEvent", type="keyDown", key=key, code=key, text=text)
        await self.call("Input.dispatchKeyEvent", type="keyUp", key=key, code=key)

    async def set_viewport(self, width: int, height: int, scheme: str = "light", scale: float = 1.0) -> None:
        """Set the viewport size, colour scheme and device scale factor."""
        size = {"width": width, "height": height, "deviceScaleFactor": scale, "mobile": False}
        await self.call("Emulation.setDeviceMetricsOverride", **size)
        await self.call("Emulation.setScrollbarsHidden", hidden=True)
        await self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])

    async def screenshot(self, path: Path) -> None:
        """Save a screenshot in the format given by the file extension."""
        kind = path.suffix.removeprefix(".")
        captured = await self.call("Page.captureScreenshot", format=kind)
        await asyncio.to_thread(path.write_bytes, base64.b64decode(captured["data"]))


@asynccontextmanager
async def browser() -> AsyncIterator[Tab]:
    """Start a temporary browser and yield its single blank tab."""
    assert CHROMIUM is not None
    with tempfile.TemporaryDirectory(prefix="fb-chromium-", ignore_cleanup_errors=True) as profile:
        process = await asyncio.create_subprocess_exec(
            *(CHROMIUM, *FLAGS, f"--user-data-dir={profile}", "about:blank"),
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.DEVNULL,
        )
        try:
            async with connect(await _devtools_url(Path(profile)), max_size=None, compression=None) as connection:
                tab = Tab(connection)
                reading = asyncio.create_task(tab.read())
                for domain in ("Page", "Runtime", "Log", "Network"):
                    await tab.call(f"{domain}.enable")
                try:
                    yield tab
                finally:
                    reading.cancel()
                    await asyncio.gather(reading, return_exceptions=True)
        finally:
            if process.returncode is None:
                process.terminate()
            await process.wait()


async def _devtools_url(profile: Path) -> str:
    """Return the DevTools WebSocket URL of the browser's tab."""
    async with asyncio.timeout(START_S_MAX):
        port_file = profile / "DevToolsActivePort"
        while not port_file.exists() or not port_file.read_text().strip():  # noqa: ASYNC110 – another process writes it
            await asyncio.sleep(POLL_S)
        port = port_file.read_text().split()[0]
        while True:
            listed = await asyncio.to_thread(urllib.request.urlopen, f"http://127.0.0.1:{port}/json/list")
            with listed:
                pages = [each for each in json.load(listed) if each["type"] == "page"]
            if pages:
                return str(pages[0]["webSocketDebuggerUrl"])
            await asyncio.sleep(POLL_S)
