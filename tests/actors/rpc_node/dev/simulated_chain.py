"""A development chain in the simulator: every production component on a virtual clock, and one client."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing
from typing import Any

from flashblocks.chaos.simulation.cluster import ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.execution import CLIENTS, ETH_RPC_PORT, GENESIS_TIME_S
from flashblocks.chaos.simulation.kernel import Process
from flashblocks.chaos.simulation.observer import EDGE
from flashblocks.chaos.simulation.platform import create_platform
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import DEFAULT_CHAIN_ID
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.hexadecimal import data

NEVER = 1 << 40
SIMULATED_S_MAX = 200.0
SENDER = data(TEST_ACCOUNTS[-1].address)  # not one of the simulator's wallets
RECIPIENT = "0x" + "11" * 20


class SimulatedChain:
    """The client's side of the chain, and its faults."""

    def __init__(self, cluster: SimulatedCluster, process: Process) -> None:
        self.cluster = cluster
        platform = create_platform(cluster.network, process, [float(GENESIS_TIME_S)])
        self.nodes = [platform.rpc_client(f"http://rpc-{n}:{ETH_RPC_PORT}", timeout_s=120.0) for n in range(2)]
        self.call = self.nodes[0].call

    @property
    def now(self) -> float:
        return self.cluster.clock.now

    async def block(self, name: int | str = "latest") -> dict[str, Any]:
        """Return a block, with its number and timestamp as integers."""
        block = await self.call("eth_getBlockByNumber", hex(name) if isinstance(name, int) else name, False)
        return {**block, "number": int(block["number"], 16), "timestamp": int(block["timestamp"], 16)}

    async def transfer(self, **fields: Any) -> str:
        """Send one wei with `eth_sendTransaction`."""
        return await self.call("eth_sendTransaction", {"from": SENDER, "to": RECIPIENT, "value": "0x1", **fields})

    async def block_of(self, tx_hash: str) -> dict[str, Any]:
        """Return the sealed block that a transaction's receipt names."""
        receipt = await self.call("eth_getTransactionReceipt", tx_hash)
        block = await self.block(int(receipt["blockNumber"], 16))
        assert block["hash"] == receipt["blockHash"]
        return block

    async def number(self, method: str, *params: Any) -> int:
        """Call a method that returns a quantity or a word."""
        return int(await self.call(method, *params), 16)

    async def received(self) -> int:
        """Return the number of transfers in sealed blocks."""
        return int(await self.call("eth_getBalance", RECIPIENT, hex((await self.block())["number"])), 16)

    def component(self, name: str) -> Any:
        return self.cluster.network.slots[name].component

    @property
    def leader(self) -> str | None:
        """The group with the newest leadership."""
        conductors = {group: self.component(f"{group}/conductor") for group in self.cluster.groups}
        epochs = {group: each.control.core.epoch for group, each in conductors.items() if each is not None}
        return max((group for group in epochs if epochs[group]), key=epochs.__getitem__, default=None)

    def kill(self, slot: Any, after_s: float, restart_s: float) -> None:
        """Kill a component `after_s` from now, and restart it later."""
        self.cluster.clock.after(after_s, None, slot.kill)
        self.cluster.clock.after(after_s + restart_s, None, slot.start)

    def kill_leader(self, after_s: float, restart_s: float = 3.0) -> None:
        """Kill the whole leading group `after_s` from now, and restart it later."""
        for slot in self.cluster.network.slots.values():
            if slot.host == self.leader:
                self.kill(slot, after_s, restart_s)

    async def assert_groups_agree(self) -> None:
        """Assert that every execution client gets the head within two seconds, with the same state root."""
        head = await self.block()
        await asyncio.sleep(2)
        for group in self.cluster.groups:
            for client in ("builder", "fallback-el"):
                header = self.component(f"{group}/{client}").client.live.chain.by_number(head["number"]).header
                assert (data(header.hash), data(header.state_root)) == (head["hash"], head["stateRoot"])


def signed(account: int, nonce: int, **fields: Any) -> str:
    """Return a signed transaction from a test account, by default a transfer to itself."""
    sender = TEST_ACCOUNTS[account]
    fields = {"to": sender.address, **fields}
    return data(sign_transaction(sender.private_key, chain_id=DEFAULT_CHAIN_ID, nonce=nonce, **fields))


def run_on_dev_chain(
    scenario: Callable[[SimulatedChain], Awaitable[None]],
    *,
    groups: int = 2,
    subsecond: bool = False,
    seed: int = 0,
    rewindable: bool = True,
) -> None:
    """Run a scenario once the chain has its first block."""
    options = SimulationOptions(
        shape=ClusterShape(groups, 2, 200, -110, 0.0, 0),
        schedule=(),
        fork_s=NEVER,
        single_flashblock_from=0 if subsecond else NEVER,
        rewindable=rewindable,
    )
    cluster = SimulatedCluster(seed, options)
    clock = cluster.clock
    with closing(cluster), clock.as_running_loop():
        clock.run(0.05)
        cluster.network.slots[CLIENTS].kill()  # the simulator's own wallets
        process = Process(clock, "developer", EDGE)
        chain = process.run_inside(SimulatedChain, cluster, process)

        async def main() -> None:
            while not (await chain.block())["number"]:
                assert clock.now < 10, "the chain does not start"
                await asyncio.sleep(0.1)
            await scenario(chain)

        task = process.spawn(main())
        while not task.done():
            assert clock.now < SIMULATED_S_MAX, "the scenario does not end"
            clock.run(clock.now + 0.1)
            cluster.check()
        task.result()
