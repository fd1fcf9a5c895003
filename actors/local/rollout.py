"""The supervisor's part of a rollout: restarts components on request, from the installation that the request names."""

import asyncio
import sys
import tempfile
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

from flashblocks.actors.cluster.inventory import Installations, runtime_env_for, take_inventory
from flashblocks.actors.cluster.process_registry import ProcessRegistry
from flashblocks.actors.cluster.ray_actor import STOP_S_MAX
from flashblocks.actors.cluster.requests import Handler
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.local.fast_start.preloaded_workers import PreloadedWorkers


class LocalRollout:
    """Handles the requests of `flashblocks rollout` on one machine.

    Args:
        cluster: The `LocalRayCluster`.
        preloaded: The worker server of the supervisor's own installation, or None with unmodified Ray.
        in_ray_thread: Runs a call on the thread that makes all Ray calls.
    """

    def __init__(
        self,
        directory: RunDirectory,
        cluster: Any,
        preloaded: PreloadedWorkers | None,
        in_ray_thread: Callable[[Callable[[], None]], Awaitable[None]],
        registry: ProcessRegistry,
    ) -> None:
        self._directory = directory
        self._cluster = cluster
        self._in_ray_thread = in_ray_thread
        self._registry = registry
        self._installations = Installations()
        self._preloaded = {} if preloaded is None else {sys.executable: preloaded}  # by installation
        self._restarting = asyncio.Lock()
        cluster.runtime_env_of = self._runtime_env_of

    def requests(self) -> dict[str, Handler]:
        """Return the request handlers by name."""
        return {"inventory": self._inventory, "load": self._load, "restart": self._restart, "adopt": self._adopt}

    def stop(self) -> None:
        """Stop the worker servers of other installations."""
        for python in self._preloaded.keys() - {sys.executable}:
            self._preloaded.pop(python).stop()

    def _runtime_env_of(self, actor_name: str) -> dict[str, Any]:
        python = self._installations.of(actor_name)
        if python in ("", sys.executable):
            return {}
        return runtime_env_for(str(self._preloaded[python].launcher) if python in self._preloaded else python)

    async def _inventory(self) -> Any:
        return take_inventory(self._cluster.plans(), self._installations, self._registry.processes())

    async def _load(self, python: str) -> None:
        """Load the code that is now installed for *python*, which may have changed, into its worker server."""
        if python in self._preloaded:
            self._preloaded[python].reload()
        elif self._preloaded:
            directory = Path(tempfile.mkdtemp(prefix="i", dir=self._directory.path))
            self._preloaded[python] = PreloadedWorkers(directory, self._cluster.plans(), python)

    async def _restart(self, names: list[str], python: str) -> None:
        """Stop the actors *names* gracefully and create them again from *python*, or from their own if it is empty."""
        async with self._restarting:
            self._registry.expect_restart(names)
            await self._cluster.stop_components(STOP_S_MAX, names)
            if python:
                self._installations = self._installations.with_moved(names, python)
            await self._in_ray_thread(partial(self._cluster.recreate, names))

    async def _adopt(self, python: str) -> None:
        """Make *python*, to which all components have moved, the installation of new ones."""
        self._installations = Installations(python)
        for unused in self._preloaded.keys() - {sys.executable, python}:
            self._preloaded.pop(unused).stop()
