"""An operator of a simulated cluster, who changes it through RPC methods and by replacing disks."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final

from flashblocks.actors.conductor.actor import Conductor
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.simulation.components import DEBUG_PORT, JWT_SECRET, RAFT_PORT, RPC_PORT
from flashblocks.chaos.simulation.fault_budget import FaultBudget
from flashblocks.chaos.simulation.kernel import Process
from flashblocks.chaos.simulation.network import ComponentSlot, Network
from flashblocks.chaos.simulation.observer import EDGE
from flashblocks.chaos.simulation.platform import create_platform
from flashblocks.chaos.simulation.schedule import COMPONENTS
from flashblocks.wire.hexadecimal import quantity

RETRY_S: Final = 0.1
SLOW_RETURN_S: Final = 0.5
CALL_S_MAX: Final = 3.0
MEMBERSHIP_ATTEMPTS_MAX: Final = 10
SHALLOW_REWIND_BLOCKS: Final = 4
SHALLOW_REWIND_SHARE: Final = 0.6


class Operator:
    """Runs operations in the background. It never risks more disks than the quorum can lose."""

    def __init__(self, network: Network, groups: list[str]) -> None:
        self._network = network
        self._groups = groups
        self._process = Process(network.clock, "operator", EDGE)
        platform = create_platform(network, self._process, [0.0])
        self._client = partial(platform.rpc_client, jwt_secret=JWT_SECRET, timeout_s=CALL_S_MAX)
        self._conductors = {group: self._client(f"{group}/conductor:{RPC_PORT}") for group in groups}
        self._tasks: list[asyncio.Task[None]] = []
        self.budget = FaultBudget(network, groups)

    @property
    def is_idle(self) -> bool:
        """Whether every operation has ended."""
        return all(task.done() for task in self._tasks)

    def start(self, operation: Coroutine[Any, Any, None], on_done: Callable[[], None]) -> None:
        """Run an operation in the operator's process."""

        async def run() -> None:
            await operation
            on_done()

        self._tasks.append(self._process.spawn(run()))

    def leader(self) -> str:
        """Return the group that leads in the highest epoch, or the first group if none leads."""
        epochs = {
            group: conductor.raft.replicated_state.epoch
            for group in self._groups
            if (conductor := self._conductor(group)) is not None and conductor.control.core.epoch is not None
        }
        return max(epochs, key=epochs.__getitem__, default=self._groups[0])

    def has_leader(self) -> bool:
        """Return whether any group leads."""
        conductor = self._conductor(self.leader())
        return conductor is not None and conductor.control.core.epoch is not None

    def _conductor(self, group: str) -> Conductor | None:
        conductor: Conductor | None = self._network.slots[f"{group}/conductor"].component
        return conductor

    async def _call(self, method: str, *params: Any) -> bool:
        return await self.call(self.leader(), method, *params)

    async def call(self, group: str, method: str, *params: Any) -> bool:
        """Call a group's conductor, and return whether the call is known to have succeeded."""
        try:
            await self._conductors[group].call(method, *params)
        except RpcRejected, RpcNoResponse:
            return False
        return True

    async def transfer(self, group: str) -> None:
        """Ask a group to transfer its leadership."""
        with suppress(RpcRejected, RpcNoResponse):
            await self._conductors[group].call("conductor_transferLeader")

    async def rewind(self, draw: float) -> None:
        """Ask for a rewind by a few blocks or to any block. Zero blocks discard only the open one."""
        if (conductor := self._conductor(self.leader())) is None:
            return
        head = conductor.raft.replicated_state.head_number
        if draw < SHALLOW_REWIND_SHARE:
            blocks = int(draw / SHALLOW_REWIND_SHARE * SHALLOW_REWIND_BLOCKS)
        else:
            blocks = round((draw - SHALLOW_REWIND_SHARE) / (1 - SHALLOW_REWIND_SHARE) * head)
        await self._call("conductor_rewind", quantity(max(0, head - blocks)), None, "an operator says so")

    async def reset_op_node(self, group: str) -> None:
        """Reset the derivation pipeline of a group's op-node."""
        with suppress(RpcRejected, RpcNoResponse):
            await self._client(f"{group}/op-node:{RPC_PORT}").call("admin_resetDerivationPipeline")

    async def switch_execution_mode(self, mode: str, lasts_s: float) -> None:
        """Put every rollup-boost into an execution mode for a while."""
        on, off = ({"execution_mode": each} for each in (mode, "enabled"))
        await self._switch(f"rollup-boost:{DEBUG_PORT}", "debug_setExecutionMode", on, off, lasts_s)

    async def switch_recover_mode(self, lasts_s: float) -> None:
        """Make every op-node set `noTxPool` for a while."""
        await self._switch(f"op-node:{RPC_PORT}", "admin_setRecoverMode", True, False, lasts_s)

    async def _switch(self, address: str, method: str, on: Any, off: Any, lasts_s: float) -> None:
        async def switch(group: str) -> None:
            call = partial(self._client(f"{group}/{address}").call, method)
            with suppress(RpcNoResponse):
                await call(on)
            await asyncio.sleep(lasts_s)
            await _repeat_until_done(partial(call, off))

        await asyncio.gather(*map(switch, self._groups))

    async def pause(self, group: str, lasts_s: float, is_needed: Callable[[], bool]) -> None:
        """Pause a conductor for a while, and then for as long as another operation needs that."""
        with suppress(RpcRejected, RpcNoResponse):
            await self._conductors[group].call("conductor_pause")
        await asyncio.sleep(lasts_s)
        await wait_while(is_needed)
        await self.call_until_done(group, "conductor_resume")

    async def call_until_done(self, group: str, method: str, *params: Any) -> None:
        """Call a group's conductor until the call succeeds."""
        await _repeat_until_done(partial(self._conductors[group].call, method, *params))

    async def change_member(self, method: str, group: str, away_s: float, *, is_replaced: bool = False) -> None:
        """Demote or remove a member with `method`, and make it a voter again after `away_s`.

        Args:
            is_replaced: Whether a new group with empty disks takes the place of the removed one.
        """
        if not self.budget.allows(absent=group):
            return
        self.budget.absences[group] += 1
        if group == self.leader():
            await self.transfer(group)
        if await self._try(method, group, 0) and is_replaced and self.budget.allows(lost_journal=group):
            slots = [self._network.slots[f"{group}/{component}"] for component in COMPONENTS]
            self._network.clock.after(0.0, None, replace_disks, slots)
            for slot in slots:
                self._network.clock.after(away_s, None, slot.start)
        await self._add_voter(group, away_s)

    async def grow(self, group: str, after_s: float) -> None:
        """Make a voter of a group that has never been a member."""
        self.budget.absences[group] += 1
        await self._add_voter(group, after_s)

    async def remove_competing(self, isolated: str, away_s: float, reconnect: Callable[[], None]) -> None:
        """Have a leader that was just isolated remove one member, and its successor another. Then add both again."""
        choose = self._network.clock.random.choice
        removed: list[str] = []

        async def remove(leader: str) -> None:
            group = choose([each for each in self._groups if each != leader and each not in removed] or [leader])
            if self.budget.allows(absent=group):
                self.budget.absences[group] += 1
                removed.append(group)
                await self.call(leader, "conductor_removeServer", group, 0)

        self.start(remove(isolated), lambda: None)  # it may get no response
        for _ in range(round(CALL_S_MAX / RETRY_S)):
            await asyncio.sleep(RETRY_S)
            if self.leader() != isolated and self.has_leader():
                await remove(self.leader())
                break
        await asyncio.sleep(away_s)
        reconnect()
        await wait_while(partial(self._is_locked_out, isolated))  # a further change would hide that
        await asyncio.gather(*(self._add_voter(group, 0.0) for group in removed))

    def _is_locked_out(self, group: str) -> bool:
        leader = self._conductor(self.leader())
        return leader is None or any(each.id == group and not each.caught_up for each in leader.raft.members())

    async def _add_voter(self, group: str, after_s: float) -> None:
        await asyncio.sleep(after_s)
        address = f"{group}/conductor:{RAFT_PORT}"
        if self._network.clock.draw() < 0.5:  # it takes the member a while to follow what it has missed
            client = self._network.slots[f"{group}/fallback-el"]
            self._network.clock.after(0.0, None, client.pause)
            self._network.clock.after(SLOW_RETURN_S, None, client.wake)
        if self._network.clock.draw() < 0.5:
            await self._try("conductor_addServerAsNonvoter", group, address, 0)
        is_voter = False
        while not is_voter:
            is_voter = await self._try("conductor_addServerAsVoter", group, address, 0)
            await asyncio.sleep(RETRY_S)
            is_voter = is_voter and self._votes(group)
        self.budget.absences[group] -= 1

    async def _try(self, method: str, *params: Any) -> bool:
        for _ in range(MEMBERSHIP_ATTEMPTS_MAX):
            if await self._call(method, *params):
                return True
            await asyncio.sleep(RETRY_S)
        return False

    def _votes(self, group: str) -> bool:
        """Return whether every conductor's log has the vote. One leader's log may lack a removal that is committed."""
        conductors = map(self._conductor, self._groups)
        return all(
            each is not None and any(member.id == group and member.voter for member in each.raft.members())
            for each in conductors
        )

    async def add_wrong_voter(self, group: str) -> None:
        """Try to add a voter at a port on which no Raft node listens."""
        await self._call("conductor_addServerAsVoter", "sequencer-9", f"{group}/conductor:{RAFT_PORT + 1}", 0)


async def wait_while(condition: Callable[[], bool]) -> None:
    """Wait until the condition is false. The end of the run is the limit."""
    while condition():  # noqa: ASYNC110
        await asyncio.sleep(RETRY_S)


async def _repeat_until_done(call: Callable[[], Awaitable[object]]) -> None:
    while True:  # the end of the run is the limit
        with suppress(RpcRejected, RpcNoResponse):
            await call()
            return
        await asyncio.sleep(RETRY_S)


def replace_disks(slots: list[ComponentSlot]) -> None:
    """Kill these components, and erase their data."""
    for slot in slots:
        slot.kill()
        if slot.disk is not None:
            slot.disk.erase()
