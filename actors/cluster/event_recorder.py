"""Records the events of one host: its components' crashes and restarts, and what other processes report.

It runs on a thread of the supervisor or of the host's agent, because a process cannot record its own crash.
"""

from __future__ import annotations

import asyncio
import os
import socket
import threading
import time
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.host_requests import HostPaths
from flashblocks.actors.cluster.process_registry import OUT_OF_MEMORY, MemoryKills
from flashblocks.actors.cluster.ray_actor import actor_name_of, load_variables, read_pid_file, stop_marker_path
from flashblocks.actors.cluster.run_directory import ENDPOINTS_FILE, PID_FILES_DIRECTORY
from flashblocks.actors.component.chain_files import read_cluster_run_id
from flashblocks.actors.component.event_reports import EVENT_SOCKET, report_event
from flashblocks.actors.component.processes import is_alive, wait_for_exit
from flashblocks.tracing.context import set_run_name
from flashblocks.tracing.events import Event, Kind, record_event, set_event_listener
from flashblocks.tracing.stall_limit import StallLimit

if TYPE_CHECKING:
    from flashblocks.actors.cluster.event_announcer import EventAnnouncer
    from flashblocks.tracing.tracer import Tracer

POLL_S = 0.5
STOP_S_MAX = 1.5
REPORT_BYTES_MAX = 16 * 1024


@dataclass
class _Process:
    """The last process in which a component was serving."""

    pid: int
    ended_at: float | None = None
    is_planned: bool = False


class EventRecorder:
    """Records a host's events from `start` to `stop`.

    One recorder of a cluster, or else its controller, also watches the quorum. Any thread may set `watches_quorum`.
    """

    def __init__(self, host: HostPaths, *, watches_quorum: bool = False) -> None:
        self._host = host
        self.watches_quorum = watches_quorum
        self._thread = threading.Thread(target=self._run_thread, name="events", daemon=True)
        self._stopping = threading.Event()
        self._processes: dict[Path, _Process] = {}  # by pid file
        self._tasks: dict[Path, asyncio.Task[None]] = {}
        self._quorum_watch: asyncio.Task[None] | None = None
        self._memory_kills = MemoryKills()
        self._stalls = StallLimit()
        self._socket: socket.socket
        self._tracer: Tracer
        self._announcer: EventAnnouncer

    def start(self) -> None:
        """Start recording, unless `stop` has been called."""
        if not self._stopping.is_set():
            self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            path = self._host.run_dir / EVENT_SOCKET
            with suppress(OSError):  # crashes are recorded without it
                path.unlink(missing_ok=True)
                self._socket.bind(str(path))
            with suppress(OSError):  # one of these may crash while the thread still imports the tracer
                self._processes = {path: _Process(pid) for path, pid in self._read_serving().items() if is_alive(pid)}
            self._thread.start()

    def stop(self) -> None:
        """Stop recording, and wait a moment for the export."""
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join(STOP_S_MAX)

    def _run_thread(self) -> None:
        load_variables(self._host.run_dir)
        from flashblocks.actors.cluster.event_files import create_event_tracer

        set_run_name(read_cluster_run_id(self._host.data_dir))
        self._tracer = create_event_tracer(self._host.data_dir)
        with self._socket, closing(self._tracer):
            asyncio.run(self._run_and_announce())

    async def _run_and_announce(self) -> None:
        from flashblocks.actors.cluster.event_announcer import EventAnnouncer

        self._announcer = EventAnnouncer(self._host.run_dir / ENDPOINTS_FILE)
        loop = asyncio.get_running_loop()
        set_event_listener(lambda event: loop.call_soon_threadsafe(self._announcer.announce, event))
        try:
            await self._run()
        finally:
            set_event_listener(None)
            await self._announcer.close()

    async def _run(self) -> None:
        asyncio.get_running_loop().add_reader(self._socket, self._read_reports)
        for path, process in self._processes.items():
            self._tasks[path] = asyncio.create_task(self._record_exit(path, process))
        await asyncio.sleep(0)
        while not self._stopping.is_set():
            self._update_quorum_watch()
            self._memory_kills.poll()
            with suppress(OSError):  # the run directory is being removed
                self._read_pid_files()
            for stall in self._stalls.take(time.time()):
                record_event(self._tracer, stall)
            await asyncio.sleep(POLL_S)
        self._read_reports()

    def _update_quorum_watch(self) -> None:
        if self._quorum_watch is None and self.watches_quorum and self._tracer.enabled:
            from flashblocks.actors.cluster.quorum import QuorumWatch

            watch = QuorumWatch(self._host.run_dir / ENDPOINTS_FILE, partial(record_event, self._tracer))
            self._quorum_watch = asyncio.create_task(watch.run())
        elif self._quorum_watch is not None and not self.watches_quorum:
            self._quorum_watch.cancel()
            self._quorum_watch = None

    def _read_reports(self) -> None:
        with suppress(OSError, msgspec.DecodeError):
            while True:
                event = msgspec.json.decode(self._socket.recv(REPORT_BYTES_MAX, socket.MSG_DONTWAIT), type=Event)
                if event.traceparent:  # a component has recorded it
                    self._announcer.announce(event)
                elif event.kind is Kind.STALL:
                    self._stalls.add(event)
                else:
                    record_event(self._tracer, event)

    def _read_serving(self) -> dict[Path, int]:
        """Return the pids of the processes that serve, or did so until they ended, by pid file."""
        entries = os.scandir(self._host.run_dir / PID_FILES_DIRECTORY)
        paths = [Path(each) for each in entries if each.is_file() and not each.name.startswith(".")]
        return {path: found[0] for path in paths if (found := read_pid_file(path)) and found[1]}

    def _read_pid_files(self) -> None:
        """Watch each process that has begun to serve. The attempts that fail before that are part of one restart."""
        serving = self._read_serving()
        for path in self._processes.keys() - serving.keys():
            if self._processes[path].is_planned and not path.exists():  # its component was removed
                del self._processes[path]
        for path, pid in serving.items():
            last = self._processes.get(path)
            if last is not None and last.pid == pid:
                continue
            if last is not None and last.ended_at is None and not is_alive(last.pid):
                continue  # `_record_exit` has yet to find out whether that was a crash
            if last is not None:
                serving_at = path.stat().st_mtime
                detail = "planned" if last.is_planned else "after a crash"
                restart = Event(Kind.RESTART, actor_name_of(path), last.ended_at or serving_at, serving_at, detail)
                record_event(self._tracer, restart)
            self._processes[path] = _Process(pid)
            if last is not None or is_alive(pid):  # otherwise it ended before this recorder started
                self._tasks[path] = asyncio.create_task(self._record_exit(path, self._processes[path]))

    async def _record_exit(self, pid_file: Path, process: _Process) -> None:
        await wait_for_exit(process.pid)
        process.ended_at = now = time.time()
        with suppress(OSError):
            process.is_planned = stop_marker_path(pid_file).read_text() == str(process.pid)
        if not process.is_planned and not self._stopping.is_set():
            detail = OUT_OF_MEMORY if self._memory_kills.explains_exit() else f"process {process.pid} ended"
            record_event(self._tracer, Event(Kind.CRASH, actor_name_of(pid_file), now, now, detail))


def record_host_event(host: HostPaths, event: dict[str, Any]) -> None:
    """Pass an event of a command or of the controller to this host's recorder. Raise `ClusterError` without one."""
    if not report_event(host.run_dir, msgspec.convert(event, Event)):
        raise ClusterError("this host records no events at the moment")
