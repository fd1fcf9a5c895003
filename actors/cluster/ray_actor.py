"""The Ray actor that hosts one component, on its own thread in a worker process.

Ray starts, places and restarts the actor. The component's sockets, timers and tasks run on the thread's own event loop
and never wait for Ray. If the component fails, the process logs the error and exits, and Ray restarts it. The actor's
pid file tells the supervisor its pid and whether the component is serving.

Ray wakes an idle worker's main thread 100 times a second, which would be a sixth of an idle cluster's CPU time. On a
single machine the main thread therefore sleeps in `serve`. Ray cannot call any other method meanwhile, so a named pipe
next to the pid files wakes it when a user asks for Ray access, or when the cluster stops (`wake_actors`).
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import select
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from flashblocks.actors.cluster.reaper import identify_process
from flashblocks.wire.durable import write_file

if TYPE_CHECKING:
    from flashblocks.tracing.logs import Logger

PROGRAM = "program"  # the settings key that marks an external binary
STATUS_S_MAX = 1.0
STOP_S_MAX = 5.0
DELIVERY_POLL_S = 0.1
WAKE_PIPE = "wake"  # file name, in the directory of the pid files
VARIABLES_FILE = "variables.json"
"""Environment variables for the components, in the run directory. Ray would show them in its logs and in ``ps``."""
PID_FILE_RETRY_S = 1.0
RESTART_PAUSE_S = 1.0  # minimum interval between attempts to start a component that fails at startup


class ComponentActor:
    """Hosts one component. Ray runs a subclass that is named after the component (`actor_class`).

    The constructor returns immediately and never raises, because Ray does not restart an actor whose constructor
    failed.
    """

    def __init__(
        self,
        component: str,
        settings: dict[str, Any],
        log_dir: str,
        log_level: str,
        pid_file: str,
        wait_for: str = "",
    ) -> None:
        self._component_name = component
        self._pid_file = Path(pid_file)
        self._settings = settings
        self._log_dir = log_dir
        self._log_level = log_level
        self._wait_for = wait_for
        self._started = threading.Event()
        self._stopped = threading.Event()
        self._pid_file_lock = threading.Lock()
        self._component: Any = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stopping: asyncio.Event | None = None
        if PROGRAM not in settings:  # for an external binary, the pid file is written once its process exists
            self._write_pid_file()
        else:
            self._write_atomically(worker_pid_path(self._pid_file), str(os.getpid()))
        threading.Thread(target=self._run_thread, name=component, daemon=True).start()

    def info(self) -> dict[str, Any]:
        """Return ``{pid, serving, settings, status}``. `settings` is a digest; `status` is None if unavailable."""
        return {
            "pid": os.getpid(),
            "serving": self._started.is_set(),
            "settings": settings_digest(self._settings),
            "status": self.status(),
        }

    def status(self) -> dict[str, Any] | None:
        """Return the component's status, or None if it is starting or does not respond within `STATUS_S_MAX`."""
        if not self._started.is_set() or self._loop is None:
            return None
        try:
            return asyncio.run_coroutine_threadsafe(_status_of(self._component), self._loop).result(STATUS_S_MAX)
        except TimeoutError, RuntimeError:
            return None

    def request(self, name: str, arguments: dict[str, Any]) -> tuple[Any, str]:
        """Run one of the component's `requests`, which only the controller has, and return (result, error)."""
        if not self._started.is_set() or self._loop is None:
            return None, "the cluster controller is starting; try again in a moment"
        return asyncio.run_coroutine_threadsafe(_respond(self._component, name, arguments), self._loop).result()

    def stop(self) -> bool:
        """Stop the component gracefully and return whether it stopped within `STOP_S_MAX`."""
        mark_planned_stop(self._pid_file, getattr(self._component, "pid", None) or os.getpid())
        if self._loop is not None and self._stopping is not None:
            self._loop.call_soon_threadsafe(self._stopping.set)
        return self._stopped.wait(STOP_S_MAX)

    def serve(self) -> None:
        """Sleep while the component serves, until `wake_actors` is called. Return at once if it was called before."""
        pipe = self._pid_file.with_name(WAKE_PIPE)
        try:
            descriptor = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
        except FileNotFoundError:
            return
        if pipe.exists():  # otherwise the writer came and went during `open`
            hangup = select.poll()
            hangup.register(descriptor)
            hangup.poll()
        os.close(descriptor)

    def _write_pid_file(self) -> None:
        """Publish the pid and serving state. After a restart this is two seconds faster than a Ray call."""
        with self._pid_file_lock:
            pid = getattr(self._component, "pid", None) or os.getpid()
            try:
                write_file(self._pid_file, format_pid_file(pid, self._started.is_set()).encode(), durable=False)
            except FileNotFoundError:
                pass  # the run directory is being removed, so the cluster is shutting down
            except OSError:  # a full disk; until the file is written, nothing knows of this process
                retry = threading.Timer(PID_FILE_RETRY_S, self._write_pid_file)
                retry.daemon = True
                retry.start()

    def _write_atomically(self, path: Path, text: str) -> None:
        # In a rollout, Ray loads the previous release's actor class, which refers to every method here by name.
        with suppress(OSError):
            write_file(path, text.encode(), durable=False)

    def _run_thread(self) -> None:
        # After a host reboots, Ray may restart the actor before the host's files have been delivered again.
        while self._wait_for and not os.path.exists(self._wait_for):
            time.sleep(DELIVERY_POLL_S)
        load_variables(self._pid_file.parent.parent)
        skip_unneeded_imports()
        from flashblocks.actors.cluster.spec_file import read_cluster_hosts
        from flashblocks.actors.component.fault_points import adopt_host_directory
        from flashblocks.actors.component.fault_times import set_own_group
        from flashblocks.actors.component.process import create_runner, set_up_process
        from flashblocks.http_proxy import add_cluster_hosts
        from flashblocks.tracing.disk_budget import share_budget_with_cluster
        from flashblocks.tracing.log_sinks import flush_logs

        add_cluster_hosts(read_cluster_hosts(self._pid_file.parent.parent))
        share_budget_with_cluster(Path(self._log_dir).parent)
        adopt_host_directory(self._pid_file.parent.parent)
        set_own_group(self._pid_file.parent.parent, self._pid_file.stem)
        values = {"log_level": self._log_level, **self._settings}
        log = set_up_process(self._component_name, values, Path(self._log_dir), stderr=False)
        if "uvloop" in sys.modules:  # Ray uses it if it is installed, but a component needs asyncio's own loop
            asyncio.set_event_loop_policy(None)
        runner = create_runner(log)  # not closed after a failure, because that would wait for any hung thread
        try:
            runner.run(_host_component(lambda: self._create_component(log), lambda: self._on_started(log)))
        except BaseException as error:
            reason = str(error) or repr(error)
            is_new = reason != read_start_error(self._pid_file)  # a start may fail in the same way for days
            if not self._started.is_set():
                self._write_atomically(start_error_path(self._pid_file), reason)
            log.error(
                "component failed; exiting so that Ray restarts it", error=reason, exc_info=is_new, pid=os.getpid()
            )
            if not self._started.is_set():
                time.sleep(RESTART_PAUSE_S)
            flush_logs()
            os._exit(1)
        runner.close()
        log.info("ended", pid=os.getpid())
        flush_logs()
        self._stopped.set()

    def _create_component(self, log: Logger) -> tuple[Any, asyncio.Event]:
        from flashblocks.actors.component.address_updates import SETTINGS_FILE, AddressWatcher

        self._loop, self._stopping = asyncio.get_running_loop(), asyncio.Event()
        current_settings = self._pid_file.parent.with_name(SETTINGS_FILE)
        self._component = AddressWatcher(self._component_name, self._settings, current_settings, log)
        return self._component, self._stopping

    def _on_started(self, log: Logger) -> None:
        from flashblocks.actors.component.event_reports import report_event, watch_stalls
        from flashblocks.actors.component.process import finish_startup
        from flashblocks.tracing.events import set_event_listener

        finish_startup(log)
        report = partial(report_event, self._pid_file.parent.parent)
        watch_stalls(actor_name_of(self._pid_file), report)
        set_event_listener(report)
        self._started.set()
        start_error_path(self._pid_file).unlink(missing_ok=True)
        self._write_pid_file()


# These coroutines are not methods: Ray would make a class with any coroutine method an asyncio actor.


async def _host_component(create: Callable[[], tuple[Any, asyncio.Event]], on_started: Callable[[], None]) -> None:
    from flashblocks.actors.component.process import run_until_stopped

    component, stopping = create()
    await run_until_stopped(component, stopping, on_started)


async def _status_of(component: Any) -> dict[str, Any]:
    found: dict[str, Any] = component.status()
    return found


async def _respond(watcher: Any, name: str, arguments: dict[str, Any]) -> tuple[Any, str]:
    from flashblocks.actors.cluster.requests import dispatch, respond

    return await respond(dispatch(watcher.component.requests(), name, arguments))


def actor_class(component: str) -> type[ComponentActor]:
    """Return a subclass with the name that Ray and ``ps`` show for *component*, such as ``OpNode`` for op-node."""
    words = component.rpartition(":")[2].split("-")
    return type("".join(word[0].upper() + word[1:] for word in words), (ComponentActor,), {})


def create_wake_pipe(pid_dir: Path) -> None:
    """Make the actors of *pid_dir* sleep in `ComponentActor.serve`."""
    os.mkfifo(pid_dir / WAKE_PIPE, 0o600)


def wake_actors(pid_dir: Path) -> bool:
    """End `ComponentActor.serve` in the current and future actors of *pid_dir*, so that they respond to Ray calls.

    Return whether they were asleep.
    """
    pipe = pid_dir / WAKE_PIPE
    try:
        descriptor = os.open(pipe, os.O_RDWR)  # opening write-only would block until there is a reader
    except FileNotFoundError:
        return False
    pipe.unlink(missing_ok=True)
    os.close(descriptor)
    return True


def settings_digest(settings: dict[str, Any]) -> str:
    """Return a hash of *settings*, used to detect actors that run with outdated settings."""
    return hashlib.sha256(json.dumps(settings, sort_keys=True, default=str).encode()).hexdigest()


def format_pid_file(pid: int, serving: bool) -> str:
    """Return the content of an actor's pid file: the pid, whether the component is serving, and the identity."""
    return f"{pid} {'serving' if serving else 'starting'} {identify_process(pid)}"


def worker_pid_path(pid_file: Path) -> Path:
    """Return the path of the file with the pid of an external binary's parent, by which a partition finds it."""
    return pid_file.with_name(f"{pid_file.name}.worker")


def actor_name_of(pid_file: Path) -> str:
    """Return the name of the actor that writes a pid file."""
    return pid_file.name.replace(".", "/")


def stop_marker_path(pid_file: Path) -> Path:
    """Return the path of the file with the pid of the actor's last process that was asked to stop."""
    return pid_file.with_name(f".{pid_file.name}.stopped")


def mark_planned_stop(pid_file: Path, pid: int) -> None:
    """Note that an actor's process is being asked to stop, so that its exit is not recorded as a crash."""
    with suppress(OSError):
        write_file(stop_marker_path(pid_file), str(pid).encode(), durable=False)


def load_variables(run_dir: Path) -> None:
    """Add the cluster's variables to this process's environment, if the run directory has any."""
    with suppress(FileNotFoundError):
        os.environ.update(json.loads((run_dir / VARIABLES_FILE).read_bytes()))


def start_error_path(pid_file: Path) -> Path:
    """Return the path of the file in which an actor records why its component failed to start."""
    return pid_file.with_name(f"{pid_file.name}.why")


def read_start_error(pid_file: Path) -> str:
    """Return why an actor's component last failed to start, or an empty string if it has started since."""
    try:
        return start_error_path(pid_file).read_text()
    except OSError:
        return ""


def read_pid_file(path: Path) -> tuple[int, bool] | None:
    """Return (pid, serving) from an actor's pid file, or None if the file is missing or malformed."""
    try:
        pid, state, *_ = path.read_text().split()
        return int(pid), state == "serving"
    except OSError, ValueError:
        return None


def identify_component(pid_dir: Path, pid: int) -> str:
    """Return the identity of the process *pid* if a pid file in *pid_dir* records it, or else that of no process.

    A pid file and ``endpoints.json`` keep a dead component's pid, which another program may have by now.
    """
    identity = identify_process(pid)
    try:
        find_pid_file(pid_dir, identity)
    except LookupError:
        return f"{pid}:"
    return identity


@lru_cache  # faults poll their victims; an exception is not cached
def find_pid_file(pid_dir: Path, identity: str) -> Path:
    """Return the pid file that records a process. Raise `LookupError` if there is none."""
    for path in pid_dir.glob("[!.]*.*"):  # not the wake pipe, which would block
        with suppress(OSError):
            if identity in path.read_text().split():
                return path
    raise LookupError(identity)


def skip_unneeded_imports() -> None:
    """Stop structlog from importing rich for unused coloured tracebacks; saves 0.1 s in each of 29 workers."""
    sys.modules.setdefault("rich", None)  # type: ignore[arg-type]
