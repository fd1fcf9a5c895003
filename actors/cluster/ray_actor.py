"""The one Ray actor class: a worker process that hosts one component in a thread of its own.

Ray starts, places and restarts it; the component's sockets, timers and tasks live on the thread's own event loop and
never wait for Ray.  When the component fails, the process exits loudly and Ray starts it again.  A small file, the
actor's note, tells the supervisor the pid and whether the component serves.

While nothing occupies a worker's main thread, Ray wakes it 100 times a second: of all that a cluster at rest does, that
was a sixth.  So on one machine the main thread waits in `stay`.  Ray can then call nothing else, and a pipe beside the
notes tells the components when to end (`EndPipe`).
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import hashlib
import json
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

PROGRAM = "program"  # in the settings of a seat
STATUS_S_MAX = 1.0
STOP_S_MAX = 5.0
DELIVERY_POLL_S = 0.1
SHUTDOWN_PIPE = "end"  # beside the notes
RESTART_PAUSE_S = 1.0  # a component that cannot even start is not tried more often than this


class ComponentActor:
    """Hosts one component; made a Ray actor by `flashblocks.actors.cluster.ray_cluster`.

    The constructor returns at once and never raises: Ray gives an actor whose constructor failed up for good.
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
        self._component: Any = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stopping: asyncio.Event | None = None
        if PROGRAM not in settings:  # a seat's process is its program's: it is noted when there is one
            self._write_pid_file()
        threading.Thread(target=self._run_thread, name=component, daemon=True).start()

    def info(self) -> dict[str, Any]:
        """``{pid, serving, settings, status}``: settings as a digest, status None where there is none (yet)."""
        return {
            "pid": os.getpid(),
            "serving": self._started.is_set(),
            "settings": settings_digest(self._settings),
            "status": self._status(),
        }

    def stop(self) -> bool:
        """End the component cleanly; whether it ended in time."""
        if self._loop is not None and self._stopping is not None:
            self._loop.call_soon_threadsafe(self._stopping.set)
        return self._stopped.wait(STOP_S_MAX)

    def block_until_stopped(self) -> None:
        """Occupy the calling thread until the component has ended."""
        self._stopped.wait()

    def _write_pid_file(self) -> None:
        """Tell the supervisor who we are; it learns it two seconds sooner than by a call after a restart."""
        pid = getattr(self._component, "pid", None) or os.getpid()
        self._write_atomically(self._pid_file, format_pid_file(pid, self._started.is_set()))

    def _write_atomically(self, path: Path, text: str) -> None:
        temporary = path.with_name(f".{path.name}.{os.getpid()}")
        try:
            temporary.write_text(text)
            os.replace(temporary, path)
        except OSError:
            pass  # the run directory is being removed: so are we

    def _status(self) -> dict[str, Any] | None:
        if not self._started.is_set() or self._loop is None:
            return None
        try:
            return asyncio.run_coroutine_threadsafe(_status_of(self._component), self._loop).result(STATUS_S_MAX)
        except (TimeoutError, RuntimeError):
            return None

    def _run_thread(self) -> None:
        # On a host that is back its files may have to be delivered again, and Ray may be quicker.
        while self._wait_for and not os.path.exists(self._wait_for):
            time.sleep(DELIVERY_POLL_S)
        skip_unneeded_imports()
        from flashblocks.actors.component.fault_points import install_fault_hooks
        from flashblocks.actors.component.open_files import raise_open_files_limit
        from flashblocks.actors.component.process import display_name
        from flashblocks.tracing.logs import forward_standard_library, get_logger

        install_fault_hooks()
        raise_open_files_limit()
        group = int(self._settings.get("group", 0))
        name = display_name(self._component_name)
        log = get_logger(name, group, log_dir=Path(self._log_dir), level=self._log_level)
        forward_standard_library(log)
        try:
            asyncio.run(
                _host_component(
                    lambda: self._create_component(log),
                    lambda: self._on_started(log),
                    self._pid_file.with_name(SHUTDOWN_PIPE),
                )
            )
        except BaseException as error:
            if not self._started.is_set():
                self._write_atomically(start_error_path(self._pid_file), str(error) if str(error) else repr(error))
            log.error("the component failed; its process ends and is started again", exc_info=True, pid=os.getpid())
            if not self._started.is_set():
                time.sleep(RESTART_PAUSE_S)
            os._exit(1)
        log.info("ended", pid=os.getpid())
        self._stopped.set()

    def _create_component(self, log: Any) -> tuple[Any, asyncio.Event]:
        from flashblocks.actors.component.process import create_component

        self._loop, self._stopping = asyncio.get_running_loop(), asyncio.Event()
        self._component = create_component(self._component_name, self._settings, log)
        return self._component, self._stopping

    def _on_started(self, log: Any) -> None:
        # What is alive now (modules, Ray) stays: without this every full collection would walk it again.
        gc.collect()
        gc.freeze()
        self._started.set()
        self._write_pid_file()
        log.info("serving", pid=os.getpid(), cpu_s=round(time.process_time(), 3))


# Coroutines stand outside of the class: one method that is one, and Ray calls all of them on a loop of its own.


async def _host_component(
    create: Callable[[], tuple[Any, asyncio.Event]], on_started: Callable[[], None], shutdown_pipe: Path
) -> None:
    from flashblocks.actors.component.process import run_until_stopped

    component, stopping = create()
    with watch_shutdown_pipe(shutdown_pipe, stopping.set):
        await run_until_stopped(component, stopping, on_started)


async def _status_of(component: Any) -> dict[str, Any]:
    found: dict[str, Any] = component.status()
    return found


class ShutdownPipe:
    """Held open by the supervisor: when it closes it, every component that `told_of_the_end` watches ends cleanly."""

    def __init__(self, pid_dir: Path) -> None:
        path = pid_dir / SHUTDOWN_PIPE
        path.unlink(missing_ok=True)  # an earlier try's
        os.mkfifo(path, 0o600)
        self._descriptor: int | None = os.open(path, os.O_RDWR)  # for writing only it would wait for a reader

    def close(self) -> None:
        """Have the components end; idempotent."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None


@contextlib.contextmanager
def watch_shutdown_pipe(pipe: Path, on_shutdown: Callable[[], None]) -> Iterator[None]:
    """Call *on_end*, on the running loop, when the other end of *pipe* is closed; without a pipe never."""
    if not pipe.exists():
        yield
        return
    loop = asyncio.get_running_loop()
    descriptor = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)

    def read() -> None:
        loop.remove_reader(descriptor)
        on_shutdown()

    loop.add_reader(descriptor, read)
    try:
        yield
    finally:
        loop.remove_reader(descriptor)
        os.close(descriptor)


def settings_digest(settings: dict[str, Any]) -> str:
    """Tells whether a running actor has the settings it should have."""
    return hashlib.sha256(json.dumps(settings, sort_keys=True, default=str).encode()).hexdigest()


def format_pid_file(pid: int, serving: bool) -> str:
    """What an actor notes about itself: its pid, and whether its component serves."""
    return f"{pid} {'serving' if serving else 'starting'}"


def start_error_path(pid_file: Path) -> Path:
    """Where an actor says why its component cannot start."""
    return pid_file.with_name(f"{pid_file.name}.why")


def read_pid_file(path: Path) -> tuple[int, bool] | None:
    """The (pid, serving) an actor noted, None when there is no note yet."""
    try:
        pid, state = path.read_text().split()
    except (OSError, ValueError):
        return None
    return int(pid), state == "serving"


def skip_unneeded_imports() -> None:
    """Keep structlog from importing rich for coloured tracebacks nobody sees here: 0.1 s in each of 29 workers."""
    sys.modules.setdefault("rich", None)  # type: ignore[arg-type]
