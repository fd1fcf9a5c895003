"""Network upgrade drill: roll out the schedule to all groups but one, and kill leaders around the activation."""

import asyncio
import signal
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import orjson

from flashblocks.actors.cluster.endpoints import Group
from flashblocks.actors.cluster.storage.data_directory import schedule_upgrades
from flashblocks.actors.hosts.signalling import send_signal
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.clients.senders import Sender
from flashblocks.chaos.faults.fault_points import uses_external_binary
from flashblocks.chaos.faults.process import (
    KILL,
    RESTORED_S_MAX,
    WHOLE_GROUP,
    Fault,
    SignalFault,
    Victim,
    select_victims,
    wait_until_restored,
)
from flashblocks.chaos.history import ActorRestored, FaultInjected, HistoryEvent, UpgradeActivated
from flashblocks.chaos.target import DrillError, DrillTarget
from flashblocks.conductor.health import UnhealthyReason
from flashblocks.execution.block.genesis_files import UPGRADES, activation_time
from flashblocks.wire.base_time import BLOCK_TIME_MS, GAS_LIMIT_DIVISOR

EXCLUSIVE_UPGRADES = frozenset(("lagoon", "denim"))
"""A chain can activate only one of these upgrades."""
DENIM = "denim"
CHECKED_BLOCKS = 50
ACTIVATION_DELAY_S = 90
"""Time allowed for restarting all groups but one, in sequence, before the upgrade activates."""
SCHEDULE_READERS = ("op-node", "builder", "fallback-el")
"""The components that read the upgrade schedule at startup."""
RESPONSE_S_MAX = 30.0
POLL_S = 0.05
FORK_MISMATCH_HEALTH = UnhealthyReason.OTHER_FORKS.name.lower()

UPGRADE_PROBE_CODE = bytes.fromhex("60011e50600060006201ff406000600c625b8d80fa5000")
"""Init code whose gas usage differs under each upgrade: Karst adds CLZ, and Lagoon rejects a BLS12-381 sum of 818
points. A node with different rules from the block's builder therefore finds the block invalid.
"""
UPGRADE_PROBE_GAS = 7_000_000


def next_upgrade(target: DrillTarget, wanted: str = "") -> str:
    """Return `wanted`, or else the next upgrade that the chain can activate. Raises DrillError if it cannot."""
    genesis = orjson.loads(Path(target.endpoints().genesis).read_bytes())
    active = {fork for fork in UPGRADES if (at := activation_time(genesis, fork)) is not None and at <= time.time()}
    remaining = UPGRADES[max((UPGRADES.index(fork) + 1 for fork in active), default=0) :]
    if active | {wanted} >= EXCLUSIVE_UPGRADES:
        raise DrillError("a chain can activate Lagoon or Denim, not both; start a new chain")
    if wanted in active or not remaining or (not wanted and active & EXCLUSIVE_UPGRADES):
        raise DrillError(f"the chain has already activated {wanted or 'its last upgrade'}; start a new chain")
    if remaining[0] == "jovian":  # Jovian changes nothing that shows in a block's gas usage
        raise DrillError("the chain has not activated Jovian; start it with --upgrade jovian@+60s first")
    return wanted or remaining[0]


def upgrade_skip_reason(target: DrillTarget, wanted: str = "") -> str | None:
    """Return why the upgrade drill cannot run on this cluster, or None if it can."""
    if uses_external_binary(target, "op-node") or uses_external_binary(target, "fallback-el"):
        return "external op-node and op-geth binaries take upgrades as flags; start the chain with --upgrade instead"
    try:
        next_upgrade(target, wanted)
    except DrillError as error:
        return str(error)
    return None


def single_flashblock_skip_reason(target: DrillTarget) -> str | None:
    """Return a skip reason if the chain has single-flashblock blocks, which have no first, middle and last index."""
    path = Path(target.endpoints().genesis)
    activation = activation_time(orjson.loads(path.read_bytes()), DENIM) if path.is_file() else None
    if activation is None or activation > time.time():
        return None
    return "the chain has single-flashblock blocks, one every 200 ms; run kill-conductor instead"


class UpgradeDay(Fault):
    """Kill the leader in the last block before an upgrade, in the activation block, and in the block after it.

    One group keeps the old schedule. It must not lead, and it must stop at the first block that the upgrade affects
    until it is restarted with the new schedule.
    """

    kind = "upgrade and kill"

    def __init__(self, target: DrillTarget, updated: Sequence[Group], outdated: Group, rules: str = "") -> None:
        self.victims: list[Victim] = []
        self._target = target
        self._updated = updated
        self._outdated = outdated
        self._upgrade = rules
        self._activation_block = 0
        self._diverging_block = 0
        self._killed_at: list[float] = []

    async def prepare(self) -> None:
        """Write the schedule and restart the updated groups. Return during the last block before the upgrade."""
        endpoints = self._target.endpoints()
        self._upgrade = next_upgrade(self._target, self._upgrade)
        block_time_s = int(endpoints.block_time_s)  # a chain of 200 ms blocks has no upgrade left
        head = await self._call_rpc("eth_getBlockByNumber", "latest", False)
        head_time = int(head["timestamp"], 16)
        blocks = int(time.time() + ACTIVATION_DELAY_S - head_time) // block_time_s
        self._activation_block = int(head["number"], 16) + blocks
        begins = head_time + blocks * block_time_s
        schedule_upgrades(Path(endpoints.data_dir), {self._upgrade: begins}, block_time_s, int(time.time()))
        # The leader comes last: by then a majority has the schedule and it has transferred leadership.
        for group in self._updated:
            await self._restart_group(group)
        for node in endpoints.rpc_nodes:
            send_signal(self._target.pid_dir, node.pid, signal.SIGKILL)
        await self._call_rpc("eth_chainId")
        if await self._sealed_height() > self._activation_block - 2:
            raise DrillError(
                f"restarting the groups took too long: the upgrade was scheduled {ACTIVATION_DELAY_S} s ahead"
            )
        await self._target_leader_in_block(self._activation_block - 1)

    async def inject(self) -> None:
        """Kill the leader in three consecutive blocks, then send a transaction whose result depends on the upgrade."""
        self._kill()
        for number in (self._activation_block, self._activation_block + 1):
            await self._target_leader_in_block(number)
            self._kill()
        self._diverging_block = self._activation_block if self._upgrade == DENIM else await self._send_upgrade_probe()

    async def _send_upgrade_probe(self) -> int:
        """Send a transaction that executes differently after the upgrade, and return the number of its block."""
        endpoints = self._target.endpoints()
        account = endpoints.accounts[-1]
        sender = Sender(endpoints.chain_id, account.address, account.private_key)
        sender.nonce = int(await self._call_rpc("eth_getTransactionCount", sender.address, "pending"), 16)
        raw, _ = sender.sign(to=None, data=UPGRADE_PROBE_CODE, gas_limit=UPGRADE_PROBE_GAS)
        receipt = await self._call_rpc(
            "eth_getTransactionReceipt", await self._call_rpc("eth_sendRawTransaction", "0x" + raw.hex())
        )
        return int(receipt["blockNumber"], 16)

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Verify that the outdated group stopped, then restart it. Raises DrillError if the upgrade misbehaved."""
        if self._upgrade == DENIM:
            await self._check_cadence()
        else:
            first = await self._call_rpc("eth_getBlockByNumber", hex(self._activation_block), True)
            if any(transaction["type"] != "0x7e" for transaction in first["transactions"]):
                raise DrillError(
                    f"{self._upgrade} activation block {self._activation_block} contains non-deposit transactions"
                )
        found = await wait_until_restored(self._target, {victim: victim.pid for victim in self.victims}, run)
        conductor = await self._target.conductor_status(self._outdated)
        head = await self._target.head(self._outdated.actors["fallback-el"].rpc)
        if (
            conductor is None
            or conductor.health != FORK_MISMATCH_HEALTH
            or head is None
            or head >= self._diverging_block
        ):
            name = self._outdated.name
            raise DrillError(
                f"outdated {name} should have stopped, but is {conductor and conductor.health} at block {head}"
            )
        await self._restart_group(self._outdated)
        kills = zip(self._killed_at[1:], self.victims[1:], strict=True)
        began = self._killed_at[1]
        return [
            UpgradeActivated(began, self._upgrade, self._activation_block),
            *(FaultInjected(at, run, self.kind, victim.actor, victim.group, victim.pid) for at, victim in kills),
            FaultInjected(began, run, "not told", WHOLE_GROUP, self._outdated.name, 0),
            *found,
            ActorRestored(time.time(), run, 0),
        ]

    async def _check_cadence(self) -> None:
        """Verify that blocks are 200 ms apart from Denim's activation on, despite failovers, with a tenth of the gas
        limit.
        """
        before, *blocks = [
            await self._call_rpc("eth_getBlockByNumber", hex(number), False)
            for number in range(self._activation_block - 1, self._activation_block + CHECKED_BLOCKS)
        ]
        due_ms = int(blocks[0]["timestamp"], 16) * 1000
        for position, block in enumerate(blocks):
            if int(block.get("timestampMs", "0x0"), 16) != due_ms + position * BLOCK_TIME_MS:
                raise DrillError(
                    f"block {self._activation_block + position} has timestampMs {block.get('timestampMs')}, "
                    "which is not 200 ms after its parent"
                )
        if int(blocks[0]["gasLimit"], 16) != int(before["gasLimit"], 16) // GAS_LIMIT_DIVISOR:
            raise DrillError(f"block {self._activation_block} has the wrong gas limit {blocks[0]['gasLimit']}")

    def _kill(self) -> None:
        send_signal(self._target.pid_dir, self.victims[-1].pid, signal.SIGKILL)
        self._killed_at.append(time.time())

    async def _target_leader_in_block(self, number: int) -> None:
        """Wait until the middle of block `number`, then add the current leader's conductor to the victims."""
        deadline = time.monotonic() + ACTIVATION_DELAY_S + RESTORED_S_MAX
        while await self._sealed_height() < number - 1:
            if time.monotonic() > deadline:
                raise DrillError(f"timed out waiting for block {number} to start")
            await asyncio.sleep(POLL_S)
        whole = self._upgrade == DENIM and number > self._activation_block
        await asyncio.sleep(BLOCK_TIME_MS / 2000 if whole else self._target.endpoints().block_time_s / 2)
        leader, _ = await self._target.wait_for_leader(RESTORED_S_MAX)
        self.victims += select_victims([leader], ["conductor"])

    async def _sealed_height(self) -> int:
        """Return the highest sealed block number that any conductor reports."""
        statuses = await asyncio.gather(*map(self._target.conductor_status, self._target.groups()))
        return max(status.sealed or 0 for status in statuses if status is not None)

    async def _restart_group(self, group: Group) -> None:
        """Restart the components of a group that read the upgrade schedule."""
        restart = SignalFault(self._target, KILL, select_victims([group], SCHEDULE_READERS))
        restart.send_signals()
        await restart.recovered(0)

    async def _call_rpc(self, method: str, *params: Any) -> Any:
        """Call the rpc-node until it returns a non-null result. Raises DrillError on rejection or timeout."""
        client = self._target.client(self._target.rpc_url())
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
        raise DrillError(f"{method}: no result within {RESPONSE_S_MAX:.0f} s")
