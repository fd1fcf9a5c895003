"""Passes changed address lists to a running component, and to one that Ray restarts with its original settings.

The supervisor or the host's agent keeps the current settings of every component in one file in the run directory.
"""

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.actors.component import settings as settings_loader
from flashblocks.actors.component.aligned_timers import aligned_delay_s
from flashblocks.actors.component.process import Component, create_component, settings_type
from flashblocks.tracing.logs import Logger

SETTINGS_FILE = "settings.json"
POLL_S = 1.0

_decode = msgspec.json.Decoder(dict[str, dict[str, Any]]).decode


class AddressWatcher:
    """A component whose `update_addresses` method, if it has one, is called whenever its settings change.

    Args:
        values: The settings with which the actor was created. Those in the file take precedence.
        path: The file, which maps actor names to settings. It need not exist.
    """

    def __init__(self, kind: str, values: Mapping[str, Any], path: Path, log: Logger) -> None:
        self._kind = kind
        self._original = values
        self._path = path
        self._log = log
        self._modified_at_ns = 0
        self._values = self._read_if_modified() or values
        self.component: Component = create_component(kind, settings_loader.migrate(self._values), log)

    @property
    def pid(self) -> int | None:
        """The pid of an external binary, or None."""
        return getattr(self.component, "pid", None)

    async def start(self) -> None:
        """Start the component."""
        await self.component.start()

    async def run(self) -> None:
        """Run the component and watch the file until cancelled."""
        tasks = [asyncio.create_task(self.component.run())]
        if hasattr(self.component, "update_addresses"):
            tasks.append(asyncio.create_task(self._watch(self.component)))
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def close(self) -> None:
        """Close the component."""
        await self.component.close()

    def status(self) -> dict[str, Any]:
        """Return the component's status."""
        return self.component.status()

    async def _watch(self, component: Any) -> None:
        while True:
            await asyncio.sleep(aligned_delay_s(POLL_S))
            values = self._read_if_modified()
            if values is not None and values != self._values:
                changed = sorted(name for name, value in values.items() if value != self._values.get(name))
                self._values = values
                settings = settings_loader.load(settings_type(self._kind), settings_loader.migrate(values))
                await component.update_addresses(settings)
                self._log.info("addresses updated", settings=changed)

    def _read_if_modified(self) -> dict[str, Any] | None:
        try:
            modified_at_ns = self._path.stat().st_mtime_ns
            if modified_at_ns == self._modified_at_ns:
                return None
            by_actor = _decode(self._path.read_bytes())
        except OSError, msgspec.DecodeError:
            return None
        self._modified_at_ns = modified_at_ns
        current = by_actor.get(f"{self._original.get('name')}/{self._kind}")
        return None if current is None else {**self._original, **current}
