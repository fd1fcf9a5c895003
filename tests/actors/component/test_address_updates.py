"""A component learns its current addresses from the settings file, while it runs and when it is restarted."""

import asyncio
import os

import msgspec
import orjson
import structlog

from flashblocks.actors.component.address_updates import POLL_S, AddressWatcher
from tests.support.virtual_clock import on_virtual_clock

KIND = f"{__name__}:Recorder"


class Settings(msgspec.Struct, frozen=True):
    name: str
    peer_urls: list[str]


class Recorder:
    def __init__(self, settings, log) -> None:
        self.seen = [settings.peer_urls]

    async def run(self) -> None:
        await asyncio.Event().wait()

    async def update_addresses(self, settings) -> None:
        self.seen.append(settings.peer_urls)


@on_virtual_clock
async def test_component_gets_each_change_once_and_a_restarted_one_the_latest(world, tmp_path):
    path = tmp_path / "settings.json"
    original = {"name": "one", "peer_urls": ["a"]}
    watcher = AddressWatcher(KIND, original, path, structlog.get_logger())
    running = asyncio.create_task(watcher.run())
    for version, urls in enumerate((["a"], ["a", "b"], ["a", "b"], ["b"]), start=1):
        path.write_bytes(orjson.dumps({f"one/{KIND}": {"peer_urls": urls}, f"two/{KIND}": {"peer_urls": ["c"]}}))
        os.utime(path, (version, version))
        await asyncio.sleep(2 * POLL_S)
    running.cancel()
    await asyncio.wait([running])
    assert watcher.component.seen == [["a"], ["a", "b"], ["b"]]
    assert AddressWatcher(KIND, original, path, structlog.get_logger()).component.seen == [["b"]]


@on_virtual_clock
async def test_supervisor_of_the_previous_release_may_pass_a_removed_setting(world, tmp_path):
    path = tmp_path / "settings.json"
    original = {"name": "one", "peer_urls": ["a"], "builder_ws_urls": "ws://a"}
    watcher = AddressWatcher(KIND, original, path, structlog.get_logger())
    running = asyncio.create_task(watcher.run())
    path.write_bytes(orjson.dumps({f"one/{KIND}": {**original, "peer_urls": ["b"]}}))
    await asyncio.sleep(2 * POLL_S)
    running.cancel()
    await asyncio.wait([running])
    assert watcher.component.seen == [["a"], ["b"]]
