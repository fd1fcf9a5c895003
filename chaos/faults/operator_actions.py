"""Faults caused by ill-timed operator actions: pausing conductors, disabling a builder, overriding, rewinding."""

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import orjson

from flashblocks.actors.cluster.client import find_secret
from flashblocks.actors.cluster.endpoints import Group, read_endpoints
from flashblocks.actors.cluster.run_directory import ENDPOINTS_FILE
from flashblocks.actors.cluster.status import NO_STATUS, Status
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.tokens import ATTEMPTS_MAX, Tokens
from flashblocks.chaos.faults.holds import Effects, Hold
from flashblocks.chaos.faults.process import (
    HANG_S,
    TRANSFER_S_MAX,
    Fault,
    KeepDown,
    select_victims,
    wait_until_restored,
)
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import DrillError, DrillTarget
from flashblocks.conductor.lag import BlockStatus
from flashblocks.wire.jsonrpc import request_object
from flashblocks.wire.keys import Secret

HALTED_S_MAX = 10.0
HALTED_POLL_S = 0.02
REJOIN_S_MAX = 10.0
UNDO_S_MAX = 2.0
UNDO_RETRY_S = 0.25
UNDO_RESTART_S_MAX = 15.0
"""How long the undo calls of one fault wait for processes that are restarting."""

UndoCall = tuple[str, dict[str, Any]]
"""A URL and a JSON-RPC request."""


async def operator_call(target: DrillTarget, group: Group, actor: str, url: str, method: str, *params: Any) -> Any:
    """Make an operator RPC call and return its result. Raises DrillError on rejection or timeout."""
    try:
        return await target.client(url).call(method, *params, timeout_s=TRANSFER_S_MAX)
    except (RpcRejected, RpcNoResponse) as error:
        raise DrillError(f"{group.name}/{actor} failed {method}: {error}") from None


class ReversibleCalls(Fault):
    """Base class of faults made of RPC calls that other calls undo, even if the drill is aborted."""

    def __init__(self, target: DrillTarget, groups: Sequence[Group], actor: str, hold_s: float) -> None:
        self.victims = select_victims(groups, [actor])
        self.hold_s = hold_s
        self._target = target
        self._groups = groups
        self._actor = actor
        self._undo_calls: list[UndoCall] = []
        self._undo = Hold(target, "calls")

    def register_undo(self, url: str, method: str, *params: Any) -> None:
        """Register the call that undoes the call about to be made."""
        self._undo_calls.insert(0, (url, request_object(method, *params)))
        arm_calls(self._undo, self._target, self._undo_calls)

    async def lift(self) -> None:
        """Send the undo calls in a thread, because they wait for a process that another fault has stopped."""
        await asyncio.to_thread(self.abandon)

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until the affected groups are in sync."""
        return await wait_until_restored(self._target, dict.fromkeys(self.victims, 0), run)

    def abandon(self) -> None:
        """Send the undo calls."""
        self._undo.run()


class StandaloneOverride(KeepDown):
    """Kill a majority of conductors, then make a survivor lead standalone with conductor_overrideLeader."""

    kind = "override"

    def __init__(
        self,
        target: DrillTarget,
        groups: Sequence[Group],
        survivors: Sequence[Group],
        hold_s: float,
    ) -> None:
        super().__init__(target, select_victims(groups, ["conductor"]), hold_s)
        self._survivors = {group.conductor.rpc: group for group in survivors}
        self._standalone_url = ""
        self._standalone_head = 0, ""
        self._end_override = Hold(target, "calls")

    async def prepare(self) -> None:
        """Kill the conductors and select the most advanced survivor. Raises DrillError if a leader remains."""
        await super().inject()
        deadline = time.monotonic() + HALTED_S_MAX
        while time.monotonic() < deadline:
            statuses = [(await self._target.status(url), url) for url in self._survivors]
            if all(status is not None and status.leader is None for status, _ in statuses):
                _, self._standalone_url = max(statuses, key=lambda one: _position(one[0] or NO_STATUS))
                return
            await asyncio.sleep(HALTED_POLL_S)
        raise DrillError("a majority of conductors is down, but a survivor still reports a leader or does not respond")

    async def inject(self) -> None:
        """Call conductor_overrideLeader on the selected survivor."""
        group = self._survivors[self._standalone_url]
        call = self._standalone_url, request_object("conductor_overrideLeader", False)
        arm_calls(self._end_override, self._target, [call])
        await operator_call(self._target, group, "conductor", self._standalone_url, "conductor_overrideLeader", True)

    async def lift(self) -> None:
        """Record the newest standalone block, and allow the killed conductors to restart."""
        group = self._survivors[self._standalone_url]
        status = await operator_call(self._target, group, "op-node", group.actors["op-node"].rpc, "optimism_syncStatus")
        self._standalone_head = status["unsafe_l2"]["number"], status["unsafe_l2"]["hash"]
        super().abandon()  # the override must end by itself

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until the killed conductors are back, and the quorum has committed the standalone blocks."""
        found = await super().recovered(run)
        await wait_for_rejoin(self._target, self._survivors[self._standalone_url], self._standalone_head)
        return found

    def abandon(self) -> None:
        """Allow the killed conductors to restart, and clear the override."""
        super().abandon()
        self._end_override.run()


async def wait_for_rejoin(target: DrillTarget, group: Group, head: tuple[int, str]) -> None:
    """Wait until a group's override has ended, and its block `head` is committed. Raises DrillError otherwise."""
    url = group.conductor.rpc
    number, block_hash = head
    now = asyncio.get_running_loop().time
    deadline = now() + REJOIN_S_MAX
    while True:
        problem = "still leads standalone"
        status = await target.status(url)
        if status is not None and status.role != "overridden":
            found = await operator_call(
                target, group, "conductor", url, "flashblocks_blockStatus", hex(number), block_hash
            )
            if found == BlockStatus.COMMITTED.value:
                return
            problem = f"has not had its block {number} committed"
        if now() > deadline:
            raise DrillError(f"{group.name} {problem}, {REJOIN_S_MAX:.0f} s after the quorum returned")
        await asyncio.sleep(HALTED_POLL_S)


def _position(status: Status) -> tuple[int, int, int]:
    return status.epoch, status.number or 0, -1 if status.index is None else status.index


def arm_calls(hold: Hold, target: DrillTarget, calls: Sequence[UndoCall]) -> None:
    """Have the last fault that needs each of these operator calls send it, unless the cluster has stopped by then."""
    path = target.endpoints_path.with_name(ENDPOINTS_FILE)  # a multi-host cluster's mirror ends with this process
    by_name = {f"{url} {request['method']}": (url, request) for url, request in calls}
    with hold.take(dict.fromkeys(by_name, 1), _send_calls, str(path), target.endpoints().genesis_hash, by_name):
        pass  # no undo call is under way after this, so the caller's own call comes last


def _send_calls(remaining: Effects, endpoints_path: str, genesis_hash: str | None, calls: dict[str, UndoCall]) -> None:
    """Send the calls. The settings survive a restart, so a process that is down is waited for."""
    path = Path(endpoints_path)
    deadline = time.monotonic() + UNDO_RESTART_S_MAX
    for url, request in (call for name, call in calls.items() if name not in remaining):
        # A later cluster may have the same ports.
        while (endpoints := read_endpoints(path)) is not None and endpoints.genesis_hash == genesis_hash:
            if post_best_effort(find_secret(endpoints, path), url, orjson.dumps(request)):
                break
            if time.monotonic() > deadline:
                break
            time.sleep(UNDO_RETRY_S)


def post_best_effort(secret: Secret | None, url: str, body: bytes) -> bool:
    """Send a request synchronously and return whether it got a response. Works without a running event loop."""
    from flashblocks.http_session import create_session

    tokens = Tokens(secret)
    try:
        with create_session() as session:
            for _ in range(ATTEMPTS_MAX):
                token = tokens.headers(body)
                response = session.post(
                    url, body, headers={"Content-Type": "application/json", **token}, timeout=UNDO_S_MAX
                )
                if not tokens.should_retry(token, body, response.status_code, response.content):
                    break
    except OSError:
        return False
    return True


class OperatorRewind(Fault):
    """Rewind the newest sealed blocks and the open block with conductor_rewind, as if they were not executable."""

    kind = "rewind"

    def __init__(self, target: DrillTarget, leader: Group, blocks: int) -> None:
        self._target = target
        self._leader = leader
        self._blocks = blocks
        self.victims = []

    async def inject(self) -> None:
        """Call conductor_rewind on the leader."""
        url = self._leader.conductor.rpc
        status = await self._target.status(url)
        if status is None:
            raise DrillError(f"{self._leader.name}/conductor is not responding")
        block = max(0, (status.sealed or 0) - self._blocks)
        await operator_call(
            self._target, self._leader, "conductor", url, "conductor_rewind", hex(block), None, "a drill"
        )


class PauseConductors(ReversibleCalls):
    """Call conductor_pause on some groups before the fault, and conductor_resume `hold_s` after it."""

    kind = "paused"

    def __init__(self, target: DrillTarget, groups: Sequence[Group]) -> None:
        super().__init__(target, groups, "conductor", HANG_S)

    async def prepare(self) -> None:
        """Pause the conductors. Each one is paused once its call returns."""
        for group in self._groups:
            url = group.conductor.rpc
            self.register_undo(url, "conductor_resume")
            await operator_call(self._target, group, "conductor", url, "conductor_pause")


class TransferToPaused(PauseConductors):
    """Transfer leadership to a paused conductor, which may not sequence and must pass leadership on."""

    kind = "handed to who is paused"

    def __init__(self, target: DrillTarget, leader: Group, successor: Group) -> None:
        super().__init__(target, [successor])
        self._leader = leader
        self._successor = successor

    async def inject(self) -> None:
        """Transfer leadership to the paused conductor."""
        await self._target.transfer_leadership(self._leader, self._successor.name)


class DisableBuilder(ReversibleCalls):
    """Disable the leader's builder with debug_setExecutionMode, the remedy for a builder with valid but bad blocks."""

    kind = "builder switched off"

    def __init__(self, target: DrillTarget, leader: Group) -> None:
        super().__init__(target, [leader], "rollup-boost", HANG_S)

    async def inject(self) -> None:
        """Set rollup-boost's execution mode to disabled."""
        (group,) = self._groups
        url = group.actors[self._actor].debug
        self.register_undo(url, "debug_setExecutionMode", {"execution_mode": "enabled"})
        await operator_call(
            self._target, group, self._actor, url, "debug_setExecutionMode", {"execution_mode": "disabled"}
        )
