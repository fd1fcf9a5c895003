"""Factories that run the unmodified production components on the simulated platform, with fake addresses."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from flashblocks.actors.conductor.actor import Conductor
from flashblocks.actors.conductor.settings import Settings as ConductorSettings
from flashblocks.actors.op_node.actor import OpNode
from flashblocks.actors.op_node.settings import Settings as OpNodeSettings
from flashblocks.actors.rollup_boost.actor import RollupBoost
from flashblocks.actors.rollup_boost.settings import Settings as BoostSettings
from flashblocks.actors.websocket_proxy.actor import WebsocketProxy
from flashblocks.actors.websocket_proxy.settings import Settings as ProxySettings
from flashblocks.chaos.simulation.consensus import RaftVariant, SimulatedJournal, SimulatedRaftNode
from flashblocks.chaos.simulation.engine_port import ENGINE_PORT
from flashblocks.chaos.simulation.kernel import Process
from flashblocks.chaos.simulation.network import Network
from flashblocks.chaos.simulation.platform import create_platform
from flashblocks.chaos.simulation.proxy import PUBLIC_PORT, Subscribers
from flashblocks.chaos.simulation.raft_disk import RaftDisk
from flashblocks.op_node.l1 import SimulatedL1
from flashblocks.op_node.rollup import RollupConfig

RPC_PORT = 1
STREAM_PORT = 2
METHODS_UNUSED_UPSTREAM = frozenset(("flashblocks_openBlock",))


class NullLogger:
    """A logger that discards every message."""

    def _discard(self, *_: object, **__: object) -> None:
        pass

    debug = info = warning = error = _discard


NULL_LOGGER: Any = NullLogger()


class GroupConfig(NamedTuple):
    """Configuration of one simulated sequencer group.

    `skew` holds the offset of its wall clock from simulation time. `upstream_op_node` makes its op-node behave like
    upstream's, which does not query the open block.
    """

    name: str
    groups: tuple[str, ...]
    config: RollupConfig
    l1: SimulatedL1
    flashblock_ms: int
    skew: list[float]
    upstream_op_node: bool
    builder_stream: str
    rewindable: bool
    jwt_secret_path: str = ""
    """The secret with which the conductor verifies `conductor_rewind`. Without one it lacks the method."""

    def address(self, component: str, port: int | str, group: str = "") -> str:
        """Return the address of a component's port in this group, or in `group` if given."""
        return f"{group or self.name}/{component}:{port}"

    def peer_addresses(self, component: str, port: int | str) -> list[str]:
        """Return the addresses of a component's port in all other groups."""
        return [self.address(component, port, group) for group in self.groups if group != self.name]


def create_conductor(
    network: Network,
    group: GroupConfig,
    variant: RaftVariant,
    on_voted: Callable[[], None],
    process: Process,
    disk: RaftDisk,
) -> Conductor:
    """Create a production conductor backed by the Raft model."""
    raft = SimulatedRaftNode(network, process, group.name, list(group.groups), disk, variant, group.config.genesis_hash)
    raft.on_voted = on_voted
    settings = ConductorSettings(
        name=group.name,
        data_dir="",
        rpc_port=RPC_PORT,
        ws_port=STREAM_PORT,
        raft_peers=dict.fromkeys(group.groups, ""),
        raft_password_path="",
        peer_urls={name: group.address("conductor", RPC_PORT, name) for name in group.groups},
        op_node_url=group.address("op-node", RPC_PORT),
        rollup_boost_url=group.address("rollup-boost", RPC_PORT),
        rollup_boost_ws_url=group.address("rollup-boost", STREAM_PORT),
        execution_url=group.address("fallback-el", ENGINE_PORT),
        peer_execution_urls=group.peer_addresses("fallback-el", ENGINE_PORT),
        block_time_s=int(group.config.block_time_s),
        flashblock_time_ms=group.flashblock_ms,
        rewindable=group.rewindable,
        jwt_secret_path=group.jwt_secret_path,
    )
    journal: Any = SimulatedJournal(raft)
    return Conductor(settings, NULL_LOGGER, create_platform(network, process, group.skew), journal)


def create_op_node(network: Network, group: GroupConfig, process: Process, _: object) -> OpNode:
    """Create a production op-node with its own view of L1."""
    settings = OpNodeSettings(
        name=group.name,
        genesis_path="",
        rpc_port=RPC_PORT,
        engine_url=group.address("rollup-boost", RPC_PORT),
        conductor_url=group.address("conductor", RPC_PORT),
        peer_urls=group.peer_addresses("fallback-el", ENGINE_PORT),
        peer_op_node_urls=group.peer_addresses("op-node", RPC_PORT),
        rewindable=group.rewindable,
    )
    unknown = METHODS_UNUSED_UPSTREAM if group.upstream_op_node else frozenset[str]()
    platform = create_platform(network, process, group.skew, unknown)
    return OpNode(settings, NULL_LOGGER, platform, (group.config, group.l1))


def create_rollup_boost(network: Network, group: GroupConfig, process: Process, _: object) -> RollupBoost:
    """Create a production rollup-boost connected to the group's two execution clients."""
    settings = BoostSettings(
        name=group.name,
        engine_port=RPC_PORT,
        ws_port=STREAM_PORT,
        l2_url=group.address("fallback-el", ENGINE_PORT),
        builder_url=group.address("builder", ENGINE_PORT),
        builder_ws_url=group.builder_stream,
        flashblock_time_ms=group.flashblock_ms,
        rewindable=group.rewindable,
    )
    return RollupBoost(settings, NULL_LOGGER, create_platform(network, process, group.skew))


def create_proxy(network: Network, conductor_streams: list[str], process: Process, _: object) -> WebsocketProxy:
    """Create a production websocket-proxy that subscribes to every conductor."""
    subscribers: Any = partial(Subscribers, process)
    settings = ProxySettings(name=process.name, port=PUBLIC_PORT, upstream_ws=conductor_streams)
    return WebsocketProxy(settings, NULL_LOGGER, create_platform(network, process, [0.0]), subscribers)


def core_of(component: Any) -> Any:
    """Return the sans-I/O core of a production component."""
    return component.control.core if isinstance(component, Conductor) else component.core
