"""The drill for a development chain: kill the leader's group while a client calls the test methods without a pause."""

import asyncio
from pathlib import Path
from secrets import token_hex
from typing import Any

import orjson

from flashblocks.actors.cluster.endpoints import Group
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.drills.definition import Drill
from flashblocks.chaos.faults.process import ACTORS, KILL, SignalFault, select_victims
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import DrillError, DrillTarget

CALL_S_MAX = 60.0
HEAD_S_MAX = 20.0
POLL_S = 0.1
ROUNDS_AFTER_KILL = 3
WETH = "0x4200000000000000000000000000000000000006"
BALANCE_OF = "0x70a08231"


def dev_methods_drill() -> Drill:
    """Return the drill."""
    return Drill(
        name="dev-methods",
        title="SIGKILL the leader's group during anvil's test methods; each must take effect once, in every group",
        row="a development chain loses its leader",
        fault=lambda context: KillDuringTestMethods(context.target, context.leader, context.random.random()),
        is_irreversible=True,  # it edits the state and advances the chain's clock
        needs_dev_chain=True,
        preconditions=(dev_chain_skip_reason,),
    )


def dev_chain_skip_reason(target: DrillTarget) -> str | None:
    """Return a skip reason unless the cluster runs a development chain with an rpc-node."""
    endpoints = target.endpoints()
    path = Path(endpoints.genesis)
    if endpoints.rpc_nodes and path.is_file() and orjson.loads(path.read_bytes())["config"].get("devChain"):
        return None
    return "it needs a development chain; run it alone, or on a cluster started with: flashblocks up --dev"


class KillDuringTestMethods(SignalFault):
    """Edits a new account in rounds, before, during and after the kill. Every call must succeed."""

    def __init__(self, target: DrillTarget, leader: Group, delay_s: float) -> None:
        super().__init__(target, KILL, select_victims([leader], ACTORS))
        self._node = ""
        self._delay_s = delay_s
        self._account = "0x" + token_hex(20)
        self._rounds = 0
        self._last_round: int | None = None
        self._calling: asyncio.Task[None] | None = None

    async def prepare(self) -> None:
        """Finish one round, and continue in the background until a random point of a later one."""
        self._node = self._target.endpoints().rpc_nodes[0].http
        await self._run_round()
        self._calling = asyncio.create_task(self._run_rounds())
        await asyncio.sleep(self._delay_s)

    async def inject(self) -> None:
        """Kill the group."""
        await super().inject()
        self._last_round = self._rounds + ROUNDS_AFTER_KILL

    async def lift(self) -> None:
        """Let the calls go on; Ray restarts the group."""

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Check the effects and the groups' state roots. Raises DrillError if they are wrong."""
        assert self._calling is not None
        await self._calling
        events = await super().recovered(run)
        head = await self._call("eth_getBlockByNumber", "latest", False)
        account, at = self._account, head["number"]
        results = {
            "anvil_addBalance": await self._call("eth_getBalance", account, at),
            "anvil_setNonce": await self._call("eth_getTransactionCount", account, at),
            "anvil_setCode": await self._call("eth_getCode", account, at),
            "anvil_setStorageAt": await self._call("eth_getStorageAt", account, "0x0", at),
            "anvil_dealERC20": await self._call("eth_call", {"to": WETH, "data": BALANCE_OF + _word(account)[2:]}, at),
        }
        for method, result in results.items():
            if int(result, 16) != self._rounds:
                raise DrillError(f"after {self._rounds} calls of {method}, its value is {int(result, 16)}")
        for group in self._target.groups():
            for client in ("builder", "fallback-el"):
                root = await self._state_root(group.actors[client].rpc, at)
                if root != head["stateRoot"]:
                    raise DrillError(f"{group.name}/{client} has state root {root} in block {int(at, 16)}")
        return events

    def abandon(self) -> None:
        """Stop calling."""
        if self._calling is not None:
            self._calling.cancel()

    async def _run_rounds(self) -> None:
        while self._last_round is None or self._rounds < self._last_round:
            await self._run_round()

    async def _run_round(self) -> None:
        account = self._account
        value = hex(self._rounds + 1)
        await self._call("anvil_addBalance", account, "0x1")
        await self._call("anvil_setNonce", account, value)
        await self._call("anvil_setCode", account, _word(value))
        await self._call("anvil_setStorageAt", account, "0x0", _word(value))
        await self._call("anvil_dealERC20", account, WETH, value)
        await self._call("evm_increaseTime", 1)
        await self._call("evm_mine")
        self._rounds += 1

    async def _state_root(self, url: str, number: str) -> str | None:
        for _ in range(int(HEAD_S_MAX / POLL_S)):
            if (block := await self._call("eth_getBlockByNumber", number, False, url=url)) is not None:
                return str(block["stateRoot"])
            await asyncio.sleep(POLL_S)
        return None

    async def _call(self, method: str, *params: Any, url: str = "") -> Any:
        try:
            return await self._target.client(url or self._node).call(method, *params, timeout_s=CALL_S_MAX)
        except (RpcRejected, RpcNoResponse) as error:
            raise DrillError(f"{method} failed: {error}") from None


def _word(quantity: str) -> str:
    return f"{int(quantity, 16):#066x}"
