"""What operators do by hand, at a bad moment: conductors that are paused, a builder that is switched off."""

from __future__ import annotations

import asyncio
import contextlib
import time
import urllib.request
from collections.abc import Sequence
from typing import Any

import orjson

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.faults import HANG_S, TRANSFER_S_MAX, Fault, KeepDown, select_victims, wait_until_restored
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import ClusterClient, DrillError
from flashblocks.wire.jwt import bearer_header

HALTED_S_MAX = 10.0
HALTED_POLL_S = 0.02
UNDO_S_MAX = 2.0


async def operator_call(
    target: ClusterClient, group: dict[str, Any], actor: str, url: str, method: str, *params: Any
) -> Any:
    """An operator's call; raises DrillError when it is refused or not answered."""
    try:
        return await target.client(url).call(method, *params, timeout_s=TRANSFER_S_MAX)
    except (RpcRejected, RpcNoResponse) as error:
        raise DrillError(f"{group['name']}/{actor} refuses {method}: {error}") from None


async def transfer_leadership(target: ClusterClient, leader: dict[str, Any], successor: dict[str, Any]) -> None:
    """conductor_transferLeaderToServer from the one to the other; raises DrillError."""
    url = leader["actors"]["conductor"]["rpc"]
    membership = await operator_call(target, leader, "conductor", url, "conductor_clusterMembership")
    address = next(one["addr"] for one in membership["servers"] if one["id"] == successor["name"])
    await operator_call(
        target, leader, "conductor", url, "conductor_transferLeaderToServer", successor["name"], address
    )


class ReversibleCalls(Fault):
    """Calls that are undone by other calls, also when the drill is given up in the middle."""

    def __init__(self, target: ClusterClient, groups: Sequence[dict[str, Any]], actor: str, hold_s: float) -> None:
        self.victims, self.hold_s = select_victims(groups, [actor]), hold_s
        self._target, self._groups, self._actor = target, groups, actor
        self._undo: list[tuple[str, bytes]] = []

    def register_undo(self, url: str, method: str, *params: Any) -> None:
        """Remember the call that undoes one that is about to be made."""
        self._undo.append((url, encode_request(method, *params)))

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until the groups are level."""
        return await wait_until_restored(self._target, dict.fromkeys(self.victims, 0), run)

    def abandon(self) -> None:
        """Undo what was done; a process that was started anew meanwhile has forgotten it anyway."""
        while self._undo:
            post_best_effort(self._target, *self._undo.pop())


class StandaloneOverride(KeepDown):
    """The conductors of a majority are dead, and the operator has one of the others go on without it."""

    kind = "override"

    def __init__(
        self,
        target: ClusterClient,
        groups: Sequence[dict[str, Any]],
        survivors: Sequence[dict[str, Any]],
        hold_s: float,
    ) -> None:
        super().__init__(target, select_victims(groups, ["conductor"]), hold_s)
        self._survivors = {group["actors"]["conductor"]["rpc"]: group for group in survivors}
        self._standalone_url = ""

    async def prepare(self) -> None:
        """Kill them, and choose who has the most; raises DrillError when somebody leads all the same."""
        await super().inject()
        deadline = time.monotonic() + HALTED_S_MAX
        while time.monotonic() < deadline:
            statuses = [(await self._target.status(url), url) for url in self._survivors]
            if all(status is not None and status["leader"] is None for status, _ in statuses):
                _, self._standalone_url = max(statuses, key=lambda one: _position(one[0] or {}))
                return
            await asyncio.sleep(HALTED_POLL_S)
        raise DrillError("a majority of conductors is dead and somebody leads")

    async def inject(self) -> None:
        """conductor_overrideLeader."""
        group = self._survivors[self._standalone_url]
        await operator_call(self._target, group, "conductor", self._standalone_url, "conductor_overrideLeader", True)

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until all are back; the override is over by itself. Raises DrillError when it is not."""
        found = await super().recovered(run)
        status = await self._target.status(self._standalone_url)
        if status is None or status["role"] == "overridden":
            raise DrillError(f"{self._survivors[self._standalone_url]['name']} still goes on alone")
        return found

    def abandon(self) -> None:
        """Let the others live, and end the override."""
        super().abandon()
        if self._standalone_url:
            post_best_effort(self._target, self._standalone_url, encode_request("conductor_overrideLeader", False))


def _position(status: dict[str, Any]) -> tuple[int, int, int]:
    return status["epoch"], status["number"], -1 if status["index"] is None else status["index"]


def encode_request(method: str, *params: Any) -> bytes:
    """A JSON-RPC request."""
    return orjson.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params})


def post_best_effort(target: ClusterClient, url: str, body: bytes) -> None:
    """Send a request whose answer does not matter, also where no loop runs any more."""
    headers = {"Content-Type": "application/json", **bearer_header(target.secret(), time.time())}
    request = urllib.request.Request(url, body, headers)
    with contextlib.suppress(OSError):
        urllib.request.urlopen(request, timeout=UNDO_S_MAX).close()


class OperatorRewind(Fault):
    """conductor_rewind: the newest blocks and the open one are withdrawn, as if nobody could execute them."""

    kind = "rewind"

    def __init__(self, target: ClusterClient, leader: dict[str, Any], blocks: int) -> None:
        self._target, self._leader, self._blocks, self.victims = target, leader, blocks, []

    async def inject(self) -> None:
        """Have the leader do it."""
        url = self._leader["actors"]["conductor"]["rpc"]
        status = await self._target.status(url)
        if status is None:
            raise DrillError(f"{self._leader['name']}/conductor does not answer")
        block = max(0, status["sealed"] - self._blocks)
        await operator_call(
            self._target, self._leader, "conductor", url, "conductor_rewind", hex(block), None, "a drill"
        )


class PauseConductors(ReversibleCalls):
    """conductor_pause at some groups before the fault's moment, and conductor_resume `hold_s` after it."""

    kind = "paused"

    def __init__(self, target: ClusterClient, groups: Sequence[dict[str, Any]]) -> None:
        super().__init__(target, groups, "conductor", HANG_S)

    async def prepare(self) -> None:
        """Pause them; each is once it answers."""
        for group in self._groups:
            url = group["actors"]["conductor"]["rpc"]
            self.register_undo(url, "conductor_resume")
            await operator_call(self._target, group, "conductor", url, "conductor_pause")


class TransferToPaused(PauseConductors):
    """Leadership is handed to a group whose conductor is paused, which may act on nothing: it has to hand on."""

    kind = "handed to who is paused"

    def __init__(self, target: ClusterClient, leader: dict[str, Any], successor: dict[str, Any]) -> None:
        super().__init__(target, [successor])
        self._leader, self._successor = leader, successor

    async def inject(self) -> None:
        """Hand it over."""
        await transfer_leadership(self._target, self._leader, self._successor)


class DisableBuilder(ReversibleCalls):
    """debug_setExecutionMode takes the leader's builder out, as is done with one whose blocks are bad but valid."""

    kind = "builder switched off"

    def __init__(self, target: ClusterClient, leader: dict[str, Any]) -> None:
        super().__init__(target, [leader], "rollup-boost", HANG_S)

    async def inject(self) -> None:
        """Switch it off."""
        (group,) = self._groups
        url = group["actors"][self._actor]["debug"]
        self.register_undo(url, "debug_setExecutionMode", {"execution_mode": "enabled"})
        await operator_call(
            self._target, group, self._actor, url, "debug_setExecutionMode", {"execution_mode": "disabled"}
        )
