"""An operator of a simulated cluster, who changes it through RPC methods and by replacing disks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final

from flashblocks.actors.conductor.actor import RAFT_DIRECTORY, Conductor
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.simulation.components import DEBUG_PORT, JWT_SECRET, RAFT_PORT, RPC_PORT
from flashblocks.chaos.simulation.data_directory import DataDirectory
from flashblocks.chaos.simulation.kernel import Process
from flashblocks.chaos.simulation.network import ComponentSlot, Network
from flashblocks.chaos.simulation.observer import EDGE
from flashblocks.chaos.simulation.platform import create_platform
from flashblocks.chaos.simulation.schedule import COMPONENTS
from flashblocks.raft.journal import REJOINING_FILE, VOTE_FILE
from flashblocks.raft.records import SEGMENT_HEADER_BYTES
from flashblocks.wire.hexadecimal import quantity

RETRY_S: Final = 0.1
NOTICE_S: Final = 0.1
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
        self._is_changing_members = False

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

    def _conductor(self, group: str) -> Conductor | None:
        conductor: Conductor | None = self._network.slots[f"{group}/conductor"].component
        return conductor

    async def _call(self, method: str, *params: Any) -> bool:
        """Call the leader, and return whether the call is known to have succeeded."""
        try:
            await self._conductors[self.leader()].call(method, *params)
        except (RpcRejected, RpcNoResponse):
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

    async def pause(self, group: str, lasts_s: float) -> None:
        """Pause a conductor for a while."""
        with suppress(RpcRejected, RpcNoResponse):
            await self._conductors[group].call("conductor_pause")
        await asyncio.sleep(lasts_s)
        await _repeat_until_done(partial(self._conductors[group].call, "conductor_resume"))

    def may_override(self) -> bool:
        """Return whether a leader has all that was published, and the others could return with their votes."""
        leader = self._conductor(self.leader())
        is_sequencing = (
            leader is not None and leader.control.core.epoch is not None and leader.control.core.control.active
        )
        return is_sequencing and not any(map(self._is_rejoining, self._groups))

    async def override_leader(self, lasts_s: float) -> None:
        """Kill the followers' conductors, and follow the runbook for running without a quorum until they are back."""
        leader = self.leader()
        call = partial(self._conductors[leader].call, "conductor_overrideLeader")
        slots = [self._network.slots[f"{group}/conductor"] for group in self._groups if group != leader]
        for slot in slots:
            self._network.clock.after(0.0, None, slot.kill)
        await asyncio.sleep(NOTICE_S)
        await _repeat_until_done(partial(call, True))
        await asyncio.sleep(lasts_s)
        for slot in slots:
            self._network.clock.after(0.0, None, slot.start)
        conductor = self._conductor(leader)
        while conductor is not None and conductor.state_selector.standalone is not None:  # noqa: ASYNC110
            await asyncio.sleep(RETRY_S)
        await _repeat_until_done(partial(call, False))

    def may_lose_journal(self, group: str) -> bool:
        """Return whether a quorum's journals would remain intact without that of this group."""
        lost = {group, *(each for each in self._groups if self._is_rejoining(each))}
        return not self._is_changing_members and len(lost) <= (len(self._groups) - 1) // 2

    def _is_rejoining(self, group: str) -> bool:
        return is_rejoining(self._network.slots[f"{group}/conductor"].disk)

    async def change_member(self, method: str, group: str, away_s: float, *, is_replaced: bool = False) -> None:
        """Demote or remove a member with `method`, and make it a voter again after `away_s`.

        Args:
            is_replaced: Whether a new group with empty disks takes the place of the removed one.
        """
        if self._is_changing_members or any(map(self._is_rejoining, self._groups)):
            return
        self._is_changing_members = True
        if group == self.leader():
            await self.transfer(group)
        if await self._try(method, group, 0) and is_replaced:
            slots = [self._network.slots[f"{group}/{component}"] for component in COMPONENTS]
            self._network.clock.after(0.0, None, replace_disks, slots)
            for slot in slots:
                self._network.clock.after(away_s, None, slot.start)
        await asyncio.sleep(away_s)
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
        self._is_changing_members = False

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


async def _repeat_until_done(call: Callable[[], Awaitable[object]]) -> None:
    while True:  # the end of the run is the limit
        with suppress(RpcRejected, RpcNoResponse):
            await call()
            return
        await asyncio.sleep(RETRY_S)


def is_rejoining(disk: DataDirectory) -> bool:
    """Return whether a conductor's journal is damaged or missing, or has not been refilled since it was."""
    directory = disk.path / RAFT_DIRECTORY
    is_damaged = any(path.stat().st_size < SEGMENT_HEADER_BYTES for path in directory.glob("log-*.segment"))
    return (
        is_damaged or disk.is_damaged or (directory / REJOINING_FILE).exists() or not (directory / VOTE_FILE).exists()
    )


def replace_disks(slots: list[ComponentSlot]) -> None:
    """Kill these components, and erase their data."""
    for slot in slots:
        slot.kill()
        if slot.disk is not None:
            slot.disk.erase()
