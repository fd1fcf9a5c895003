"""The way of a fault's requests from its injector through Ray to the holders on the hosts."""

import asyncio
import math
import socket
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.fault_holder import ask_at, ask_holder
from flashblocks.actors.cluster.host_requests import HostPaths
from flashblocks.actors.cluster.plan import JWT_FILE
from flashblocks.actors.cluster.ray_actor import read_pid_file
from flashblocks.actors.cluster.requests import Request, serve_requests
from flashblocks.actors.cluster.run_directory import ENDPOINTS_FILE, PID_FILES_DIRECTORY
from flashblocks.actors.cluster.spec_file import SPEC_FILE
from flashblocks.actors.component.chain_files import read_jwt_secret
from flashblocks.actors.component.processes import is_alive
from flashblocks.actors.hosts.spec import ClusterSpec
from flashblocks.wire.jwt import has_valid_token, is_one_time

RENEWAL_PERIOD_S = 2.0
LIFT_S_MAX = 5.0
AGENT_SILENT_S_MAX = 2.0
READ_PIDS = "read-pids"
"""A step that the agent runs itself, and that belongs to no fault."""
NOT_ALLOWED = "the hosts do not accept this fault; start the cluster with `flashblocks up --allow-faults`"


def forwarder_socket(endpoints: Path) -> Path:
    """Return the path at which the `FaultForwarder` of a mirror of ``endpoints.json`` takes requests."""
    return endpoints.with_suffix(".socket")


def handle_fault_request(host: HostPaths, fault_id: int, step: str, arguments: dict[str, Any], token: str = "") -> Any:
    """Pass a request to a fault's holder on this host. Only ``prepare`` starts one, so only it needs permission."""
    if step == READ_PIDS:
        files = {path.name: read_pid_file(path) for path in (host.run_dir / PID_FILES_DIRECTORY).glob("[!.]*")}
        return {name: entry[0] for name, entry in files.items() if entry is not None and is_alive(entry[0])}
    if step == "prepare":
        if not msgspec.json.decode((host.run_dir / SPEC_FILE).read_bytes(), type=ClusterSpec).options.allow_faults:
            raise ClusterError(NOT_ALLOWED)
        # The token is a plain one, which travels inside Ray's TLS. A one-time token may come from a capture.
        if is_one_time(token) or not has_valid_token(
            read_jwt_secret(str(host.data_dir / JWT_FILE)), token, time.time()
        ):
            raise ClusterError(
                f"a fault needs the cluster's current {JWT_FILE}, and a clock that agrees with the host's; "
                "run the test on the machine that started the cluster"
            )
    return asyncio.run(ask_holder(host.run_dir / ENDPOINTS_FILE, fault_id, step, arguments))


async def read_pids(endpoints: Path, hosts: Sequence[str], timeout_s: float) -> dict[str, Any]:
    """Return the pids that each host's agent reports, by pid file name, or else a ClusterError or a TimeoutError."""
    request = {"fault_id": 0, "arguments": {}}
    asking = (ask_at(forwarder_socket(endpoints), host, READ_PIDS, request, math.inf) for host in hosts)
    results = await asyncio.gather(*(asyncio.wait_for(each, timeout_s) for each in asking), return_exceptions=True)
    return dict(zip(hosts, results, strict=True))


async def find_silent_agents(endpoints: Path, hosts: Sequence[str]) -> set[str]:
    """Return the hosts whose agents do not respond, not even with an error."""
    results = await read_pids(endpoints, hosts, AGENT_SILENT_S_MAX)
    return {host for host, result in results.items() if isinstance(result, TimeoutError)}


class FaultForwarder:
    """Forwards one injector's requests, and renews its faults, also while the injector's own process is stalled."""

    def __init__(self, ask_host: Callable[[str, dict[str, Any]], Awaitable[Any]]) -> None:
        self._ask_host = ask_host
        self._renewals: dict[tuple[str, int], asyncio.Task[None]] = {}  # by host and fault

    async def run(self, listener: socket.socket, injector_exit: Awaitable[None]) -> None:
        """Forward requests until the injector exits, then lift the faults that it has left."""
        server = await asyncio.start_unix_server(
            partial(serve_requests, self._forward), sock=listener, cleanup_socket=False
        )
        await injector_exit
        server.close()
        lifts = (self._ask(*key, "lift", LIFT_S_MAX) for key in self._renewals)
        await asyncio.gather(*lifts, return_exceptions=True)

    async def _forward(self, request: Request) -> Any:
        key = (request.host or "", request.arguments["fault_id"])
        if request.name == "prepare":
            self._renewals[key] = asyncio.create_task(self._keep_renewing(*key))
        elif request.name == "lift" and key in self._renewals:
            self._renewals.pop(key).cancel()
        return await self._ask_host(key[0], {"step": request.name, **request.arguments})

    async def _keep_renewing(self, host: str, fault_id: int) -> None:
        while True:
            renewal = self._ask(host, fault_id, "renew", RENEWAL_PERIOD_S)
            await asyncio.gather(renewal, asyncio.sleep(RENEWAL_PERIOD_S), return_exceptions=True)

    async def _ask(self, host: str, fault_id: int, step: str, timeout_s: float) -> None:
        await asyncio.wait_for(self._ask_host(host, {"fault_id": fault_id, "step": step, "arguments": {}}), timeout_s)
