"""Forwards an operation's requests to the controller and agents of a multi-host cluster, through Ray.

    python -P -m flashblocks.actors.hosts.relay NAME RAY HOLDER SOCKET_FD

It holds the controller's lease for the operation HOLDER, and exits when the command closes the socket or dies.
With an empty HOLDER, it takes no lease.
"""

import asyncio
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.requests import Request, serve_requests
from flashblocks.actors.hosts import host_updates, ray_cluster
from flashblocks.actors.hosts.lease import RENEWAL_PERIOD_S
from flashblocks.actors.hosts.replace import HostReplacement
from flashblocks.actors.hosts.spec import CONTROLLER_NAME

RELEASE_S_MAX = 5.0
DISCONNECT_POLL_S = 0.1
REPLACEMENT_STEPS: dict[str, Callable[[HostReplacement], Any]] = {
    "check-replacement": HostReplacement.check,
    "deliver-replacement": HostReplacement.deliver,
    "outdated-instances": HostReplacement.outdated,
}
"""The requests that the relay runs itself, so that they work with a controller of any release."""
ROLLOUT_STEPS: dict[str, Callable[..., Any]] = {
    "read-head-setup": host_updates.read_head_setup,
    "read-setups": host_updates.read_setups,
    "restart-agents-and-controller": host_updates.restart_agents_and_controller,
}
"""More such requests. The function takes the cluster's name and the request's arguments."""


class Relay:
    """Forwards the requests of one operation."""

    def __init__(self, name: str, holder: str) -> None:
        self._name = name
        self._holder = holder
        self._has_lease = False

    async def run(self, connection: socket.socket) -> None:
        """Forward requests until *connection* closes, then release the lease. Forwarded requests run on."""
        reader, writer = await asyncio.open_connection(sock=connection)
        serving = asyncio.create_task(serve_requests(self._forward, reader, writer))
        renewing = asyncio.create_task(self._keep_lease())
        while not (serving.done() or reader.at_eof()):
            await asyncio.wait([serving], timeout=DISCONNECT_POLL_S)
        serving.cancel()
        renewing.cancel()
        if self._holder:
            with suppress(ClusterError, TimeoutError):  # the lease then expires
                await asyncio.wait_for(self._ask(None, "release-lease", {"holder": self._holder}), RELEASE_S_MAX)

    async def _forward(self, request: Request) -> Any:
        if not self._has_lease:
            await self._renew_lease()
        if step := REPLACEMENT_STEPS.get(request.name):
            return await asyncio.to_thread(lambda: step(HostReplacement(self._name, **request.arguments)))
        if request.name in ROLLOUT_STEPS:
            return await asyncio.to_thread(ROLLOUT_STEPS[request.name], self._name, **request.arguments)
        return await self._ask(request.host, request.name, request.arguments)

    async def _keep_lease(self) -> None:
        while True:
            await asyncio.sleep(RENEWAL_PERIOD_S)
            try:
                await self._renew_lease()
            except ClusterError:  # the next request tries again, and reports the error
                self._has_lease = False

    async def _renew_lease(self) -> None:
        if self._holder:
            await self._ask(None, "renew-lease", {"holder": self._holder})
        self._has_lease = True

    async def _ask(self, host: str | None, name: str, arguments: dict[str, Any]) -> Any:
        actor = CONTROLLER_NAME if host is None else ray_cluster.AGENT_PREFIX + host
        return await ray_cluster.send_request(self._name, actor, name, arguments)


def main(arguments: list[str]) -> int:
    """Forward the requests that arrive on SOCKET_FD, and return the exit status."""
    name, address, holder, descriptor = arguments
    with ray_cluster.connect(address, name):
        asyncio.run(Relay(name, holder).run(socket.socket(fileno=int(descriptor))))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
