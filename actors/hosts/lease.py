"""The controller's lease, which lets one operation at a time change a multi-host cluster."""

import asyncio
import os
import socket

from flashblocks.actors.cluster.errors import ClusterError

LEASE_S = 15.0
RENEWAL_PERIOD_S = 2.0


class OperationLease:
    """Held by the operation that renewed it in the last `LEASE_S`, so a lost machine cannot block the cluster."""

    def __init__(self) -> None:
        self._holder = ""
        self._expires_at = 0.0

    async def renew(self, holder: str) -> None:
        """Take or extend the lease for *holder*. Raise `ClusterError` if another operation holds it."""
        now = asyncio.get_running_loop().time()
        if self._holder not in ("", holder) and now < self._expires_at:
            raise already_running(self._holder)
        self._holder = holder
        self._expires_at = now + LEASE_S

    async def release(self, holder: str) -> None:
        """Release the lease if *holder* has it."""
        if self._holder == holder:
            self._holder = ""


def describe_holder(operation: str) -> str:
    """Return the name under which this process holds the lease or lock for *operation*."""
    return f"{operation} (pid {os.getpid()} on {socket.gethostname()})"


def already_running(holder: str) -> ClusterError:
    """Return the error for an operation that must wait for *holder*."""
    return ClusterError(f"another operation is running: {holder}; try again when it has finished")
