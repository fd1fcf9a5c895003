"""Factories that run the unmodified production components on the simulated platform, with fake addresses."""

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
from flashblocks.chaos.simulation.data_directory import DataDirectory
from flashblocks.chaos.simulation.kernel import NULL_LOGGER, Process
from flashblocks.chaos.simulation.network import Network
from flashblocks.chaos.simulation.platform import create_platform
from flashblocks.chaos.simulation.proxy import PUBLIC_PORT, Subscribers
from flashblocks.chaos.simulation.raft_node import SimulatedRaftNode
from flashblocks.chaos.simulation.upstream_boost import UpstreamRollupBoost
from flashblocks.chaos.simulation.upstream_client import UpstreamPrograms
from flashblocks.chaos.simulation.upstream_op_node import OpNodeAddresses, UpstreamOpNode
from flashblocks.op_node.l1 import SimulatedL1
from flashblocks.op_node.references import L2BlockRef
from flashblocks.op_node.rollup import RollupConfig
from flashblocks.wire.dialects import Dialect
from flashblocks.wire.hexadecimal import data

RPC_PORT = 1
STREAM_PORT = 2
RAFT_PORT = 3
DEBUG_PORT = 5555
ETH_RPC_PORT = 8545
ENGINE_PORT = 8551
JWT_SECRET = bytes(range(32))
METHODS_UNUSED_UPSTREAM = frozenset(("flashblocks_openBlock",))


class GroupConfig(NamedTuple):
    """Configuration of one simulated sequencer group.

    `skew` holds the offset of its wall clock from simulation time. With `ignores_open_block`, our op-node does not
    query the open block, as upstream's does not.
    """

    name: str
    groups: tuple[str, ...]
    config: RollupConfig
    l1: SimulatedL1
    flashblock_ms: int
    skew: list[float]
    ignores_open_block: bool
    upstream: UpstreamPrograms | None
    """The group's op-node and execution client if they are upstream's, or None if they are ours."""
    upstream_dialect: Dialect | None
    """What the group's rollup-boost streams if it is upstream's, or None if it is ours."""
    rewindable: bool
    secret_path: str
    """The file with `JWT_SECRET`, which is the Raft password too."""
    founders: tuple[str, ...]
    """The members at the first start. A conductor's Raft peers are these and itself, until it gets a new disk."""

    @property
    def has_op_rbuilder(self) -> bool:
        """Whether the group's builder is a stand-in for op-rbuilder."""
        return self.upstream is not None and self.upstream.builder == "op-rbuilder"

    def address(self, component: str, port: int, group: str = "") -> str:
        """Return the address of a component's port in this group, or in `group` if given."""
        return f"{group or self.name}/{component}:{port}"

    def peer_addresses(self, component: str, port: int) -> list[str]:
        """Return the addresses of a component's port in all other groups."""
        return [self.address(component, port, group) for group in self.groups if group != self.name]


def create_conductor(network: Network, group: GroupConfig, process: Process, disk: DataDirectory) -> Conductor:
    """Create a production conductor with its Raft node. Among upstream's programs, it has the how-to's settings."""
    boost_url = group.address("rollup-boost", RPC_PORT)
    peers = [name for name in group.groups if name in (*group.founders, group.name) or disk.is_replaced]
    settings = ConductorSettings(
        name=group.name,
        data_dir=str(disk.path),
        genesis_hash=data(group.config.genesis_hash),
        rpc_port=RPC_PORT,
        ws_port=STREAM_PORT,
        raft_peers={name: group.address("conductor", RAFT_PORT, name) for name in peers},
        raft_password_path=group.secret_path,
        peer_urls={name: group.address("conductor", RPC_PORT, name) for name in group.groups},
        op_node_url=group.address("op-node", RPC_PORT),
        rollup_boost_url=boost_url,
        rollup_boost_debug_url=group.address("rollup-boost", DEBUG_PORT) if group.upstream else "",
        rollup_boost_ws_url=group.address("rollup-boost", STREAM_PORT),
        builder_url=group.address("builder", ENGINE_PORT) if group.has_op_rbuilder else "",
        execution_url=boost_url if group.upstream else group.address("fallback-el", ENGINE_PORT),
        peer_execution_urls=group.peer_addresses("fallback-el", ENGINE_PORT),
        block_time_s=int(group.config.block_time_s),
        flashblock_time_ms=group.flashblock_ms,
        rewindable=group.rewindable,
        jwt_secret_path=group.secret_path,
    )
    platform = create_platform(network, process, group.skew)
    create_raft = partial(SimulatedRaftNode, network, process)
    return disk.open(process, partial(Conductor, settings, NULL_LOGGER, platform, create_raft))


def create_op_node(network: Network, group: GroupConfig, process: Process, _: object) -> OpNode | UpstreamOpNode:
    """Create a production op-node, or a stand-in for upstream's, with its own view of L1."""
    unknown = METHODS_UNUSED_UPSTREAM if group.ignores_open_block else frozenset[str]()
    platform = create_platform(network, process, group.skew, unknown)
    engine_url = group.address("rollup-boost", RPC_PORT)
    conductor_url = group.address("conductor", RPC_PORT)
    peer_urls = group.peer_addresses("op-node", RPC_PORT)
    if group.upstream is not None:
        clients = group.peer_addresses("fallback-el", ETH_RPC_PORT)
        addresses = OpNodeAddresses(RPC_PORT, engine_url, conductor_url, peer_urls, clients)
        return UpstreamOpNode(group.upstream, addresses, group.config, group.l1, platform)
    settings = OpNodeSettings(
        name=group.name,
        genesis_path="",
        rpc_port=RPC_PORT,
        engine_url=engine_url,
        conductor_url=conductor_url,
        peer_urls=group.peer_addresses("fallback-el", ENGINE_PORT),
        peer_op_node_urls=peer_urls,
        rewindable=group.rewindable,
    )
    return OpNode(settings, NULL_LOGGER, platform, (group.config, group.l1))


def create_rollup_boost(network: Network, group: GroupConfig, process: Process, _: object) -> Any:
    """Create a production rollup-boost, or a stand-in for upstream's."""
    settings = BoostSettings(
        name=group.name,
        engine_port=RPC_PORT,
        ws_port=STREAM_PORT,
        debug_port=DEBUG_PORT,
        l2_url=group.address("fallback-el", ENGINE_PORT),
        builder_url=group.address("builder", ENGINE_PORT),
        builder_ws_url=group.address("builder", STREAM_PORT),
        flashblock_time_ms=group.flashblock_ms,
        rewindable=group.rewindable,
    )
    platform = create_platform(network, process, group.skew)
    if group.upstream_dialect is None:
        return RollupBoost(settings, NULL_LOGGER, platform)
    return UpstreamRollupBoost(settings, platform, hides_hashes=group.upstream_dialect == "subblocks")


def create_proxy(
    network: Network, conductor_streams: list[str], secret_path: str, process: Process, _: object
) -> WebsocketProxy:
    """Create a production websocket-proxy that subscribes to every conductor."""
    subscribers: Any = partial(Subscribers, process)
    settings = ProxySettings(
        name=process.name, port=PUBLIC_PORT, upstream_ws=conductor_streams, jwt_secret_path=secret_path
    )
    return WebsocketProxy(settings, NULL_LOGGER, create_platform(network, process, [0.0]), subscribers)


def head_of(op_node: OpNode | UpstreamOpNode) -> L2BlockRef | None:
    """Return the unsafe head of either kind of op-node."""
    return op_node.core.head if isinstance(op_node, OpNode) else op_node.head


def core_of(component: Any) -> Any:
    """Return the sans-I/O core of a production component."""
    return component.control.core if isinstance(component, Conductor) else component.core
