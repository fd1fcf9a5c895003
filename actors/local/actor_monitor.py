"""The life cycle of each actor of a single-machine cluster, as its pid file and its process show it."""

import asyncio
import itertools
import traceback
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any

from flashblocks.actors.cluster.plan import ComponentPlan
from flashblocks.actors.cluster.process_registry import OUT_OF_MEMORY, MemoryKills, ProcessRegistry
from flashblocks.actors.cluster.progress import ProgressWriter
from flashblocks.actors.cluster.ray_actor import read_pid_file, read_start_error, start_error_path
from flashblocks.actors.component.processes import wait_for_exit
from flashblocks.actors.local.ray_health import RayHealth
from flashblocks.actors.local.ray_instance import RayInstance

PID_FILE_POLL_S = 0.05
MEMORY_KILLS_POLL_S = 1.0
MISSING_ACTORS_POLL_S = 0.5
START_TRIES_MAX = 3


class ActorState(Enum):
    """Whether an actor has a process. The registry says whether that process is serving."""

    REQUESTED = auto()
    """Ray was asked to create the actor, and its first process has yet to appear."""
    RUNNING = auto()
    MISSING = auto()
    """Its process has exited, or its creation failed. Unless Ray restarts it, the monitor creates it again."""


@dataclass
class _Actor:
    name: str
    pid_file: Path
    state: ActorState = ActorState.REQUESTED
    started: asyncio.Event = field(default_factory=asyncio.Event)
    """Set once the cluster's start no longer waits for this actor. Until then, repeated failures end the cluster."""
    watcher: asyncio.Task[None] = field(init=False)


class ActorMonitor:
    """Creates actors, records their processes in *registry*, and replaces the actors that Ray does not restart.

    Args:
        start_watcher: Runs a task whose failure ends the cluster.
        on_new_pid: Called after the registry has got a new pid.
    """

    def __init__(
        self,
        ray: RayInstance,
        registry: ProcessRegistry,
        memory_kills: MemoryKills,
        pid_dir: Path,
        progress: ProgressWriter,
        start_watcher: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
        on_new_pid: Callable[[], None],
    ) -> None:
        self._ray = ray
        self._registry = registry
        self._memory_kills = memory_kills
        self._pid_dir = pid_dir
        self._progress = progress
        self._start_watcher = start_watcher
        self._on_new_pid = on_new_pid
        self._actors: dict[str, _Actor] = {}  # by name
        self._some_missing = asyncio.Event()

    async def create(self, plan: Sequence[ComponentPlan]) -> asyncio.Future[Any]:
        """Create actors of a starting cluster. Return a future that completes when all of them are serving."""
        if plan:
            await self._ray.call(partial(self._ray.cluster.create_actors, plan))
        return asyncio.gather(*(self._register(each).started.wait() for each in plan))

    async def add(self, plan: Sequence[ComponentPlan]) -> None:
        """Create actors of a running cluster. One that cannot start is restarted like one that crashed."""
        added = [self._register(each) for each in plan]
        for actor in added:
            actor.started.set()
        try:
            await self._ray.call(partial(self._ray.cluster.create_actors, plan))
        except Exception:  # Ray stalls, for example. The size is stored, so the actors are created once Ray responds.
            for actor in added:
                if actor.state is ActorState.REQUESTED:
                    self._mark_missing(actor)
            raise

    def forget(self, names: Iterable[str]) -> None:
        """Stop watching these actors, so that they can be removed for good."""
        for name in names:
            self._actors.pop(name).watcher.cancel()

    async def recreate_missing(self, health: RayHealth) -> None:
        """Recreate the actors that Ray does not restart, which are those that `ray.kill` removed.

        The check repeats while any actor has no process, because an actor can also be killed while it restarts.
        """
        while await self._some_missing.wait():
            await asyncio.sleep(MISSING_ACTORS_POLL_S)  # also leaves the processor to a failover
            if health.is_gcs_lost:
                return
            missing = {name for name, actor in self._actors.items() if actor.state is ActorState.MISSING}
            if not missing:
                self._some_missing.clear()
                continue
            try:
                await self._ray.call(partial(self._ray.cluster.recreate_missing, missing))
            except Exception as error:  # a failed Ray call must not stop the chain
                log_exception(error)

    async def poll_memory_kills(self) -> None:
        """Note the kernel's kills as they happen, so that an old one is not blamed for a later exit."""
        while True:
            await asyncio.sleep(MEMORY_KILLS_POLL_S)
            self._memory_kills.poll()

    def _register(self, plan: ComponentPlan) -> _Actor:
        actor = self._actors[plan.actor_name] = _Actor(plan.actor_name, self._pid_dir / plan.pid_file_name)
        actor.watcher = self._start_watcher(self._watch(actor))
        return actor

    def _mark_missing(self, actor: _Actor) -> None:
        actor.state = ActorState.MISSING
        self._some_missing.set()

    async def _watch(self, actor: _Actor) -> None:
        """Follow one actor across restarts: wait for a new pid file, and then for that process to exit."""
        killed_for_memory: list[int] = []
        for tries in itertools.count(1):
            pid = await self._wait_for_new_pid(actor)
            actor.state = ActorState.RUNNING
            self._registry.record(actor.name, pid, killed_for_memory=killed_for_memory)
            self._on_new_pid()
            reporting = asyncio.create_task(self._report_when_serving(actor, pid))
            try:
                await wait_for_exit(pid)
            finally:
                reporting.cancel()
            self._mark_missing(actor)
            self._registry.record(actor.name, pid)  # `endpoints.json` keeps the pid until there is another
            killed_for_memory = [pid] if self._memory_kills.explains_exit() else []
            is_starting = not actor.started.is_set()
            reason = read_start_error(actor.pid_file) if is_starting else ""
            reason = OUT_OF_MEMORY if killed_for_memory else reason
            self._progress.emit("component-ended", component=actor.name, pid=pid, restarts=tries, why=reason)
            if reason and is_starting and tries >= START_TRIES_MAX:
                raise RuntimeError(f"{actor.name} cannot start: {reason}")

    async def _wait_for_new_pid(self, actor: _Actor) -> int:
        """Wait until the actor's pid file holds a new pid, and return it."""
        last = self._registry.pids.get(actor.name)
        error_path = start_error_path(actor.pid_file)
        while (found := read_pid_file(actor.pid_file)) is None or found[0] == last:
            if actor.state is ActorState.REQUESTED and not actor.started.is_set() and error_path.exists():
                raise RuntimeError(f"{actor.name} cannot start: {error_path.read_text()}")
            await asyncio.sleep(PID_FILE_POLL_S)
        return found[0]

    async def _report_when_serving(self, actor: _Actor, pid: int) -> None:
        while read_pid_file(actor.pid_file) != (pid, True):  # noqa: ASYNC110
            await asyncio.sleep(PID_FILE_POLL_S)
        actor.started.set()
        self._registry.record(actor.name, pid, serving=True)
        self._progress.emit("component-up", component=actor.name, pid=pid)


def log_exception(error: BaseException) -> None:
    """Write the traceback of *error* to the supervisor's log."""
    with suppress(OSError):  # the log's disk is full
        traceback.print_exception(error)
