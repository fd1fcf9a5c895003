"""The life cycle of a single-machine cluster's Ray: its start with retries, the thread for its calls, and its end."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING

from flashblocks.actors.cluster.plan import count_needed_for_first_block
from flashblocks.actors.cluster.progress import ProgressWriter
from flashblocks.actors.cluster.ray_actor import create_wake_pipe
from flashblocks.actors.cluster.reaper import descendants, signal_found
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.component.host_health import describe_host_problems
from flashblocks.actors.component.processes import EXIT_POLL_S, is_alive
from flashblocks.actors.local.fast_start.preloaded_workers import PreloadedWorkers
from flashblocks.actors.local.start import LaunchSpec

if TYPE_CHECKING:
    from flashblocks.actors.local.ray_cluster import LocalRayCluster

RAY_TRIES_MAX = 3
PATCH_ERRORS = (AttributeError, ImportError, LookupError, TypeError, ValueError)  # Ray's internals have changed


class RayInstance:
    """Starts the private Ray instance of the cluster in *spec*, and runs the calls to it."""

    def __init__(self, directory: RunDirectory, spec: LaunchSpec, progress: ProgressWriter) -> None:
        self._directory = directory
        self._spec = spec
        self._progress = progress
        # Ray's processes die with the thread that started them, so a single long-lived thread makes all Ray calls.
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="ray")
        self._cluster: LocalRayCluster | None = None
        self.preloaded: PreloadedWorkers | None = None
        """The worker server of the fast start, or None with unmodified Ray."""
        self.is_up = False

    @property
    def needs_shutdown(self) -> bool:
        """Whether a start was attempted. Even a failed one may have left processes."""
        return self._cluster is not None

    @property
    def cluster(self) -> LocalRayCluster:
        """The calls to Ray. Pass those that block to `call`."""
        assert self._cluster is not None, "Ray was not started"
        return self._cluster

    async def call(self, function: Callable[[], None]) -> None:
        """Run *function* on Ray's thread."""
        await asyncio.get_running_loop().run_in_executor(self._thread, function)

    async def start(self) -> None:
        """Start Ray, retrying because its fixed 30 s startup timeout can expire on a busy machine.

        A newer Ray may fail with the patches of the fast start, so the next attempt uses unmodified Ray. If overload
        explains the failure, only the last attempt does, because unmodified Ray needs far more CPU time.
        """
        self._directory.pid_dir.mkdir()
        fast = not self._spec.options.dashboard
        if fast:
            create_wake_pipe(self._directory.pid_dir)
        for attempt in range(1, RAY_TRIES_MAX + 1):
            before = set(descendants(os.getpid()))
            if fast:
                self.preloaded = PreloadedWorkers(self._directory.path, self._spec.plan)
            try:
                await self.call(self._start_once)
                break
            except Exception as error:
                if attempt == RAY_TRIES_MAX:
                    raise
                may_be_overload = not isinstance(error, PATCH_ERRORS) and bool(describe_host_problems())
                fast = fast and may_be_overload and attempt + 1 < RAY_TRIES_MAX
                self._progress.emit("ray-again", error=str(error), unmodified=not fast)
                await _kill_descendants(except_for=before)
                self.stop_preloaded()
        self.is_up = True
        self._progress.emit("ray-up")

    def _start_once(self) -> None:
        from flashblocks.actors.local.ray_cluster import LocalRayCluster  # importing Ray is slow

        directory, options = self._directory, self._spec.options
        self._cluster = LocalRayCluster(directory.ray, directory.pid_dir, Path(self._spec.data_dir), options.log_level)
        workers = count_needed_for_first_block(self._spec.plan)
        if self.preloaded is None:
            self._cluster.start(workers, dashboard=options.dashboard, standard_port=options.is_default)
            return
        with self.preloaded.as_interpreter():
            self._cluster.start_fast(workers)

    def stop_preloaded(self) -> None:
        """Stop the worker server, if there is one."""
        if self.preloaded is not None:
            self.preloaded.stop()
            self.preloaded = None


async def _kill_descendants(except_for: set[int]) -> None:
    pids = signal_found(lambda: set(descendants(os.getpid())) - except_for, signal.SIGKILL)
    while any(map(is_alive, pids)):  # noqa: ASYNC110
        await asyncio.sleep(EXIT_POLL_S)
