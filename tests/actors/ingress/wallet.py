"""A wallet that uses rpc-nodes and ingresses on the virtual clock, while the chain stands still."""

import asyncio
import json
from collections.abc import Sequence
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import structlog

from flashblocks.actors.rpc_node.actor import RpcNode, Settings
from flashblocks.chaos.simulation.data_directory import DataDirectory
from flashblocks.chaos.simulation.network import ComponentSlot
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import default_genesis
from flashblocks.wire.hexadecimal import data, to_int
from tests.actors.execution.fake_client import signed_transfer_hex
from tests.actors.ingress.simulated import (
    CONNECT_S,
    PORT,
    announce_builder,
    client_of,
    spawn_ingress,
    spawn_pools,
    url_of,
)
from tests.support.virtual_clock import World

ALICE = data(TEST_ACCOUNTS[0].address)


class Wallet:
    """One account, and the pools and rpc-nodes that it uses."""

    def __init__(self, world: World, directory: Path) -> None:
        self.world = world
        self.pools = spawn_pools(world, 3)
        self.builder = self.pools[1]
        self.nodes: list[ComponentSlot] = []
        self.sent = 0
        self._genesis_path = directory / "genesis.json"
        self._genesis_path.write_text(json.dumps(default_genesis()))

    async def add_node(self, *ingress_urls: str, disk: DataDirectory | None = None) -> None:
        settings = Settings(
            name=f"rpc-{len(self.nodes)}",
            port=PORT,
            data_dir="" if disk is None else str(disk.path),
            genesis_path=str(self._genesis_path),
            stream_urls=[],
            execution_urls=[url_of(pool) for pool in self.pools],
            ingress_urls=ingress_urls,
        )
        log = structlog.get_logger()
        self.nodes.append(self.world.spawn(settings.name, lambda platform: RpcNode(settings, log, platform), disk))
        await asyncio.sleep(CONNECT_S)

    async def add_ingress_and_two_nodes(self, **settings: Any) -> ComponentSlot:
        ingress = await spawn_ingress(self.world, self.pools, **settings)
        await self.add_node(url_of(ingress))
        await self.add_node(url_of(ingress))
        await announce_builder(self.builder)
        return ingress

    async def pending_nonce(self, node: ComponentSlot) -> int:
        return to_int(await client_of(self.world, node).call("eth_getTransactionCount", ALICE, "pending"))

    async def send_in_turn(self, count: int, nodes: Sequence[ComponentSlot] = ()) -> None:
        """Ask the nodes in turn for the nonce, check it, and send a transaction with it through the same node."""
        for node in islice(cycle(nodes or self.nodes), count):
            assert await self.pending_nonce(node) == self.sent
            await client_of(self.world, node).call("eth_sendRawTransaction", signed_transfer_hex(self.sent))
            self.sent += 1
