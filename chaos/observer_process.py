"""The process in which the observers and the load run, so that a test's stalls and mocks do not affect them.

    python -P -m flashblocks.chaos.observer_process

It reads a `Plan` from stdin, and appends history events to stdout. That is a file, which unlike a pipe never makes it
wait for its parent. It has a session of its own, out of reach of Ctrl-C and Ctrl-Z, and ends when its parent does.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Coroutine
from contextlib import ExitStack, suppress
from typing import IO, Any

import msgspec

from flashblocks.actors.cluster.endpoints import Endpoints
from flashblocks.actors.component.start_directory import ROOT, own_python, with_absolute_paths
from flashblocks.chaos.clients.load import LoadError, drill_load
from flashblocks.chaos.clients.rpc_observer import RpcObserver
from flashblocks.chaos.clients.subscribers import EventRecorder, Subscriber
from flashblocks.chaos.history import HistoryEvent

PARENT_POLL_S = 0.1
LOAD_ERROR_STATUS = 3

_EVENTS = msgspec.json.Decoder(HistoryEvent)


class Plan(msgspec.Struct, frozen=True):
    """What to observe, and the load to send from the accounts of `endpoints`."""

    endpoints: Endpoints
    public_urls: dict[str, str]
    """By each rpc-node's own URL."""
    tps: float
    parent_pid: int = msgspec.field(default_factory=os.getpid)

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
                env=with_absolute_paths(os.environ),
                stdin=subprocess.PIPE,
                stdout=self._events,
                stderr=self._errors,
                start_new_session=True,
            )
            self._files = stack.pop_all()

    def begin(self, plan: Plan) -> None:
        """Start the observers and the load."""
        self._send(plan)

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
        with suppress(BrokenPipeError):  # `failure` tells why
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


def _create_observers(plan: Plan, record: EventRecorder) -> list[Coroutine[Any, Any, None]]:
    observers: list[Subscriber | RpcObserver] = []
    for name, (url, frames) in plan.proxy_sources().items():
        observers.append(Subscriber(name, [url], record, frames=frames, seals=True))
    for name, url in plan.conductor_sources().items():
        observers.append(Subscriber(name, [url], record, frames=True, edge=False, seals=True))
    for node in plan.endpoints.rpc_nodes:
        observers.append(RpcObserver(node.name, plan.public_urls[node.http], node.ws, record))
    return [observer.run() for observer in observers]


async def _exit_with_parent(pid: int) -> None:
    """Exit once the parent has. The end of stdin would not tell, because a fork of the parent keeps that pipe open."""
    while os.getppid() == pid:  # noqa: ASYNC110 – there is no event for it
        await asyncio.sleep(PARENT_POLL_S)
    os._exit(0)


async def _observe(plan: Plan) -> None:
    def record(event: HistoryEvent) -> None:
        sys.stdout.buffer.write(msgspec.json.encode(event) + b"\n")
        sys.stdout.buffer.flush()

    load = drill_load(plan.endpoints, plan.tps, record)
    await asyncio.gather(_exit_with_parent(plan.parent_pid), *_create_observers(plan, record), load)


def main() -> int:
    """Carry out the plan on stdin until the parent ends or kills this process."""
    try:
        if line := sys.stdin.buffer.readline():
            asyncio.run(_observe(msgspec.json.decode(line, type=Plan)))
    except LoadError as error:
        print(error, file=sys.stderr)
        return LOAD_ERROR_STATUS
    return 0


if __name__ == "__main__":
    sys.exit(main())
