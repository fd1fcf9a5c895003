"""Reproductions of outages on large chains (an unready new leader, failing transactions) and Ray process failures."""

import asyncio
import signal
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import psutil

from flashblocks.actors.cluster.endpoints import Group
from flashblocks.actors.cluster.reaper import marked_processes, signal_found
from flashblocks.actors.cluster.run_directory import MARKER_VARIABLE, RunDirectory
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.local import ray_access
from flashblocks.chaos.clients.senders import Sender
from flashblocks.chaos.faults.process import (
    HANG,
    TRANSFER_S_MAX,
    Fault,
    SignalFault,
    Victim,
    select_victims,
    wait_until_restored,
)
from flashblocks.chaos.history import ActorRestored, HistoryEvent
from flashblocks.chaos.target import DrillError, DrillTarget

FAILING_PAUSE_S = 0.1
FAILING_S = 12.0
FAILING_GAS = 200_000
RAY_OUTAGE_S = 75.0
"""Longer than the 60 s after which Ray's processes stop waiting for the GCS."""


class TransferToUnready(SignalFault):
    """Transfer leadership to a group whose op-node hangs. That group must pass leadership on automatically.

    Base halted for 33 minutes on 2025-08-05 because a new leader could not sequence but kept leadership.
    """

    def __init__(self, target: DrillTarget, leader: Group, successor: Group) -> None:
        super().__init__(target, HANG, select_victims([successor], ["op-node"]))
        self.kind = "handed to who is not ready"
        self._from = leader
        self._to = successor

    async def prepare(self) -> None:
        """Stop the successor's op-node."""
        self.send_signals()

    async def inject(self) -> None:
        """Transfer leadership to the successor. Raises DrillError if the transfer is rejected."""
        await self._target.transfer_leadership(self._from, self._to.name)


class FailingTransactions(Fault):
    """Send transactions that write storage, create contracts and then fail in various ways, but are still included.

    A node that kept any of their effects would compute a different state root, and its blocks would be rejected.
    """

    kind = "failing transactions"

    def __init__(self, target: DrillTarget, sender: Sender) -> None:
        self.victims: list[Victim] = []
        self.hold_s = FAILING_S
        self._sender = sender
        self._client = target.client(target.rpc_url())
        self._task: asyncio.Task[None] | None = None
        self._hashes: list[str] = []

    async def prepare(self) -> None:
        """Fetch the sender's nonce."""
        response = await self._client.call("eth_getTransactionCount", self._sender.address, "pending", timeout_s=5.0)
        self._sender.nonce = int(response, 16)

    async def inject(self) -> None:
        """Start sending failing transactions."""
        self._task = asyncio.create_task(self._send())

    async def lift(self) -> None:
        """Stop sending and wait for the sending task to exit."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def abandon(self) -> None:
        """Cancel the sending task."""
        if self._task is not None:
            self._task.cancel()

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Verify that every sent transaction was included and failed. Raises DrillError otherwise."""
        if not self._hashes:
            raise DrillError("no failing transaction was accepted")
        for transaction in self._hashes:
            receipt = await self._receipt(transaction)
            if int(receipt["status"], 16) != 0:
                raise DrillError(f"{transaction} succeeded but was expected to fail")
        return [ActorRestored(time.time(), run, 0)]

    async def _receipt(self, transaction: str) -> dict[str, Any]:
        deadline = time.monotonic() + 3 * TRANSFER_S_MAX
        while time.monotonic() < deadline:
            try:
                receipt = await self._client.call("eth_getTransactionReceipt", transaction, timeout_s=5.0)
            except RpcRejected, RpcNoResponse:
                receipt = None
            if receipt is not None:
                return dict(receipt)
            await asyncio.sleep(FAILING_PAUSE_S)
        raise DrillError(f"no receipt for {transaction}")

    async def _send(self) -> None:
        number = 0
        while True:
            raw, nonce = self._sender.sign(
                to=None, data=FAILING_CODES[number % len(FAILING_CODES)], gas_limit=FAILING_GAS
            )
            try:
                self._hashes.append(await self._client.call("eth_sendRawTransaction", "0x" + raw.hex(), timeout_s=5.0))
                number += 1
            except RpcRejected:
                self._sender.release_nonce(nonce)
            except RpcNoResponse:
                await self._refresh_nonce()
            await asyncio.sleep(FAILING_PAUSE_S)

    async def _refresh_nonce(self) -> None:
        """Fetch the nonce again, retrying until the node responds, after a send whose outcome is unknown."""
        while True:
            try:
                await self.prepare()
                return
            except RpcRejected, RpcNoResponse:
                await asyncio.sleep(FAILING_PAUSE_S)


def _code(*parts: str) -> bytes:
    return bytes.fromhex("".join(parts).replace(" ", ""))


_STORE = "60 2a 60 00 55  60 07 60 01 55"  # write two storage slots
_CREATE = "60 00 60 00 60 00 f0 50"  # create an empty contract
FAILING_CODES: Sequence[bytes] = (
    _code(_STORE, "60 00 60 00 fd"),  # REVERT
    _code(_STORE, "fe"),  # INVALID
    _code(_STORE, _CREATE, "60 00 60 00 fd"),  # contract creation that is then reverted
    _code(_STORE, "5b 60 0a 56"),  # out of gas in an infinite loop
    _code(_STORE, "60 ef 60 00 53 60 01 60 00 f3"),  # deployed code starts with 0xEF (EIP-3541)
    _code(_STORE, "62 01 00 00 60 00 f3"),  # deployed code exceeds the EIP-170 size limit
    _code("60 01", "56"),  # invalid jump destination
    _code(_STORE, "01"),  # stack underflow
)


class RayKill(Fault):
    """Call a plain `ray.kill` on an actor. Ray does not restart it, so the cluster must recreate it under its name."""

    kind = "ray.kill"

    def __init__(self, target: DrillTarget, group: Group, actor: str) -> None:
        self.victims = select_victims([group], [actor])
        self._target = target
        self._name = f"{group.name}/{actor}"
        self._kill: Callable[[], None]

    async def prepare(self) -> None:
        """Connect to Ray and look up the actor. Raises DrillError on failure."""
        await asyncio.to_thread(self._look_up)

    async def inject(self) -> None:
        """Kill the actor."""
        await asyncio.to_thread(self._kill)

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until the actor runs in a new process, its group is in sync, and Ray knows it by its name again."""
        restored = await wait_until_restored(self._target, {victim: victim.pid for victim in self.victims}, run)
        await asyncio.to_thread(self._look_up)
        return restored

    def _look_up(self) -> None:
        from flashblocks.actors.hosts.ray_cluster import kill_actor

        try:
            actor = ray_access.get_actor(RunDirectory(self._target.endpoints().name), self._name)
        except ray_access.RayAccessError as error:
            raise DrillError(str(error)) from None
        self._kill = partial(kill_actor, actor)


class RayProcessKilled(Fault):
    """Kill one of Ray's own processes, none of which is on the data path."""

    def __init__(self, target: DrillTarget, process: str) -> None:
        self.kind = f"kill {process}"
        self.hold_s = RAY_OUTAGE_S
        self.victims: list[Victim] = []
        self._target = target
        self._process = process

    async def prepare(self) -> None:
        """End this process's connection to Ray, if an earlier drill made one: Ray exits a driver that loses its GCS."""
        await asyncio.to_thread(ray_access.disconnect)

    async def inject(self) -> None:
        """Send SIGKILL to the Ray process. Raises DrillError if it is not found."""
        state = RunDirectory(self._target.endpoints_path.parent.name).read_state()
        if state is None or not signal_found(partial(_find_processes, state.marker, self._process), signal.SIGKILL):
            raise DrillError(f"the cluster has no process named {self._process}")


def _find_processes(marker: str, name: str) -> list[int]:
    return [pid for pid in marked_processes(f"{MARKER_VARIABLE}={marker}") if _process_name(pid) == name]


def _process_name(pid: int) -> str:
    try:
        return str(psutil.Process(pid).name())
    except psutil.Error:
        return ""
