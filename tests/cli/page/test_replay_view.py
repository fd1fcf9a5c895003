"""Histories and other files, uploaded to the replay view in a real browser."""

import gzip
from pathlib import Path

import pytest

from flashblocks.chaos.checking.evaluation import evaluate
from flashblocks.chaos.history import DrillAborted, EvidenceMissing, FlashblockSeen, read, write
from tests.chaos.histories import failover
from tests.chaos.other_files import OTHER_FILES
from tests.cli.page.page_tab import page_and_tab, wait_for_text
from tests.system.browser import CHROMIUM, Tab

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(300),
    pytest.mark.skipif(CHROMIUM is None, reason="no Chromium on this machine (apt-get install chromium)"),
]

UPLOAD_BYTES_MAX = 200_000
POSITION = "document.querySelector('.controls time')?.textContent"


def texts(selector: str) -> str:
    return f"[...document.querySelectorAll('{selector}')].map(e => e.textContent)"


async def upload(tab: Tab, path: Path) -> None:
    field = "document.querySelector('.drop input')"
    await tab.wait_for(f"Boolean({field})")
    found = await tab.call("Runtime.evaluate", expression=field)
    await tab.call("DOM.setFileInputFiles", files=[str(path)], objectId=found["result"]["objectId"])


async def test_replay_shows_the_checkers_verdict_and_what_was_not_checked(tmp_path: Path) -> None:
    path = tmp_path / "kill.history.jsonl"
    repeated = next(event for event in reversed(failover()) if isinstance(event, FlashblockSeen) and event.edge)
    cases = [  # an added event, the bytes to cut off, the verdict, and the summary of the guarantees
        ([], 0, "✓ passed", "3 of 8 cannot be checked"),
        ([repeated], 0, "✕ failed", "1 of 8 guarantees violated"),
        ([DrillAborted(110.0, "no leader")], 0, "✕ failed", "3 of 8 cannot be checked"),
        ([DrillAborted(110.0, "interrupted")], 0, "? inconclusive", "8 of 8 cannot be checked"),
        ([EvidenceMissing(110.0, "<b>no</b> node was read")], 0, "? inconclusive", "8 of 8 cannot be checked"),
        ([], 9, "? inconclusive", "8 of 8 cannot be checked"),
    ]
    async with page_and_tab(tmp_path, {}) as (url, tab):
        await tab.open(f"{url}/replay")
        for added, cut_bytes, verdict, summary in cases:
            write(path, [*failover(), *added])
            path.write_bytes(path.read_bytes()[: -cut_bytes or None])
            await upload(tab, path)
            text = await wait_for_text(tab, verdict, summary, "the pending block was not read")
            assert "all guarantees" not in text.lower()
            result = evaluate(list(read(path)))
            assert await tab.evaluate(texts(".findings li")) == result.violations + result.doubts
            await tab.click("button", "choose another")
        assert tab.errors == []


async def test_file_that_is_no_history_gets_the_cause(tmp_path: Path) -> None:
    too_large = b"\n" * (UPLOAD_BYTES_MAX + 1)
    files = OTHER_FILES | {
        "large.jsonl": (too_large, "larger than the limit of 200,000 bytes;"),
        "large.jsonl.gz": (gzip.compress(too_large), "larger than the limit of 200,000 bytes when unpacked;"),
    }
    (saved := tmp_path / "drills" / "kill-120000").mkdir(parents=True)
    (saved / "kill.history.jsonl").touch()
    async with page_and_tab(tmp_path, {}, request_size_bytes_max=UPLOAD_BYTES_MAX) as (url, tab):
        await tab.open(f"{url}/replay")
        await tab.click(".saved a")
        await wait_for_text(tab, "kill-120000: the file is empty")
        for name, (content, cause) in files.items():
            (tmp_path / name).write_bytes(content)
            await upload(tab, tmp_path / name)
            await wait_for_text(tab, f"{name}: {cause}")
        assert [each for each in tab.errors if "status of 400" not in each] == []


async def test_upload_survives_opening_a_block_and_a_reload(tmp_path: Path) -> None:
    path = tmp_path / "kill.history.jsonl.gz"
    write(path, failover())
    path.write_bytes(gzip.compress(path.read_text().replace("\n", "\r\n").encode("utf-16")))
    async with page_and_tab(tmp_path, {}) as (url, tab):
        await tab.open(f"{url}/replay")
        await upload(tab, path)
        await tab.click(".controls button", "›")
        await tab.click(".controls button", "pause")
        await tab.wait_for(f"{texts('.controls button')}.includes('play')")
        position = await tab.evaluate(POSITION)
        await tab.click(".open h2 a")
        await wait_for_text(tab, "The explorer needs an rpc-node")
        await tab.evaluate("history.back()")
        await wait_for_text(tab, "kill-conductor", "✓ passed", position)
        await tab.evaluate("window.isOld = true")
        await tab.call("Page.reload")
        await tab.wait_for("!window.isOld")
        await wait_for_text(tab, "kill-conductor", "✓ passed")
        assert tab.errors == []
