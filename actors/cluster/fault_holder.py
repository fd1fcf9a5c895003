"""The process that holds one fault on one host, and ends it there whatever becomes of the injector.

The holder is no descendant of the process that starts it, so it outlives a test and Ray's agent. It takes the requests
``prepare``, ``wait``, ``inject``, ``renew`` and ``lift`` on a socket in the run directory. ``wait`` is for a fault that
chooses its own moment, and returns at that moment. The holder undoes the fault and exits

- at ``lift``, or at SIGTERM;
- shortly after the fault's `seconds`;
- if its OWNER has exited, or, without an owner, after `LEASE_S` without a request;
- if the cluster has stopped, which removes the socket.

If the holder itself gets SIGKILL, the fault's `Undo` runs. After a signal or a lease's end, the socket's file stays, so
that ``lift`` learns that the fault was cut short.

    python -P -m flashblocks.actors.cluster.fault_holder ENDPOINTS SOCKET SOCKET_FD OWNER
"""

import asyncio
import math
import os
import pkgutil
import signal
import site
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.net_admin import search_path, with_net_admin
from flashblocks.actors.cluster.reaper import is_running
from flashblocks.actors.cluster.requests import Handler, Request, RequestClient, dispatch, find_handler, serve_requests
from flashblocks.actors.component.start_directory import ROOT, own_python, with_absolute_paths

LEASE_S = 15.0
"""Longer than Ray takes to restart an agent."""
LIFT_GRACE_S = 1.0
"""Lets the injector lift a timed fault itself, and so record when it ended."""
PREPARE_S_MAX = 30.0
POLL_S = 0.05


class HostFaultType(NamedTuple):
    """A fault that a holder can apply."""

    factory: str
    """``module:callable``, which takes a `DrillTarget` with this host's pids and the arguments, and returns a `Fault`.

    Its `prepare` must refuse whatever the host cannot do. The fault must spare Ray and the agent, which renew it.
    """
    needs_net_admin: bool = False
    takes_path: bool = False
    """Whether it takes the path of ``endpoints.json`` instead, which saves 0.3 s of imports."""


HOST_FAULTS: dict[str, HostFaultType] = {
    "hang": HostFaultType("flashblocks.chaos.faults.process:hang_components"),
    "down": HostFaultType("flashblocks.chaos.faults.power_off:SilentHost", needs_net_admin=True),
    "link": HostFaultType("flashblocks.chaos.faults.link_rules:LinkRules", needs_net_admin=True, takes_path=True),
    "drill": HostFaultType("flashblocks.chaos.drills.catalogue:create_own_part"),
}
TARGET_CLASS = "flashblocks.chaos.target:DrillTarget"


class HolderGone(ClusterError):
    """No process listens on the socket."""


def holder_socket(run_dir: Path, fault_id: int) -> Path:
    """Return the path at which a fault's holder takes requests."""
    return run_dir / f"fault-{fault_id:x}.socket"


def listen_at(path: Path) -> socket.socket:
    """Return a listening Unix socket that only this user can connect to."""
    listener = socket.socket(socket.AF_UNIX)
    os.fchmod(listener.fileno(), 0o600)
    with _short_name(path) as name:
        listener.bind(name)
    listener.listen()
    return listener


async def ask_at(path: Path, host: str | None, step: str, arguments: dict[str, Any], timeout_s: float) -> Any:
    """Send one request to the socket at *path*, and return its result. Raises ClusterError on failure."""
    try:
        with _short_name(path) as name:
            client = RequestClient(*await asyncio.open_unix_connection(name), "the process that holds the fault")
    except OSError:
        raise HolderGone("the process that holds the fault has ended") from None
    try:
        return await client.ask(host, step, arguments, timeout_s)
    finally:
        await client.close()


@contextmanager
def _short_name(path: Path) -> Iterator[str]:
    """Yield another name of *path*, because that of a socket is limited to 107 bytes."""
    directory = os.open(path.parent, os.O_PATH)
    try:
        yield f"/proc/self/fd/{directory}/{path.name}"
    finally:
        os.close(directory)


async def ask_holder(endpoints: Path, fault_id: int, step: str, arguments: dict[str, Any], owner: str = "") -> Any:
    """Send a request to a fault's holder on this machine, which ``prepare`` starts.

    ``lift`` returns True if the fault was still held, False if it was cut short, and otherwise None.
    """
    path = holder_socket(endpoints.parent, fault_id)
    if step == "prepare":
        _start_holder(find_handler(HOST_FAULTS, arguments["name"]), endpoints, path, owner)
    try:
        return await ask_at(path, None, step, arguments, PREPARE_S_MAX)
    except HolderGone:
        if step != "lift":
            raise
        was_cut_short = path.exists()
        path.unlink(missing_ok=True)
        return False if was_cut_short else None


def _start_holder(fault: HostFaultType, endpoints: Path, path: Path, owner: str) -> None:
    command = [own_python(), "-P", "-m", __name__, str(endpoints), str(path)]
    if fault.needs_net_admin:
        command = with_net_admin(*command)
    with listen_at(path) as listener:
        subprocess.run(
            ["/bin/sh", "-c", '"$@" &', "flashblocks-fault", *command, str(listener.fileno()), owner],
            cwd=ROOT,
            env=with_absolute_paths({**os.environ, "PATH": search_path(), "PYTHONUSERBASE": site.getuserbase()}),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=[listener.fileno()],
            start_new_session=True,
            check=True,
        )


class FaultHolder:
    """Serves the requests for one fault. `owner` is the result of `identify_process`, or empty."""

    def __init__(self, endpoints: Path, path: Path, owner: str) -> None:
        self._endpoints = endpoints
        self._path = path
        self._owner = owner
        self._fault: Any = None
        self._asked_at = time.monotonic()
        self._ends_at = math.inf
        self._is_terminated = False
        self._connections: set[asyncio.Task[None]] = set()

    async def run(self, listener: socket.socket) -> None:
        """Hold the fault until one of its limits is reached, then undo it."""
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self._terminate)
        server = await asyncio.start_unix_server(self._on_connection, sock=listener, cleanup_socket=False)
        try:
            while self._is_wanted():  # noqa: ASYNC110 – there is no notification
                await asyncio.sleep(POLL_S)
        finally:
            is_cut_short = self._is_terminated or (not self._owner and time.monotonic() < self._ends_at)
            if self._fault is not None:
                self._fault.abandon()
            server.close()
            if not is_cut_short:
                self._path.unlink(missing_ok=True)
        with suppress(TimeoutError):  # the response to `lift` may still be on its way
            await asyncio.wait_for(asyncio.gather(*self._connections), LIFT_GRACE_S)

    def _is_wanted(self) -> bool:
        now = time.monotonic()
        has_injector = is_running(self._owner) if self._owner else now < self._asked_at + LEASE_S
        return has_injector and now < self._ends_at and self._path.exists()

    def _on_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(serve_requests(self._handle, reader, writer))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)

    async def _handle(self, request: Request) -> Any:
        self._asked_at = time.monotonic()
        renew = partial(asyncio.sleep, 0)
        steps: dict[str, Handler] = {
            "prepare": self._prepare,
            "wait": self._wait,
            "inject": self._inject,
            "renew": renew,
            "lift": self._lift,
        }
        return await dispatch(steps, request.name, request.arguments)

    async def _prepare(self, name: str, arguments: dict[str, Any], waits_for_moment: bool = False) -> None:
        fault = HOST_FAULTS[name]
        target = self._endpoints if fault.takes_path else pkgutil.resolve_name(TARGET_CLASS)(self._endpoints)
        self._fault = pkgutil.resolve_name(fault.factory)(target, **arguments)
        if not waits_for_moment:
            await self._fault.prepare()

    async def _wait(self) -> None:
        await self._fault.prepare()

    async def _inject(self, seconds: float | None) -> None:
        if self._ends_at < math.inf:
            raise ClusterError("the fault has already been lifted")
        await self._fault.inject()
        self._ends_at = min(self._ends_at, time.monotonic() + (seconds or math.inf) + LIFT_GRACE_S)

    async def _lift(self) -> bool:
        try:
            if self._fault is not None:
                await self._fault.lift()
        finally:
            self._end()
        return True

    def _terminate(self) -> None:
        self._is_terminated = True
        self._end()

    def _end(self) -> None:
        self._ends_at = 0.0


if __name__ == "__main__":
    holder = FaultHolder(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[4])
    asyncio.run(holder.run(socket.socket(fileno=int(sys.argv[3]))))
