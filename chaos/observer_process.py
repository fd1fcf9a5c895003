"""The process in which the observers and the load run, so that a test's stalls and mocks do not affect them.

    python -P -m flashblocks.chaos.observer_process

It reads a `Plan` from stdin, then any `ScheduledLift`, and appends history events to stdout. That is a file, which
unlike a pipe never makes it wait for its parent. It has a session of its own, out of reach of Ctrl-C and Ctrl-Z, and
ends when its parent does.
"""

import asyncio
import os
import site
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Coroutine
from contextlib import ExitStack, suppress
from typing import IO, Any

import msgspec

from flashblocks.actors.cluster.endpoints import Endpoints
from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.cluster.undo import run_call
from flashblocks.actors.component.start_directory import ROOT, own_python, with_absolute_paths
from flashblocks.actors.hosts.signalling import connect_to_hosts, connected_cluster
from flashblocks.chaos.clients.load import LoadError, drill_load
from flashblocks.chaos.clients.rpc_observer import RpcObserver
from flashblocks.chaos.clients.subscribers import Subscriber
from flashblocks.chaos.history import FaultLifted, HistoryEvent

PARENT_POLL_S = 0.1
LIFT_GRACE_S = 0.05
"""How long the parent has to lift a fault itself."""
MESSAGE_BYTES_MAX = 2**24
LOAD_ERROR_STATUS = 3

_EVENTS = msgspec.json.Decoder(HistoryEvent)


class Plan(msgspec.Struct, frozen=True):
    """What to observe, and the load to send from the accounts of `endpoints`."""

    endpoints: Endpoints
    public_urls: dict[str, str]
    """By each rpc-node's own URL."""
    tps: float
    parent_pid: int = msgspec.field(default_factory=os.getpid)
    remote_cluster: str = msgspec.field(default_factory=connected_cluster)
    """The cluster's name, if the parent signals its processes on other hosts."""

    def proxy_sources(self) -> dict[str, tuple[str, bool]]:
        """Return each proxy subscriber's URL, and whether it reads binary frames instead of JSON, by its name."""
        return {
            f"proxy-{number} {kind}": (f"{url}?announce=true", kind == "frames")
            for number, url in enumerate(self.endpoints.stream)
            for kind in ("text", "frames")
        }

    def conductor_sources(self) -> dict[str, str]:
        """Return each conductor's stream by the name of its subscriber."""
        return {f"{group.name}/conductor": group.conductor.ws for group in self.endpoints.groups}


class ScheduledLift(msgspec.Struct, frozen=True):
    """The end of fault `run` at the Unix time `at`, by an `Undo.armed_call`. Without a call, it cancels the last."""

    run: int
    call: str = ""
    at: float = 0.0
    in_effect_since: float = 0.0


class ObserverProcess:
    """Starts the process, which imports its modules and then waits for `begin`. Any thread may call the methods."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._offset = 0
        self._unread: list[HistoryEvent] = []
        self._failure = ""
        with ExitStack() as stack:
            self._events = stack.enter_context(_anonymous_file())
            self._errors = stack.enter_context(_anonymous_file())
            self._process = subprocess.Popen(
                [own_python(), "-P", "-m", __name__],
                cwd=ROOT,
                # A test may have changed HOME, under which `pip install --user` has put this package.
                env=with_absolute_paths({**os.environ, "PYTHONUSERBASE": site.getuserbase()}),
                stdin=subprocess.PIPE,
                stdout=self._events,
                stderr=self._errors,
                start_new_session=True,
            )
            self._files = stack.pop_all()

    def begin(self, plan: Plan) -> None:
        """Start the observers and the load."""
        self._send(plan)

    def schedule(self, lift: ScheduledLift) -> None:
        """Have a fault lifted shortly after its time, unless that is cancelled first."""
        self._send(lift)

    def read(self) -> list[HistoryEvent]:
        """Return the events that have been recorded since the last call."""
        with self._lock:
            events, self._unread = self._unread, []
            return events if self._events.closed else self._read_file()

    def failure(self) -> str:
        """Return why the process has ended by itself, or "" if it has not."""
        with self._lock:
            if not self._failure and not self._errors.closed and (status := self._process.poll()) is not None:
                self._failure = _describe_exit(status, _read_from(self._errors, 0).decode(errors="replace").strip())
            return self._failure

    def stop(self) -> None:
        """End the process, if it still runs. Its last events can still be read."""
        self.failure()
        with self._lock:
            if self._events.closed:
                return
            with self._files, suppress(BrokenPipeError), self._process:
                self._process.kill()
                self._unread = self._read_file()

    def _send(self, message: msgspec.Struct) -> None:
        assert self._process.stdin is not None
        with self._lock, suppress(BrokenPipeError):  # `failure` tells why
            if not self._process.stdin.closed:
                self._process.stdin.write(msgspec.json.encode(message) + b"\n")
                self._process.stdin.flush()

    def _read_file(self) -> list[HistoryEvent]:
        content = _read_from(self._events, self._offset)
        lines = content[: content.rfind(b"\n") + 1]
        self._offset += len(lines)
        return list(map(_EVENTS.decode, lines.splitlines()))


def _anonymous_file() -> IO[bytes]:
    """Return a file in memory if Python was built with that call, because a write to a busy disk can block."""
    return open(os.memfd_create("flashblocks"), "rb") if hasattr(os, "memfd_create") else tempfile.TemporaryFile()


def _read_from(file: IO[bytes], offset: int) -> bytes:
    """Read to the end without moving the position, at which the other process writes."""
    size = os.fstat(file.fileno()).st_size - offset
    return os.pread(file.fileno(), size, offset) if size else b""


def _describe_exit(status: int, errors: str) -> str:
    last_line = errors.rpartition("\n")[2]
    if status == LOAD_ERROR_STATUS:
        return last_line
    cause = f"was killed by signal {-status}" if status < 0 else f"has failed ({last_line or status})"
    return f"the process of the observers and the load {cause}, so the chain was not checked; repeat the run"


def _create_observers(plan: Plan) -> list[Coroutine[Any, Any, None]]:
    observers: list[Subscriber | RpcObserver] = []
    for name, (url, frames) in plan.proxy_sources().items():
        observers.append(Subscriber(name, [url], _record, frames=frames, seals=True))
    for name, url in plan.conductor_sources().items():
        observers.append(Subscriber(name, [url], _record, frames=True, edge=False, seals=True))
    for node in plan.endpoints.rpc_nodes:
        observers.append(RpcObserver(node.name, plan.public_urls[node.http], node.ws, _record))
    return [observer.run() for observer in observers]


async def _exit_with_parent(pid: int) -> None:
    """Exit once the parent has. The end of stdin would not tell, because a fork of the parent keeps that pipe open."""
    while os.getppid() == pid:  # noqa: ASYNC110 – there is no event for it
        await asyncio.sleep(PARENT_POLL_S)
    os._exit(0)


async def _lift_overdue_faults(messages: asyncio.StreamReader) -> None:
    async def lift_when_overdue(lift: ScheduledLift) -> None:
        await asyncio.sleep(lift.at + LIFT_GRACE_S - time.time())
        await asyncio.to_thread(run_call, lift.call)
        at = time.time()
        _record(FaultLifted(at, lift.run, round(1000 * (at - lift.in_effect_since), 1)))

    lifts: dict[int, asyncio.Task[None]] = {}  # one that fails leaves its fault to the parent
    async for line in messages:
        lift = msgspec.json.decode(line, type=ScheduledLift)
        if lift.run in lifts:
            lifts.pop(lift.run).cancel()
        if lift.call:
            lifts[lift.run] = asyncio.create_task(lift_when_overdue(lift))


def _stay_connected(cluster: str) -> None:
    """Connect to the hosts ahead of an overdue fault, because that takes seconds. A lift can also connect by itself."""
    with suppress(ClusterError), connect_to_hosts(RunDirectory(cluster)):
        threading.Event().wait()


def _record(event: HistoryEvent) -> None:
    sys.stdout.buffer.write(msgspec.json.encode(event) + b"\n")
    sys.stdout.buffer.flush()


async def _serve() -> None:
    messages = asyncio.StreamReader(MESSAGE_BYTES_MAX)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(messages), sys.stdin)
    if line := await messages.readline():
        plan = msgspec.json.decode(line, type=Plan)
        if plan.remote_cluster:
            threading.Thread(target=_stay_connected, args=[plan.remote_cluster], daemon=True).start()
        await asyncio.gather(
            _exit_with_parent(plan.parent_pid),
            _lift_overdue_faults(messages),
            *_create_observers(plan),
            drill_load(plan.endpoints, plan.tps, _record),
        )


def main() -> int:
    """Carry out the plan on stdin until the parent ends or kills this process."""
    try:
        asyncio.run(_serve())
    except LoadError as error:
        print(error, file=sys.stderr)
        return LOAD_ERROR_STATUS
    return 0


if __name__ == "__main__":
    sys.exit(main())
