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
from flashblocks.chaos.commit_stages import somebody_elses
from flashblocks.chaos.faults import (
    KILL,
    RESTORED_S_MAX,
    WHOLE_GROUP,
    Fault,
    Signals,
    Victim,
    all_back,
    send_signal,
    victims,
)
from flashblocks.chaos.history import Event, Restored, Upgraded
from flashblocks.chaos.history import Fault as FaultEvent
from flashblocks.chaos.senders import Sender
from flashblocks.chaos.target import DrillError, Target
from flashblocks.conductor.health import UnhealthyReason
from flashblocks.execution.block.genesis_files import UPGRADES, activation_time
from flashblocks.wire.base_time import BLOCK_TIME_MS, GAS_LIMIT_DIVISOR

EITHER = frozenset(("lagoon", "denim"))
"""A chain can have one of them."""
DENIM = "denim"
CHECKED_BLOCKS = 50
BEGINS_IN_S = 90
"""Time for all groups but one to be started again, one after the other."""
KNOW_THE_RULES = ("op-node", "builder", "fallback-el")
"""Who reads the schedule at its start."""
ANSWER_S_MAX = 30.0
POLL_S = 0.05
OUTVOTED = UnhealthyReason.OTHER_FORKS.name.lower()

TELLTALE = bytes.fromhex("60011e50600060006201ff406000600c625b8d80fa5000")
"""Code that uses another amount of gas under each of the rules: CLZ begins with Karst, and from Lagoon on BLS12-381's
sum of 818 points is refused. Who has other rules than the block's maker finds its block invalid.
"""
TELLTALE_GAS = 7_000_000


def next_rules(target: Target, wanted: str = "") -> str:
    """The rules that the chain can change to next, or `wanted`; raises DrillError where it cannot."""
    genesis = orjson.loads(Path(target.endpoints()["genesis"]).read_bytes())
    has = {fork for fork in UPGRADES if (at := activation_time(genesis, fork)) is not None and at <= time.time()}
    left = UPGRADES[max((UPGRADES.index(fork) + 1 for fork in has), default=0) :]
    if has | {wanted} >= EITHER:
        raise DrillError("a chain has Lagoon or Denim, not both: start another one")
    if wanted in has or not left or (not wanted and has & EITHER):
        raise DrillError(f"the chain has {wanted or 'the newest rules'} already: start another one")
    if left[0] == "jovian":  # nothing that it changes is seen in a block's gas
        raise DrillError("the chain is of before Jovian: start it with --upgrade jovian@+60s first")
    return wanted or left[0]


def none_left(target: Target, wanted: str = "") -> str | None:
    """Why there is nothing to rehearse; None when there is."""
    if somebody_elses(target, "op-node") or somebody_elses(target, "fallback-el"):
        return "op-node and op-geth take new rules by flags of their own; start the chain with --upgrade instead"
    try:
        next_rules(target, wanted)
    except DrillError as error:
        return str(error)
    return None


def comes_whole(target: Target) -> str | None:
    """Why a block of this chain has no first, middle and last flashblock; None where it has."""
    path = Path(target.endpoints().get("genesis", ""))
    begun = activation_time(orjson.loads(path.read_bytes()), DENIM) if path.is_file() else None
    if begun is None or begun > time.time():
        return None
    return "its blocks come whole, one every 200 ms: kill-conductor is the same there"


class UpgradeDay(Fault):
    """The leader dies in the last block of the old rules, in the first of the new ones, and in the one after it.

    One group was not told of them: it must not lead, and stops where the rules make a difference, until it is told.
    """

    kind = "upgrade and kill"

    def __init__(
        self, target: Target, told: Sequence[dict[str, Any]], forgotten: dict[str, Any], rules: str = ""
    ) -> None:
        self.victims: list[Victim] = []
        self._target, self._told, self._forgotten = target, told, forgotten
        self._rules, self._first, self._differs = rules, 0, 0
        self._killed_at: list[float] = []

    async def prepare(self) -> None:
        """Write the schedule and start everybody else again; returns in the last block of the old rules."""
        endpoints = self._target.endpoints()
        self._rules, block_time_s = next_rules(self._target, self._rules), endpoints["block_time_s"]
        head = await self._ask("eth_getBlockByNumber", "latest", False)
        head_time = int(head["timestamp"], 16)
        blocks = int(time.time() + BEGINS_IN_S - head_time) // block_time_s
        self._first, begins = int(head["number"], 16) + blocks, head_time + blocks * block_time_s
        schedule_upgrades(Path(endpoints["data_dir"]), {self._rules: begins}, block_time_s, int(time.time()))
        for group in self._told:  # the leader last: by then a majority knows, and it has handed on
            await self._start_again(group)
        for node in endpoints["rpc_nodes"]:
            send_signal(node["pid"], signal.SIGKILL)
        await self._ask("eth_chainId")
        if await self._sealed() > self._first - 2:
            raise DrillError(f"{BEGINS_IN_S} s are too short here to start everybody again")
        await self._choose_leader_in(self._first - 1)

    async def inject(self) -> None:
        """Kill whoever leads, three blocks in a row; then send what tells the rules apart."""
        self._kill()
        for number in (self._first, self._first + 1):
            await self._choose_leader_in(number)
            self._kill()
        self._differs = self._first if self._rules == DENIM else await self._tell_apart()

    async def _tell_apart(self) -> int:
        """Send what does something else under the new rules; the block that has it."""
        endpoints = self._target.endpoints()
        account = endpoints["accounts"][-1]
        sender = Sender(endpoints["chain_id"], account["address"], account["private_key"])
        sender.nonce = int(await self._ask("eth_getTransactionCount", sender.address, "pending"), 16)
        raw, _ = sender.sign(to=None, data=TELLTALE, gas_limit=TELLTALE_GAS)
        receipt = await self._ask(
            "eth_getTransactionReceipt", await self._ask("eth_sendRawTransaction", "0x" + raw.hex())
        )
        return int(receipt["blockNumber"], 16)

    async def recovered(self, run: int) -> list[Event]:
        """The forgotten group has stopped, is told, and follows; raises DrillError for what is against the rules."""
        if self._rules == DENIM:
            await self._check_cadence()
        else:
            first = await self._ask("eth_getBlockByNumber", hex(self._first), True)
            if any(transaction["type"] != "0x7e" for transaction in first["transactions"]):
                raise DrillError(f"block {self._first}, the first of {self._rules}, holds more than deposits")
        found = await all_back(self._target, {victim: victim.pid for victim in self.victims}, run)
        conductor = await self._target.status(self._forgotten["actors"]["conductor"]["rpc"])
        head = await self._target.head(self._forgotten["actors"]["fallback-el"]["rpc"])
        if conductor is None or conductor["health"] != OUTVOTED or head is None or head >= self._differs:
            name = self._forgotten["name"]
            raise DrillError(f"{name} has other rules, and says {conductor and conductor['health']} at block {head}")
        await self._start_again(self._forgotten)
        kills = zip(self._killed_at[1:], self.victims[1:], strict=True)
        began = self._killed_at[1]
        return [
            Upgraded(began, self._rules, self._first),
            *(FaultEvent(at, run, self.kind, victim.actor, victim.group, victim.pid) for at, victim in kills),
            FaultEvent(began, run, "not told", WHOLE_GROUP, self._forgotten["name"], 0),
            *found,
            Restored(time.time(), run, 0),
        ]

    async def _check_cadence(self) -> None:
        """From the first one on every block is due 200 ms after its parent, whoever died; with a tenth of the gas."""
        before, *blocks = [
            await self._ask("eth_getBlockByNumber", hex(number), False)
            for number in range(self._first - 1, self._first + CHECKED_BLOCKS)
        ]
        due_ms = int(blocks[0]["timestamp"], 16) * 1000
        for position, block in enumerate(blocks):
            if int(block.get("timestampMs", "0x0"), 16) != due_ms + position * BLOCK_TIME_MS:
                raise DrillError(f"block {self._first + position} is of {block.get('timestampMs')}, not 200 ms later")
        if int(blocks[0]["gasLimit"], 16) != int(before["gasLimit"], 16) // GAS_LIMIT_DIVISOR:
            raise DrillError(f"block {self._first} has a gas limit of {blocks[0]['gasLimit']}")

    def _kill(self) -> None:
        send_signal(self.victims[-1].pid, signal.SIGKILL)
        self._killed_at.append(time.time())

    async def _choose_leader_in(self, number: int) -> None:
        """Wait for the middle of this block; its leader's conductor is the next victim."""
        deadline = time.monotonic() + BEGINS_IN_S + RESTORED_S_MAX
        while await self._sealed() < number - 1:
            if time.monotonic() > deadline:
                raise DrillError(f"block {number} does not begin")
            await asyncio.sleep(POLL_S)
        whole = self._rules == DENIM and number > self._first
        await asyncio.sleep(BLOCK_TIME_MS / 2000 if whole else self._target.endpoints()["block_time_s"] / 2)
        leader, _ = await self._target.wait_for_leader(RESTORED_S_MAX)
        self.victims += victims([leader], ["conductor"])

    async def _sealed(self) -> int:
        """The newest block that any conductor knows to be sealed."""
        urls = [group["actors"]["conductor"]["rpc"] for group in self._target.groups()]
        said = await asyncio.gather(*(self._target.status(url) for url in urls))
        return max(int(status["sealed"]) for status in said if status is not None)

    async def _start_again(self, group: dict[str, Any]) -> None:
        """Have a group read the schedule."""
        restart = Signals(self._target, KILL, victims([group], KNOW_THE_RULES))
        restart.strike()
        await restart.recovered(0)

    async def _ask(self, method: str, *params: Any) -> Any:
        """An rpc-node's answer, as soon as it has one; raises DrillError when it refuses, or has none in time."""
        client = self._target.client(self._target.endpoints()["rpc"]["http"])
        deadline = time.monotonic() + ANSWER_S_MAX
        while time.monotonic() < deadline:
            try:
                if (answer := await client.call(method, *params, timeout_s=ANSWER_S_MAX)) is not None:
                    return answer
            except RpcRejected as error:
                raise DrillError(f"{method}: {error}") from None
            except RpcNoResponse:
                pass
            await asyncio.sleep(POLL_S)
        raise DrillError(f"{method}: no answer within {ANSWER_S_MAX:.0f} s")
