"""A development chain of production components in the simulator, for tests that call it as a developer would."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing
from typing import Any

from flashblocks.chaos.simulation.cluster import ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.edge import EDGE
from flashblocks.chaos.simulation.execution_layer import GENESIS_TIME_S
from flashblocks.chaos.simulation.kernel import Process
from flashblocks.chaos.simulation.platform import create_platform
from flashblocks.chaos.simulation.real_execution import CLIENTS, ETH_RPC_PORT
from flashblocks.chaos.simulation.schedule import RPC_NODES
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import DEFAULT_CHAIN_ID
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.hexadecimal import data

NEVER_S = 10**9
TEST_S_MAX = 90.0
CALL_S_MAX = 60.0
POLL_S = 0.05


class DevChain(SimulatedCluster):
    """A cluster without faults or wallets. `call` and `other` are the clients of its two rpc-nodes."""

    def __init__(self, seed: int = 0, groups: int = 3, *, single_flashblock: bool = False) -> None:
        options = SimulationOptions(
            shape=ClusterShape(groups, 2, 200, -110, 0.0, 0),
            schedule=(),
            fork_s=NEVER_S,
            single_flashblock_from=0 if single_flashblock else GENESIS_TIME_S + NEVER_S,
            real_execution=True,
            rewindable=True,
        )
        super().__init__(seed, options)
        self._user = Process(self.clock, CLIENTS, EDGE)
        self.network.slots[CLIENTS].process = self._user  # the wallets then do not start
        platform = create_platform(self.network, self._user, [float(GENESIS_TIME_S)])
        self.call, self.other = (
            platform.rpc_client(f"http://{name}:{ETH_RPC_PORT}", timeout_s=CALL_S_MAX).call for name in RPC_NODES
        )

    def play(self, scenario: Callable[["DevChain"], Awaitable[None]]) -> None:
        """Run the scenario once the chain has a block, then check that all nodes have the same blocks."""

        async def run() -> None:
            await asyncio.sleep(1)
            await self.blocks(1)
            await scenario(self)
            await self.blocks(2)

        with closing(self), self.clock.as_running_loop():
            task = self._user.spawn(run())
            while not task.done():
                assert self.clock.now < TEST_S_MAX, f"the scenario did not finish: {self._execution.heads()}"
                self.clock.run(self.clock.now + POLL_S)
            task.result()
            chains = [[block.hash for block in chain] for _, chain in self._execution.chains()]
            assert len({tuple(chain[: min(map(len, chains))]) for chain in chains}) == 1

    async def blocks(self, count: int) -> None:
        """Wait until every execution client and rpc-node is `count` blocks past the present head."""
        target = max(self._execution.heads().values()) + count
        while min(self._execution.heads().values()) < target:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)

    async def number(self, method: str, *params: Any) -> int:
        """Call a method that returns a quantity or a word."""
        return int(await self.call(method, *params), 16)

    def leader(self) -> str:
        """Return the name of the leading group."""
        conductors = {group: self.network.slots[f"{group}/conductor"].component for group in self.groups}
        return next(group for group, each in conductors.items() if each and each.raft.is_leader)


def signed(account: int, nonce: int, **fields: Any) -> str:
    """Return a signed transaction from a test account, by default a transfer to itself."""
    sender = TEST_ACCOUNTS[account]
    fields = {"to": sender.address, **fields}
    return data(sign_transaction(sender.private_key, chain_id=DEFAULT_CHAIN_ID, nonce=nonce, **fields))
