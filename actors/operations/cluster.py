"""A running cluster as an operation sees it: its components, its hosts, and the process that manages them."""

import asyncio
import fcntl
import socket
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from typing import Any

import msgspec

from flashblocks.actors.cluster.client import ClusterClient, ClusterError
from flashblocks.actors.cluster.endpoints import Endpoints, decode_endpoints
from flashblocks.actors.cluster.requests import RequestClient
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.component.start_directory import ROOT, own_python
from flashblocks.actors.hosts.lease import already_running, describe_holder
from flashblocks.actors.hosts.spec import CONTROLLER_NAME
from flashblocks.actors.hosts.start import MissingRayToken, checked_driver_environment
from flashblocks.tracing.events import Event

CHANGING_REQUESTS = ("resize", "restart", "write-secrets", "deliver-replacement")
REQUEST_S_MAX = 30.0
EVENT_S_MAX = 3.0
EVENT_HOSTS_MAX = 2
CONNECT_S_MAX = 120.0  # Ray takes a minute to notice that the controller's host is lost
RELAY_EXIT_S_MAX = 10.0
REFRESH_PERIOD_S = 0.5
CONTROLLER_RESTARTING = ("the cluster controller is starting", f"{CONTROLLER_NAME} did not respond")
"""How the errors of a controller that Ray is restarting begin, in every release."""


class ManagedCluster(ClusterClient):
    """Client of a single-machine cluster, which can also send requests to its supervisor.

    `on_change` is called before each request that changes the cluster.
    """

    is_multi_host = False

    def __init__(
        self,
        directory: RunDirectory,
        requests: RequestClient,
        progress: Callable[[str], None],
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(directory.endpoints)
        self.directory = directory
        self.progress = progress
        self.on_change = on_change
        self._requests = requests

    def hosts(self) -> list[str]:
        """Return the addresses of the hosts. That of a single machine is empty."""
        return [host.address for host in self.endpoints().hosts] or [""]

    async def ask_manager(self, request: str, /, timeout_s: float = REQUEST_S_MAX, **arguments: Any) -> Any:
        """Send a request to the supervisor or controller and return its result. Raises ClusterError on failure."""
        if request in CHANGING_REQUESTS and not arguments.get("dry_run"):
            self.on_change()
        return await self._requests.ask(None, request, arguments, timeout_s)

    async def ask_host(self, host: str, request: str, /, timeout_s: float = REQUEST_S_MAX, **arguments: Any) -> Any:
        """Run one of `HOST_HANDLERS` on *host* and return its result. Raises ClusterError on failure."""
        return await self._requests.ask(host, request, arguments, timeout_s)

    async def record_event(self, event: Event) -> None:
        """Have one host record an event. It is dropped if none of the first few can."""
        with suppress(ClusterError):
            alive = [host.address for host in self.endpoints().hosts if host.alive] or [""]
            for host in alive[:EVENT_HOSTS_MAX]:
                with suppress(ClusterError):
                    await self.ask_host(host, "record-event", EVENT_S_MAX, event=msgspec.to_builtins(event))
                    return

    async def reload_secret(self) -> None:
        """Use the cluster's current JWT secret from now on."""
        await self.close()
        self._clients.clear()


class MultiHostCluster(ManagedCluster):
    """Client of a multi-host cluster. Endpoints and secret come from the controller, so no local file is needed."""

    is_multi_host = True
    _endpoints: Endpoints
    _secret: bytes

    def endpoints(self) -> Endpoints:
        """Return the endpoints that the controller last reported."""
        return self._endpoints

    def secret(self) -> bytes:
        """Return the cluster's JWT secret."""
        return self._secret

    async def reload_secret(self) -> None:
        """Use the cluster's current JWT secret from now on."""
        self._secret = await self.ask_manager("secret")
        await super().reload_secret()

    async def refresh(self, timeout_s: float = REQUEST_S_MAX) -> None:
        """Fetch the endpoints from the controller."""
        self._endpoints = decode_endpoints(await self.ask_manager("endpoints", timeout_s))

    async def connect(self) -> None:
        """Fetch the endpoints and the secret, waiting for a controller that Ray is restarting."""
        with suppress(TimeoutError):
            async with asyncio.timeout(CONNECT_S_MAX):
                while True:
                    try:
                        await self.refresh(2 * CONNECT_S_MAX)
                        return await self.reload_secret()
                    except ClusterError as error:
                        if not str(error).startswith(CONTROLLER_RESTARTING):
                            raise
                    await asyncio.sleep(REFRESH_PERIOD_S)
        raise ClusterError(
            f"the cluster controller did not respond within {CONNECT_S_MAX:.0f} s; check that Ray runs on the head. "
            "If the controller's host is lost, start Ray on another host of the same role, and try again"
        )

    async def keep_refreshing(self) -> None:
        """Fetch the endpoints periodically, until cancelled."""
        while True:
            await asyncio.sleep(REFRESH_PERIOD_S)
            with suppress(ClusterError):  # the controller is restarting
                await self.refresh()


@asynccontextmanager
async def open_cluster(
    directory: RunDirectory,
    ray_address: str,
    operation: str,
    progress: Callable[[str], None],
    on_change: Callable[[], None] = lambda: None,
) -> AsyncIterator[ManagedCluster]:
    """Connect to a cluster for *operation*, excluding other operations until the context exits.

    Args:
        ray_address: The Ray address of a multi-host cluster, or "" for a single machine.

    Raises:
        ClusterError: If the cluster cannot be reached, or another operation is running.
    """
    holder = describe_holder(operation)
    async with AsyncExitStack() as stack:
        if ray_address:
            requests = await stack.enter_async_context(connect_to_agents(directory.name, ray_address, holder))
            remote = MultiHostCluster(directory, requests, progress, on_change)
            await remote.connect()
            stack.callback(asyncio.create_task(remote.keep_refreshing()).cancel)
            cluster: ManagedCluster = remote
        else:
            requests = await _connect_to_supervisor(directory)
            stack.push_async_callback(requests.close)
            stack.enter_context(_operation_lock(directory, holder))
            cluster = ManagedCluster(directory, requests, progress, on_change)
        stack.push_async_callback(cluster.close)
        yield cluster


async def _connect_to_supervisor(directory: RunDirectory) -> RequestClient:
    try:
        return RequestClient(*await asyncio.open_unix_connection(directory.requests), "the supervisor")
    except OSError:
        raise ClusterError(
            f"the cluster {directory.name!r} is still starting, or an earlier release started it; "
            "try again in a moment, or restart it with `flashblocks down` and `flashblocks up`"
        ) from None


@contextmanager
def _operation_lock(directory: RunDirectory, holder: str) -> Iterator[None]:
    with directory.operation_lock.open("a+") as file:
        file.seek(0)
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise already_running(file.read()) from None
        file.truncate()
        file.write(holder)
        file.flush()
        yield


@asynccontextmanager
async def connect_to_agents(name: str, ray_address: str, holder: str = "") -> AsyncIterator[RequestClient]:
    """Run `actors/hosts/relay.py`, which keeps Ray's threads and signal handlers out of the command's process.

    Without a *holder*, it takes no lease, so that reading neither waits for an operation nor blocks one.
    """
    try:
        environment = checked_driver_environment()
    except MissingRayToken as error:
        raise ClusterError(str(error)) from None
    own, theirs = socket.socketpair()
    with theirs:
        process = await asyncio.create_subprocess_exec(
            *(own_python(), "-P", "-m", "flashblocks.actors.hosts.relay"),
            *(name, ray_address, holder, str(theirs.fileno())),
            cwd=ROOT,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=(theirs.fileno(),),
            start_new_session=True,  # after Ctrl-C, it must still release the lease
        )
    requests = RequestClient(*await asyncio.open_connection(sock=own), f"Ray at {ray_address}")
    try:
        yield requests
    finally:
        await requests.close()
        try:
            await asyncio.wait_for(process.wait(), RELAY_EXIT_S_MAX)
        except TimeoutError:
            process.kill()
            await process.wait()
