"""Ingresses and fake execution clients as separate processes on the virtual clock."""

import asyncio
from typing import Any

import structlog
from prometheus_client import CollectorRegistry

from flashblocks.actors.ingress.actor import Ingress, Settings
from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.chaos.simulation.data_directory import DataDirectory
from flashblocks.chaos.simulation.network import ComponentSlot
from flashblocks.wire.hexadecimal import data
from tests.actors.execution.fake_client import FakeExecutionClient
from tests.support.virtual_clock import World

PORT = 8545
CONNECT_S = 1.0  # enough for every link to connect

SEND = "eth_sendRawTransaction"


def url_of(slot: ComponentSlot) -> str:
    return f"http://{slot.name}:{PORT}"


def client_of(world: World, slot: ComponentSlot) -> RpcClient:
    return world.platform.rpc_client(url_of(slot), timeout_s=30)


def spawn_pools(world: World, count: int = 2, *, linked: bool = True) -> list[ComponentSlot]:
    return [
        world.spawn(f"pool-{index}", lambda platform: FakeExecutionClient(PORT, linked=linked, platform=platform))
        for index in range(count)
    ]


async def spawn_ingress(
    world: World, pools: list[ComponentSlot], name: str = "ingress", disk: DataDirectory | None = None, **changes: Any
) -> ComponentSlot:
    """Start an ingress that forwards to `pools`, and wait for its links."""
    settings = Settings(name=name, port=PORT, target_urls=[url_of(pool) for pool in pools], **changes)
    slot = world.spawn(name, lambda platform: Ingress(settings, structlog.get_logger(), platform), disk)
    await asyncio.sleep(CONNECT_S)
    return slot


async def announce_builder(pool: ComponentSlot) -> None:
    """Make the ingresses treat this pool as that of the active builder."""
    pool.process.run_inside(pool.component.announce_building)
    await asyncio.sleep(0.01)


def accepted_by(slot: ComponentSlot) -> float:
    """Return how many transactions an ingress, or an rpc-node's standby, has accepted."""
    return slot.component.server.registry.get_sample_value("ingress_transactions_accepted_total")


def rejections_by_cause(ingress: ComponentSlot) -> dict[str, float]:
    registry: CollectorRegistry = ingress.component.server.registry
    samples = (sample for metric in registry.collect() for sample in metric.samples)
    return {each.labels["by"]: each.value for each in samples if each.name == "ingress_transactions_refused_total"}


async def restored_by(ingress: ComponentSlot, pool: ComponentSlot) -> list[str]:
    """Restart the ingress without a pool that could correct it, and return the raw transactions in its outbox."""
    pool.kill()
    ingress.kill()
    ingress.start()
    await asyncio.sleep(CONNECT_S)
    assert ingress.component._outbox.drop_reasons == {}
    return [data(entry.transaction.raw) for entry in ingress.component._outbox.table]
