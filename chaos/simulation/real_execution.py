"""The production builders, fallback ELs, rpc-nodes and ingress in a simulated cluster, with the real EVM."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import msgspec

from flashblocks.actors.builder.actor import Builder
from flashblocks.actors.builder.actor import Settings as BuilderSettings
from flashblocks.actors.cluster.plan import GENESIS_FILE, JWT_FILE
from flashblocks.actors.fallback_el.actor import FallbackEl
from flashblocks.actors.fallback_el.actor import Settings as FallbackElSettings
from flashblocks.actors.ingress.actor import Ingress
from flashblocks.actors.ingress.settings import Settings as IngressSettings
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.rpc_node.actor import RpcNode
from flashblocks.actors.rpc_node.settings import Settings as RpcNodeSettings
from flashblocks.builder.schedule import FlashblockTiming
from flashblocks.chaos.checking.checker import Violation
from flashblocks.chaos.simulation.blocks import with_wrong_root
from flashblocks.chaos.simulation.components import NULL_LOGGER, RPC_PORT, STREAM_PORT, GroupConfig
from flashblocks.chaos.simulation.data_directory import DataDirectory
from flashblocks.chaos.simulation.edge import EDGE, EventRecorder
from flashblocks.chaos.simulation.engine_port import ENGINE_PORT
from flashblocks.chaos.simulation.execution_layer import GENESIS_TIME_S, ChainEntry, execution_clients, l1_view
from flashblocks.chaos.simulation.kernel import Process
from flashblocks.chaos.simulation.network import Network
from flashblocks.chaos.simulation.platform import create_platform
from flashblocks.chaos.simulation.schedule import INGRESS, RPC_NODES
from flashblocks.chaos.simulation.wallets import Wallets
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.chain.chain import Chain
from flashblocks.op_node.rollup import rollup_config_from_genesis
from flashblocks.tracing.logs import Logger
from flashblocks.wire.frames import FlashblockFrame, Frame
from flashblocks.wire.hexadecimal import data

ETH_RPC_PORT: Final = 8545
JWT_SECRET: Final = bytes(range(32))
CLIENTS: Final = "clients"


class RealExecution:
    """An `ExecutionLayer` of production components. Their files are in a temporary directory until `close`."""

    builder_stream_port = f":{STREAM_PORT}"

    def __init__(
        self,
        network: Network,
        groups: list[str],
        timing: FlashblockTiming,
        fork_at: int | None,
        single_flashblock_from: int | None,
        rewindable: bool,
    ) -> None:
        self._groups = groups
        self._rewindable = rewindable
        self._network = network
        self._timing = timing
        self._clients = execution_clients(groups)
        self._directory = TemporaryDirectory(prefix="flashblocks-simulation-")
        self._root = Path(self._directory.name)
        genesis = default_genesis(
            timestamp=GENESIS_TIME_S, jovian_time=0, karst_time=fork_at, denim_time=single_flashblock_from
        )
        genesis["config"] |= {"skipsLostTime": rewindable, "devChain": rewindable}
        self._genesis_path = str(self._root / GENESIS_FILE)
        self.secret_path = str(self._root / JWT_FILE)
        Path(self._genesis_path).write_text(json.dumps(genesis))
        Path(self.secret_path).write_text(JWT_SECRET.hex())
        self.config = rollup_config_from_genesis(
            genesis, load_genesis(genesis)[1].hash, l1_view(0.0).first_block.id, timing.block_time_ms // 1000
        )

    def add_clients(self, group: GroupConfig) -> None:
        """Register a group's fallback EL and builder."""
        shared: dict[str, Any] = {
            "name": group.name,
            "group": group.groups.index(group.name),
            "genesis_path": self._genesis_path,
            "engine_port": int(ENGINE_PORT),
            "rpc_port": ETH_RPC_PORT,
        }

        def peer_urls(name: str) -> list[str]:
            return [_url(client) for client in self._clients if client != f"{group.name}/{name}"]

        # A simulated kill loses nothing that was written, so an fsync would only cost time.
        fallback_el = FallbackElSettings(
            **shared, peer_urls=peer_urls("fallback-el"), sync_every_block=False, second_opinions=False
        )
        builder = BuilderSettings(
            **shared,
            peer_urls=peer_urls("builder"),
            ws_port=STREAM_PORT,
            block_time_s=self.config.block_time_s,
            flashblock_time_ms=group.flashblock_ms,
            send_offset_ms=self._timing.send_offset_ms,
        )
        self._add(f"{group.name}/fallback-el", group.name, FallbackEl, fallback_el, group.skew)
        self._add(f"{group.name}/builder", group.name, _CorruptibleBuilder, builder, group.skew)

    def add_rpc_nodes(self, streams: list[str], record: EventRecorder) -> None:
        """Register the ingress and the rpc-nodes, which read the proxies at `streams`."""
        clients = [_url(client) for client in self._clients]
        skew = [float(GENESIS_TIME_S)]
        ingress = IngressSettings(
            name=INGRESS,
            port=ETH_RPC_PORT,
            target_urls=clients,
            stream_urls=tuple(streams),
            rewindable=self._rewindable,
        )
        self._add(INGRESS, EDGE, Ingress, ingress, skew)
        rewound_groups = self._groups if self._rewindable else []
        for name in RPC_NODES:
            settings = RpcNodeSettings(
                name=name,
                port=ETH_RPC_PORT,
                genesis_path=self._genesis_path,
                stream_urls=streams,
                execution_urls=clients,
                ingress_urls=(_url(INGRESS),),
                conductor_urls=tuple(f"{group}/conductor:{RPC_PORT}" for group in rewound_groups),
                op_node_urls=tuple(f"{group}/op-node:{RPC_PORT}" for group in rewound_groups),
                flashblock_time_ms=self._timing.flashblock_time_ms,
            )
            self._add(name, EDGE, RpcNode, settings, skew)

    def add_users(self, record: EventRecorder) -> None:
        """Register the wallets."""

        def create(process: Process, _: object) -> Wallets:
            platform = create_platform(self._network, process, [float(GENESIS_TIME_S)])
            return Wallets(
                self._network, platform, [_url(name) for name in RPC_NODES], _url(INGRESS), record, self._rewindable
            )

        self._network.add(CLIENTS, EDGE, create)

    def _add(
        self,
        name: str,
        host: str,
        component_class: Callable[[Any, Any, Platform], Any],
        settings: Any,
        skew: list[float],
    ) -> None:
        def create(process: Process, disk: DataDirectory) -> Any:
            own = msgspec.structs.replace(settings, data_dir=str(disk.path), jwt_secret_path=self.secret_path)
            component = component_class(own, NULL_LOGGER, create_platform(self._network, process, skew))
            process.killing = partial(disk.killing, component)
            return component

        self._network.add(name, host, create, DataDirectory(self._root / name))

    def heads(self) -> dict[str, int]:
        """Return the block number that each component has reached, or -1 if it has none."""
        heads = {name: chain.head.number for name, chain in self._chains().items()}
        for name, slot in self._network.slots.items():
            if name not in heads and hasattr(slot.component, "status"):
                heads[name] = slot.component.status()["number"] or -1
        return heads

    def chains(self) -> Iterator[tuple[str, list[ChainEntry]]]:
        """Yield the canonical chain of every execution client and rpc-node, from genesis."""
        for name, chain in self._chains().items():
            blocks = [chain.by_number(number) for number in range(chain.head.number + 1)]
            entries = [
                ChainEntry(each.hash, each.header.parent_hash, [tx.raw for tx in each.transactions])
                for each in blocks
                if each is not None
            ]
            assert len(entries) == len(blocks), f"{name} lacks blocks below its head"
            yield name, entries

    def _chains(self) -> dict[str, Chain]:
        slots = self._network.slots
        return {
            **{name: slots[name].component.client.live.chain for name in self._clients},
            **{name: slots[name].component.follower.chain for name in RPC_NODES},
        }

    def drain(self) -> bool:
        """Stop the wallets, and return whether every transaction that was accepted is sealed or reported."""
        self._wallets.sending = False
        return not self._wallets.unresolved(self._sealed_hashes())

    def violations(self) -> list[Violation]:
        """Return the violations of the wallets' rules."""
        return list(self._wallets.violations(self._sealed_hashes()))

    @property
    def _wallets(self) -> Wallets:
        wallets: Wallets = self._network.slots[CLIENTS].component
        return wallets

    def _sealed_hashes(self) -> set[str]:
        chain = max(self._chains().values(), key=lambda each: each.head.number)
        blocks = [chain.by_number(number) for number in range(1, chain.head.number + 1)]
        return {data(tx_hash) for block in blocks if block is not None for tx_hash in block.transaction_hashes()}

    def close(self) -> None:
        """Delete the components' files."""
        self._directory.cleanup()


class _CorruptibleBuilder(Builder):
    """The production builder, with a switch for the fault that corrupts the state roots on its stream."""

    publishes_wrong_roots = False

    def __init__(self, settings: BuilderSettings, log: Logger, platform: Platform) -> None:
        super().__init__(settings, log, platform)
        stream: Any = self.stream
        stream.corrupt = self._corrupt

    def _corrupt(self, frame: Frame) -> Frame:
        return with_wrong_root(frame) if self.publishes_wrong_roots and isinstance(frame, FlashblockFrame) else frame


def _url(slot: str) -> str:
    return f"http://{slot}:{ETH_RPC_PORT}"
