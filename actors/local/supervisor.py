"""The supervisor process of a single-machine cluster: starts, monitors and stops Ray and the actors.

    python -m flashblocks.actors.local.supervisor NAME LOCK_FD ALIVE_FD

`start` launches it through `reaper`. In the run directory it writes ``progress.jsonl`` (one event per line, for the
CLI) and ``endpoints.json`` (all addresses and pids, replaced atomically whenever a pid changes). It exits on SIGTERM,
or when its starter dies without detaching.

`Supervisor` orders the cluster's start, resizing and shutdown. `RayInstance` starts Ray, `RayHealth` follows Ray's
processes, and `ActorMonitor` follows the actors.
"""

import asyncio
import os
import signal
import sys
import time
from collections.abc import Awaitable, Coroutine, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.actors.cluster.endpoints import LocalRay, describe_endpoints
from flashblocks.actors.cluster.event_recorder import EventRecorder
from flashblocks.actors.cluster.generated_accounts import read_generated_accounts
from flashblocks.actors.cluster.host_requests import HostPaths
from flashblocks.actors.cluster.operator_config import OPERATOR_CONFIG_FILE, operator_config
from flashblocks.actors.cluster.plan import ComponentPlan, count_needed_for_first_block
from flashblocks.actors.cluster.preparation import watching_preparations
from flashblocks.actors.cluster.process_registry import MemoryKills, ProcessRegistry
from flashblocks.actors.cluster.progress import WARNING_EVENT, ProgressWriter
from flashblocks.actors.cluster.ray_environment import RAY_PROCESSES
from flashblocks.actors.cluster.ray_logs import LATEST_SESSION, ROTATION_VARIABLE, TRIM_INTERVAL_S, trim_ray_logs
from flashblocks.actors.cluster.reaper import find_descendants_by_name
from flashblocks.actors.cluster.requests import Handler
from flashblocks.actors.cluster.run_directory import ENDPOINTS_FILE, RunDirectory, clean_after_crash
from flashblocks.actors.cluster.size import ClusterSize, describe_resize, instances_of, not_in
from flashblocks.actors.cluster.storage import data_directory
from flashblocks.actors.cluster.storage.own_files import remove_instances
from flashblocks.actors.cluster.storage.stored_secrets import LocalSecrets
from flashblocks.actors.component.event_reports import report_event
from flashblocks.actors.component.host_health import with_host_problems
from flashblocks.actors.component.processes import is_alive, wait_for_exit
from flashblocks.actors.local.actor_monitor import ActorMonitor, log_exception
from flashblocks.actors.local.ray_health import RayHealth
from flashblocks.actors.local.ray_instance import RayInstance
from flashblocks.actors.local.request_server import RequestServer
from flashblocks.actors.local.rollout import LocalRollout
from flashblocks.actors.local.run_files import RunFileKeeper
from flashblocks.actors.local.scaling import resized_spec, store_spec
from flashblocks.actors.local.start import DETACH_MESSAGE, LaunchSpec
from flashblocks.execution.accounts import FundedAccount
from flashblocks.tracing.events import CLUSTER, Event, Kind
from flashblocks.wire.durable import write_file

STOP_COMPONENTS_S_MAX = 4.0
START_S_MAX = 180.0
WRITE_RETRY_S = 1.0
RUN_FILES_POLL_S = 1.0
FIRST_BATCH_S_MAX = 2.0
"""How long the remaining components wait for those that the first block needs.

The wait is bounded because an external binary that the operator starts by hand may take indefinitely.
"""
OTHER_CLUSTER_VARIABLES = ("RAY_ADDRESS", "RAY_AUTH_TOKEN")  # they would override this cluster's address and token
NEED_GENESIS_HASH = ("conductor", "op-node")


class Supervisor:
    """Runs one single-machine cluster from launch to shutdown."""

    def __init__(self, directory: RunDirectory, spec: LaunchSpec, alive: int) -> None:
        self._directory = directory
        self._spec = spec
        self._data_dir = Path(spec.data_dir)
        self._generated: tuple[FundedAccount, ...] = ()
        self._chain: dict[str, Any] = {}

        # The end of this process
        self._liveness_pipe = alive
        self._watchers: set[asyncio.Task[None]] = set()
        self._stopping = asyncio.Event()
        self._stop_reason = ""
        self._failed = False

        # What it tells the CLI
        self._progress = ProgressWriter(directory.progress, spec.command_at)
        self._endpoints_retry: asyncio.TimerHandle | None = None
        self._warnings: dict[str, str] = {}  # by subject

        # What it supervises
        memory_kills = MemoryKills()
        self._ray = RayInstance(directory, spec, self._progress)
        self._ray_health = RayHealth(self._ray, memory_kills, self._progress, self._warn)
        self._registry = ProcessRegistry(spec.plan)
        self._actors = ActorMonitor(
            self._ray,
            self._registry,
            memory_kills,
            directory.pid_dir,
            self._progress,
            self._start_watcher,
            on_new_pid=self._write_endpoints,
        )
        self._events = EventRecorder(HostPaths(self._data_dir, directory.path), watches_quorum=True)

        # The requests of operations
        self._resizing = asyncio.Lock()
        self._rollout: LocalRollout | None = None
        self._secrets = LocalSecrets(self._data_dir, lambda: self._spec.plan)
        self._request_server = RequestServer(directory, self._data_dir, self.requests)

    def requests(self) -> dict[str, Handler]:
        """Return the handlers of the requests that operations send, by name."""
        assert self._rollout is not None
        return {
            **self._rollout.requests(),
            **self._secrets.requests(),
            "size": self._size,
            "resize": self._resize,
        }

    async def run(self) -> int:
        """Run the cluster until it is stopped or fails, and return the exit status."""
        self._record_own_pid()
        self._install_stop_handlers()
        starting = asyncio.create_task(self._start())
        stopping = asyncio.create_task(self._stopping.wait())
        try:
            await asyncio.wait({starting, stopping}, return_when=asyncio.FIRST_COMPLETED)
            if starting.done():
                starting.result()
                await stopping
        except Exception as error:
            self._report_failure(error)
        starting.cancel()
        await self._shut_down()
        return 1 if self._failed else 0

    def _report_failure(self, error: BaseException) -> None:
        self._failed = True
        log_exception(error)  # first, because `up` reads the log when it gets the event
        self._progress.emit("failed", error=self._describe_failure(error))

    def _describe_failure(self, error: BaseException) -> str:
        """Return a human-readable reason for a failed start."""
        if not isinstance(error, TimeoutError):
            return str(error) or type(error).__name__
        silent = [each.actor_name for each in self._spec.plan if each.actor_name not in self._registry.serving]
        what = f"{', '.join(silent)} did not start serving" if self._ray.is_up else "Ray did not start"
        return with_host_problems(f"{what} within {START_S_MAX:.0f} s", self._data_dir, self._directory.path)

    def _record_own_pid(self) -> None:
        state = self._directory.read_state()
        if state is not None:
            updated = msgspec.structs.replace(state, supervisor_pid=os.getpid())
            write_file(self._directory.state, msgspec.json.encode(updated), durable=False)

    def _install_stop_handlers(self) -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            loop.add_signal_handler(number, self._stop, f"signal {number.name}")
        loop.add_reader(self._liveness_pipe, self._on_liveness_pipe)

    def _on_liveness_pipe(self) -> None:
        """Read the liveness pipe, and stop the cluster if the starter died without detaching."""
        message = os.read(self._liveness_pipe, len(DETACH_MESSAGE))
        asyncio.get_running_loop().remove_reader(self._liveness_pipe)
        if message != DETACH_MESSAGE:
            self._stop("the launching process exited")

    def _stop(self, reason: str) -> None:
        self._stop_reason = self._stop_reason or reason
        self._stopping.set()

    async def _start(self) -> None:
        """Start Ray and prepare the chain concurrently, then create the actors and wait until all are serving."""
        self._progress.emit("starting", components=len(self._spec.plan))
        async with (
            asyncio.timeout(START_S_MAX) as deadline,
            watching_preparations(self._data_dir, deadline, START_S_MAX, self._progress),
        ):
            _, plan = await asyncio.gather(self._ray.start(), self._prepare_chain())
            for pid, process in find_descendants_by_name(os.getpid(), RAY_PROCESSES).items():
                if is_alive(pid):  # skip zombies of an earlier attempt
                    self._start_watcher(self._report_exit(process, pid))
                    self._start_watcher(self._ray_health.watch_exit(process, pid))
                    self._start_watcher(self._ray_health.watch_stalls(process, pid))
            self._start_watcher(self._actors.recreate_missing(self._ray_health))
            self._start_watcher(self._actors.poll_memory_kills())
            first = count_needed_for_first_block(plan)
            first_batch = await self._actors.create(plan[:first])
            self._progress.emit("actors-created", actors=len(plan))
            await asyncio.wait([first_batch], timeout=FIRST_BATCH_S_MAX)
            await asyncio.gather(first_batch, await self._actors.create(plan[first:]))
        ray = self._ray
        if ray.preloaded is not None:
            ray.preloaded.mark_started()
        self._rollout = LocalRollout(self._directory, ray.cluster, ray.preloaded, ray.call, self._registry)
        await self._request_server.start()
        self._events.start()
        report_event(self._directory.path, Event(Kind.OPERATOR, CLUSTER, self._spec.command_at, time.time(), "up"))
        self._start_watcher(self._keep_run_files())
        self._start_watcher(self._trim_ray_logs())
        await asyncio.sleep(0)  # it protects the files before the cluster counts as ready
        self._progress.emit("ready")

    async def _report_exit(self, process: str, pid: int) -> None:
        await wait_for_exit(pid)
        now = time.time()
        report_event(self._directory.path, Event(Kind.CRASH, f"ray/{process}", now, now, f"process {pid} ended"))

    async def _prepare_chain(self) -> list[ComponentPlan]:
        """Prepare the data directory and return the plan with the genesis hash filled in."""
        if not self._spec.prepare_chain:
            return self._spec.plan
        now = int(time.time())
        self._chain = await asyncio.to_thread(
            data_directory.prepare_data_directory, self._data_dir, self._spec.options, now
        )
        self._generated = read_generated_accounts(self._data_dir)
        self._progress.emit("chain-prepared", **self._chain)
        for each in self._spec.plan:
            if command := each.settings.get("program", {}).get("awaited"):
                self._progress.emit("awaited", component=each.actor_name, command=command)
        return [_with_genesis_hash(each, self._chain["genesis_hash"]) for each in self._spec.plan]

    async def _size(self) -> Any:
        async with self._resizing:
            return msgspec.to_builtins(ClusterSize.of(self._spec.options))

    async def _resize(self, size: dict[str, int], dry_run: bool = False) -> dict[str, list[str]]:
        """Record the new *size*, from which the running components learn, and start or remove the others."""
        async with self._resizing:
            spec = resized_spec(self._spec, ClusterSize(**size))
            added, removed = not_in(spec.plan, self._spec.plan), not_in(self._spec.plan, spec.plan)
            if not dry_run:
                self._ray_health.check_resize(changes_actors=bool(added or removed))
                # An interrupted scale down may have left directories with these names.
                paths = HostPaths(self._data_dir, self._directory.path)
                await asyncio.to_thread(remove_instances, paths, instances_of(added))
                store_spec(self._directory, spec)
                self._spec = spec
                await self._remove_actors(removed)
                await self._actors.add([_with_genesis_hash(each, self._chain["genesis_hash"]) for each in added])
            return describe_resize(added, removed)

    async def _remove_actors(self, plan: Sequence[ComponentPlan]) -> None:
        names = [each.actor_name for each in plan]
        pids = [self._registry.pids[name] for name in names if name in self._registry.pids]
        self._registry.set_plan(self._spec.plan)
        self._actors.forget(names)
        self._write_endpoints()
        if names:
            await self._ray.cluster.stop_components(STOP_COMPONENTS_S_MAX, names)
            await self._ray.call(partial(self._ray.cluster.remove_actors, names))
            await self._run_shutdown_step(asyncio.gather(*map(wait_for_exit, pids)))
            paths = HostPaths(self._data_dir, self._directory.path)
            await asyncio.to_thread(remove_instances, paths, instances_of(plan))

    async def _keep_run_files(self) -> None:
        directory = self._directory
        text = f"a cleaner or another program deleted files in {directory.path}; the necessary ones were restored"
        if self._data_dir == directory.temporary_data:
            text += ", except any of the chain's own, which --data-dir would keep elsewhere"
        with closing(RunFileKeeper(directory)) as keeper:
            while True:
                with suppress(OSError):  # a full disk, or the cleaner is still at work
                    if keeper.restore():
                        self._write_endpoints()
                        self._warn("files", text)
                await asyncio.sleep(RUN_FILES_POLL_S)

    async def _trim_ray_logs(self) -> None:
        """Keep Ray's logs within the disk budget, unless the user has configured their rotation."""
        sessions = [] if ROTATION_VARIABLE in os.environ else [self._directory.ray / LATEST_SESSION]
        while True:
            await asyncio.sleep(TRIM_INTERVAL_S)
            trim_ray_logs(sessions, self._directory.supervisor_log)

    def _warn(self, subject: str, text: str) -> None:
        """Show *text* in a running ``up`` and in ``status``, where it replaces the last warning about *subject*."""
        self._warnings[subject] = text
        self._progress.emit(WARNING_EVENT, text=text)
        with suppress(OSError):
            write_file(self._directory.warnings, "\n".join(self._warnings.values()).encode(), durable=False)

    def _start_watcher(self, watcher: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(watcher)
        self._watchers.add(task)
        task.add_done_callback(self._on_watcher_done)
        return task

    def _on_watcher_done(self, task: asyncio.Task[None]) -> None:
        self._watchers.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._report_failure(error)
            self._stop("failed")

    def _write_endpoints(self) -> None:
        """Rewrite ``endpoints.json`` once every actor has a pid. On a full disk, retry until there is space."""
        if self._endpoints_retry is not None:
            self._endpoints_retry.cancel()
        if not self._registry.all_reported:
            return
        found = describe_endpoints(
            self._spec.options,
            self._spec.plan,
            pids=self._registry.pids,
            restarts=self._registry.restarts,
            data_dir=self._data_dir,
            chain=self._chain,
            generated=self._generated,
        )
        ray = LocalRay(self._ray.cluster.address, self._ray.cluster.dashboard_url)
        content = msgspec.structs.replace(found, ray=ray).encode()
        try:
            write_file(self._directory.endpoints, content, private=bool(self._generated), durable=False)
            write_file(self._data_dir / ENDPOINTS_FILE, content, private=bool(self._generated), durable=False)
            write_file(self._data_dir / OPERATOR_CONFIG_FILE, operator_config(found).encode(), durable=False)
        except OSError:
            self._endpoints_retry = asyncio.get_running_loop().call_later(WRITE_RETRY_S, self._write_endpoints)

    async def _shut_down(self) -> None:
        """Stop the components, then Ray. The reaper cleans up the rest after this process exits."""
        self._progress.emit("stopping", reason=self._stop_reason)
        await self._request_server.close()
        for task in list(self._watchers):
            task.cancel()
        if not self._failed:
            now = time.time()
            report_event(self._directory.path, Event(Kind.OPERATOR, CLUSTER, now, now, f"down, {self._stop_reason}"))
        await asyncio.to_thread(self._events.stop)
        if self._ray.needs_shutdown:
            await self._run_shutdown_step(self._ray.cluster.stop_components(STOP_COMPONENTS_S_MAX))
            await self._run_shutdown_step(self._ray.call(self._ray.cluster.shutdown))
        self._ray.stop_preloaded()
        if self._rollout is not None:
            self._rollout.stop()
        self._progress.emit("ended")

    async def _run_shutdown_step(self, step: Awaitable[Any]) -> None:
        """Run one shutdown step with a timeout, logging any failure so that the next step still runs."""
        try:
            async with asyncio.timeout(2 * STOP_COMPONENTS_S_MAX):
                await step
        except Exception as error:
            log_exception(error)


def _with_genesis_hash(plan: ComponentPlan, genesis_hash: str) -> ComponentPlan:
    if plan.component not in NEED_GENESIS_HASH:
        return plan
    return msgspec.structs.replace(plan, settings={**plan.settings, "genesis_hash": genesis_hash})


def main(arguments: list[str]) -> int:
    """Run the supervisor. *arguments* are NAME, LOCK_FD and ALIVE_FD."""
    name = arguments[0]
    lock = int(arguments[1])
    alive = int(arguments[2])
    for descriptor in (lock, alive):
        os.set_inheritable(descriptor, False)
    for variable in OTHER_CLUSTER_VARIABLES:
        os.environ.pop(variable, None)
    directory = RunDirectory(name)
    spec = msgspec.json.decode(directory.options.read_bytes(), type=LaunchSpec)
    reaper_pid = os.getppid()
    status = asyncio.run(Supervisor(directory, spec, alive).run())
    if os.getppid() != reaper_pid:
        os.close(lock)  # the reaper died, so clean up here
        clean_after_crash(directory)
    with suppress(OSError):
        sys.stdout.flush()
    os._exit(status)  # do not wait for Ray's threads


if __name__ == "__main__":
    main(sys.argv[1:])
