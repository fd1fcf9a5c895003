"""The day on which the chain's rules change: the schedule is rolled out, one group is forgotten, and leaders die."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import orjson

from flashblocks.actors.cluster.data_directory import schedule_upgrades
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.fault_point_faults import uses_external_binary
from flashblocks.chaos.faults import (
    KILL,
    RESTORED_S_MAX,
    WHOLE_GROUP,
    Fault,
    SignalFault,
    Victim,
    select_victims,
    send_signal,
    wait_until_restored,
)
from flashblocks.chaos.history import ActorRestored, HistoryEvent, UpgradeActivated
from flashblocks.chaos.history import FaultInjected as FaultEvent
from flashblocks.chaos.senders import Sender
from flashblocks.chaos.target import ClusterClient, DrillError
from flashblocks.conductor.health import UnhealthyReason
from flashblocks.execution.block.genesis_files import UPGRADES, activation_time
from flashblocks.wire.base_time import BLOCK_TIME_MS, GAS_LIMIT_DIVISOR

EXCLUSIVE_UPGRADES = frozenset(("lagoon", "denim"))
"""A chain can have one of them."""
DENIM = "denim"
CHECKED_BLOCKS = 50
ACTIVATION_DELAY_S = 90
"""Time for all groups but one to be started again, one after the other."""
SCHEDULE_READERS = ("op-node", "builder", "fallback-el")
"""Who reads the schedule at its start."""
RESPONSE_S_MAX = 30.0
POLL_S = 0.05
FORK_MISMATCH_HEALTH = UnhealthyReason.OTHER_FORKS.name.lower()

UPGRADE_PROBE_CODE = bytes.fromhex("60011e50600060006201ff406000600c625b8d80fa5000")
"""Code that uses another amount of gas under each of the rules: CLZ begins with Karst, and from Lagoon on BLS12-381's
sum of 818 points is refused. Who has other rules than the block's maker finds its block invalid.
"""
UPGRADE_PROBE_GAS = 7_000_000


def next_upgrade(target: ClusterClient, wanted: str = "") -> str:
    """The rules that the chain can change to next, or `wanted`; raises DrillError where it cannot."""
    genesis = orjson.loads(Path(target.endpoints()["genesis"]).read_bytes())
    active = {fork for fork in UPGRADES if (at := activation_time(genesis, fork)) is not None and at <= time.time()}
    remaining = UPGRADES[max((UPGRADES.index(fork) + 1 for fork in active), default=0) :]
    if active | {wanted} >= EXCLUSIVE_UPGRADES:
        raise DrillError("a chain has Lagoon or Denim, not both: start another one")
    if wanted in active or not remaining or (not wanted and active & EXCLUSIVE_UPGRADES):
        raise DrillError(f"the chain has {wanted or 'the newest rules'} already: start another one")
    if remaining[0] == "jovian":  # nothing that it changes is seen in a block's gas
        raise DrillError("the chain is of before Jovian: start it with --upgrade jovian@+60s first")
    return wanted or remaining[0]


def upgrade_skip_reason(target: ClusterClient, wanted: str = "") -> str | None:
    """Why there is nothing to rehearse; None when there is."""
    if uses_external_binary(target, "op-node") or uses_external_binary(target, "fallback-el"):
        return "op-node and op-geth take new rules by flags of their own; start the chain with --upgrade instead"
    try:
        next_upgrade(target, wanted)
    except DrillError as error:
        return str(error)
    return None


def single_flashblock_skip_reason(target: ClusterClient) -> str | None:
    """Why a block of this chain has no first, middle and last flashblock; None where it has."""
    path = Path(target.endpoints().get("genesis", ""))
    activation = activation_time(orjson.loads(path.read_bytes()), DENIM) if path.is_file() else None
    if activation is None or activation > time.time():
        return None
    return "its blocks come whole, one every 200 ms: kill-conductor is the same there"


class UpgradeDay(Fault):
    """The leader dies in the last block of the old rules, in the first of the new ones, and in the one after it.

    One group was not told of them: it must not lead, and stops where the rules make a difference, until it is told.
    """

    kind = "upgrade and kill"

    def __init__(
        self, target: ClusterClient, updated: Sequence[dict[str, Any]], outdated: dict[str, Any], rules: str = ""
    ) -> None:
        self.victims: list[Victim] = []
        self._target, self._updated, self._outdated = target, updated, outdated
        self._upgrade, self._activation_block, self._diverging_block = rules, 0, 0
        self._killed_at: list[float] = []

    async def prepare(self) -> None:
        """Write the schedule and start everybody else again; returns in the last block of the old rules."""
        endpoints = self._target.endpoints()
        self._upgrade, block_time_s = next_upgrade(self._target, self._upgrade), endpoints["block_time_s"]
        head = await self._call_rpc("eth_getBlockByNumber", "latest", False)
        head_time = int(head["timestamp"], 16)
        blocks = int(time.time() + ACTIVATION_DELAY_S - head_time) // block_time_s
        self._activation_block, begins = int(head["number"], 16) + blocks, head_time + blocks * block_time_s
        schedule_upgrades(Path(endpoints["data_dir"]), {self._upgrade: begins}, block_time_s, int(time.time()))
        for group in self._updated:  # the leader last: by then a majority knows, and it has handed on
            await self._restart_group(group)
        for node in endpoints["rpc_nodes"]:
            send_signal(node["pid"], signal.SIGKILL)
        await self._call_rpc("eth_chainId")
        if await self._sealed_height() > self._activation_block - 2:
            raise DrillError(f"{ACTIVATION_DELAY_S} s are too short here to start everybody again")
        await self._target_leader_in_block(self._activation_block - 1)

    async def inject(self) -> None:
        """Kill whoever leads, three blocks in a row; then send what tells the rules apart."""
        self._kill()
        for number in (self._activation_block, self._activation_block + 1):
            await self._target_leader_in_block(number)
            self._kill()
        self._diverging_block = self._activation_block if self._upgrade == DENIM else await self._send_upgrade_probe()

    async def _send_upgrade_probe(self) -> int:
        """Send what does something else under the new rules; the block that has it."""
        endpoints = self._target.endpoints()
        account = endpoints["accounts"][-1]
        sender = Sender(endpoints["chain_id"], account["address"], account["private_key"])
        sender.nonce = int(await self._call_rpc("eth_getTransactionCount", sender.address, "pending"), 16)
        raw, _ = sender.sign(to=None, data=UPGRADE_PROBE_CODE, gas_limit=UPGRADE_PROBE_GAS)
        receipt = await self._call_rpc(
            "eth_getTransactionReceipt", await self._call_rpc("eth_sendRawTransaction", "0x" + raw.hex())
        )
        return int(receipt["blockNumber"], 16)

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """The forgotten group has stopped, is told, and follows; raises DrillError for what is against the rules."""
        if self._upgrade == DENIM:
            await self._check_cadence()
        else:
            first = await self._call_rpc("eth_getBlockByNumber", hex(self._activation_block), True)
            if any(transaction["type"] != "0x7e" for transaction in first["transactions"]):
                raise DrillError(
                    f"block {self._activation_block}, the first of {self._upgrade}, holds more than deposits"
                )
        found = await wait_until_restored(self._target, {victim: victim.pid for victim in self.victims}, run)
        conductor = await self._target.status(self._outdated["actors"]["conductor"]["rpc"])
        head = await self._target.head(self._outdated["actors"]["fallback-el"]["rpc"])
        if (
            conductor is None
            or conductor["health"] != FORK_MISMATCH_HEALTH
            or head is None
            or head >= self._diverging_block
        ):
            name = self._outdated["name"]
            raise DrillError(f"{name} has other rules, and says {conductor and conductor['health']} at block {head}")
        await self._restart_group(self._outdated)
        kills = zip(self._killed_at[1:], self.victims[1:], strict=True)
        began = self._killed_at[1]
        return [
            UpgradeActivated(began, self._upgrade, self._activation_block),
            *(FaultEvent(at, run, self.kind, victim.actor, victim.group, victim.pid) for at, victim in kills),
            FaultEvent(began, run, "not told", WHOLE_GROUP, self._outdated["name"], 0),
            *found,
            ActorRestored(time.time(), run, 0),
        ]

    async def _check_cadence(self) -> None:
        """From the first one on every block is due 200 ms after its parent, whoever died; with a tenth of the gas."""
        before, *blocks = [
            await self._call_rpc("eth_getBlockByNumber", hex(number), False)
            for number in range(self._activation_block - 1, self._activation_block + CHECKED_BLOCKS)
        ]
        due_ms = int(blocks[0]["timestamp"], 16) * 1000
        for position, block in enumerate(blocks):
            if int(block.get("timestampMs", "0x0"), 16) != due_ms + position * BLOCK_TIME_MS:
                raise DrillError(
                    f"block {self._activation_block + position} is of {block.get('timestampMs')}, not 200 ms later"
                )
        if int(blocks[0]["gasLimit"], 16) != int(before["gasLimit"], 16) // GAS_LIMIT_DIVISOR:
            raise DrillError(f"block {self._activation_block} has a gas limit of {blocks[0]['gasLimit']}")

    def _kill(self) -> None:
        send_signal(self.victims[-1].pid, signal.SIGKILL)
        self._killed_at.append(time.time())

    async def _target_leader_in_block(self, number: int) -> None:
        """Wait for the middle of this block; its leader's conductor is the next victim."""
        deadline = time.monotonic() + ACTIVATION_DELAY_S + RESTORED_S_MAX
        while await self._sealed_height() < number - 1:
            if time.monotonic() > deadline:
                raise DrillError(f"block {number} does not begin")
            await asyncio.sleep(POLL_S)
        whole = self._upgrade == DENIM and number > self._activation_block
        await asyncio.sleep(BLOCK_TIME_MS / 2000 if whole else self._target.endpoints()["block_time_s"] / 2)
        leader, _ = await self._target.wait_for_leader(RESTORED_S_MAX)
        self.victims += select_victims([leader], ["conductor"])

    async def _sealed_height(self) -> int:
        """The newest block that any conductor knows to be sealed."""
        urls = [group["actors"]["conductor"]["rpc"] for group in self._target.groups()]
        statuses = await asyncio.gather(*(self._target.status(url) for url in urls))
        return max(int(status["sealed"]) for status in statuses if status is not None)

    async def _restart_group(self, group: dict[str, Any]) -> None:
        """Have a group read the schedule."""
        restart = SignalFault(self._target, KILL, select_victims([group], SCHEDULE_READERS))
        restart.send_signals()
        await restart.recovered(0)

    async def _call_rpc(self, method: str, *params: Any) -> Any:
        """An rpc-node's answer, as soon as it has one; raises DrillError when it refuses, or has none in time."""
        client = self._target.client(self._target.endpoints()["rpc"]["http"])
        deadline = time.monotonic() + RESPONSE_S_MAX
        while time.monotonic() < deadline:
            try:
                if (response := await client.call(method, *params, timeout_s=RESPONSE_S_MAX)) is not None:
                    return response
            except RpcRejected as error:
                raise DrillError(f"{method}: {error}") from None
            except RpcNoResponse:
                pass
            await asyncio.sleep(POLL_S)
        raise DrillError(f"{method}: no answer within {RESPONSE_S_MAX:.0f} s")
