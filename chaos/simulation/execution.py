"""The production builders, fallback ELs, rpc-nodes and ingress in a simulated cluster, with the real EVM."""

import json
import os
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
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.outbox.settings import Settings as IngressSettings
from flashblocks.actors.rpc_node.actor import RpcNode
from flashblocks.actors.rpc_node.settings import Settings as RpcNodeSettings
from flashblocks.builder.schedule import FlashblockTiming
from flashblocks.chaos.checking.checker import Violation
from flashblocks.chaos.clients.receipts import summarize_receipt
from flashblocks.chaos.history import HistoryEvent, ObservedBlock
from flashblocks.chaos.simulation.commit_log import CommitLog
from flashblocks.chaos.simulation.components import (
    ENGINE_PORT,
    ETH_RPC_PORT,
    JWT_SECRET,
    RPC_PORT,
    STREAM_PORT,
    GroupConfig,
)
from flashblocks.chaos.simulation.data_directory import DataDirectory
from flashblocks.chaos.simulation.kernel import NULL_LOGGER, Process
from flashblocks.chaos.simulation.network import Network
from flashblocks.chaos.simulation.observer import EDGE, EventRecorder
from flashblocks.chaos.simulation.platform import create_platform
from flashblocks.chaos.simulation.schedule import INGRESS, RPC_NODES
from flashblocks.chaos.simulation.upstream_client import UpstreamClient, imitate_op_rbuilder
from flashblocks.chaos.simulation.upstream_op_node import L1_CONFIRMATIONS, ReorganisingL1
from flashblocks.chaos.simulation.wallets import Wallets
from flashblocks.execution.block.claimed_results import wire_receipt
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.store import StoreCorrupt
from flashblocks.op_node.l1 import SimulatedL1
from flashblocks.op_node.references import BlockId
from flashblocks.op_node.rollup import rollup_config_from_genesis
from flashblocks.tracing.logs import Logger
from flashblocks.wire.base_time import read_millis_part
from flashblocks.wire.engine import has_only_deposits
from flashblocks.wire.flashblock import decode_body, encode_body
from flashblocks.wire.frames import FlashblockFrame, Frame, build_frame
from flashblocks.wire.hexadecimal import data, to_bytes

GENESIS_TIME_S: Final = 1_700_000_000
"""Wall clock at the start of a run, in Unix seconds."""
L1_BLOCK_S: Final = 2
MEMORY_DIRECTORY: Final = "/dev/shm"
"""Preferred for the files, because LMDB waits for the disk."""
CLIENTS: Final = "clients"


def l1_view(late_s: float, *, is_upstream: bool) -> SimulatedL1:
    """Return one op-node's view of L1, in which blocks appear `late_s` seconds late."""
    if is_upstream:  # it starts early, so that the first L2 block has a confirmed origin that a reorg can orphan
        return ReorganisingL1(GENESIS_TIME_S - (L1_CONFIRMATIONS + 2) * L1_BLOCK_S, L1_BLOCK_S, late_s)
    return SimulatedL1(b"simulation", GENESIS_TIME_S, L1_BLOCK_S, late_s=late_s)


class ExecutionLayer:
    """The components that execute transactions, and their users. All files are temporary, until `close`."""

    def __init__(
        self,
        network: Network,
        groups: list[str],
        timing: FlashblockTiming,
        l1_genesis: BlockId,
        fork_at: int | None,
        single_flashblock_from: int | None,
        rewindable: bool,
        keep_blocks: int,
        history: list[HistoryEvent],
    ) -> None:
        self._keep_blocks = keep_blocks
        self._stored: dict[str, ObservedBlock] = {}  # by hash; clients may prune theirs
        self._groups = groups
        self.commit_log = CommitLog(network, history, self._stored)
        self._rewindable = rewindable
        self._network = network
        self._timing = timing
        self._clients = [f"{group}/{kind}" for group in groups for kind in ("fallback-el", "builder")]
        in_memory = "TMPDIR" not in os.environ and os.access(MEMORY_DIRECTORY, os.W_OK)
        self._directory = TemporaryDirectory(
            prefix="flashblocks-simulation-", dir=MEMORY_DIRECTORY if in_memory else None
        )
        self._root = Path(self._directory.name, "data")  # a store's last three path parts set its checkpoint interval
        self._root.mkdir()
        genesis = default_genesis(
            timestamp=GENESIS_TIME_S, jovian_time=0, karst_time=fork_at, denim_time=single_flashblock_from
        )
        genesis["config"] |= {"skipsLostTime": rewindable, "devChain": rewindable}
        self._genesis_path = str(self._root / GENESIS_FILE)
        self.secret_path = str(self._root / JWT_FILE)
        Path(self._genesis_path).write_text(json.dumps(genesis))
        Path(self.secret_path).write_text(JWT_SECRET.hex())
        self.config = rollup_config_from_genesis(
            genesis, load_genesis(genesis)[1].hash, l1_genesis, timing.block_time_ms // 1000
        )

    def add_clients(self, group: GroupConfig) -> None:
        """Register a group's fallback EL and builder."""
        shared: dict[str, Any] = {
            "name": group.name,
            "group": group.groups.index(group.name),
            "genesis_path": self._genesis_path,
            "engine_port": ENGINE_PORT,
            "keep_blocks": self._keep_blocks,
            "rpc_port": ETH_RPC_PORT,
        }

        def peer_urls(name: str) -> list[str]:
            return [_url(client) for client in self._clients if client != f"{group.name}/{name}"]

        fallback_el = FallbackElSettings(**shared, peer_urls=peer_urls("fallback-el"), second_opinions=False)
        builder = BuilderSettings(
            **shared,
            peer_urls=[] if group.has_op_rbuilder else peer_urls("builder"),
            ws_port=STREAM_PORT,
            block_time_s=self.config.block_time_s,
            flashblock_time_ms=group.flashblock_ms,
            send_offset_ms=self._timing.send_offset_ms,
        )
        client_class = FallbackEl if group.upstream is None else partial(UpstreamClient, group.upstream)
        self._add(f"{group.name}/fallback-el", group.name, client_class, fallback_el, group.skew)
        builder_class = _OpRbuilder if group.has_op_rbuilder else _CorruptibleBuilder
        self._add(f"{group.name}/builder", group.name, builder_class, builder, group.skew)

    def add_rpc_nodes(self, streams: list[str]) -> None:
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
                keep_blocks=self._keep_blocks,
            )
            self._add(name, EDGE, RpcNode, settings, skew)

    def add_users(self, record: EventRecorder, calldata_bytes: int) -> None:
        """Register the wallets, whose transactions have that much calldata."""

        def create(process: Process, _: object) -> Wallets:
            platform = create_platform(self._network, process, [float(GENESIS_TIME_S)])
            urls = [_url(name) for name in RPC_NODES]
            ingress = _url(INGRESS)
            return Wallets(
                self._network, platform, urls, ingress, record, self._rewindable, self, self.commit_log, calldata_bytes
            )

        self._network.add(CLIENTS, EDGE, create)

    def builder_processes(self) -> list[object]:
        """Return a value that changes when a builder stops or starts."""
        return [self._network.slots[f"{group}/builder"].process for group in self._groups]

    def is_in_reachable_pool(self, tx_hash: bytes, since: float) -> bool:
        """Return whether a pool that the edge could query at any time since then has the transaction."""
        network = self._network
        return not network.impairments and any(
            tx_hash in slot.component.client.live.pool
            for slot in map(network.slots.__getitem__, self._clients)
            if slot.process is not None
            and slot.process.has_run_since(since)
            and network.reachable(EDGE, slot.host, f"{slot.name}:{ETH_RPC_PORT}")
        )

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
            platform = create_platform(self._network, process, skew)
            component = disk.open(process, partial(component_class, own, NULL_LOGGER, platform))
            if name in self._clients:
                self._keep_stored_blocks(component.client.live.persistence)
            elif name in RPC_NODES:
                self.commit_log.watch_rpc_node(name, component)
            return component

        self._network.add(name, host, create, self.create_disk(name))

    def create_disk(self, name: str) -> DataDirectory:
        """Return the data directory of the component in slot `name`."""
        return DataDirectory(self._root / name)

    def _keep_stored_blocks(self, persistence: Any) -> None:
        store_block = persistence.store_block

        def store_and_keep(block: ChainBlock, parent_state: Any) -> Any:
            if data(block.hash) not in self._stored:
                self._stored[data(block.hash)] = _describe(block)
            return store_block(block, parent_state)

        persistence.store_block = store_and_keep

    def chains(self) -> dict[str, Chain]:
        """Return the chain of every execution client and rpc-node that is running."""
        slots = self._network.slots
        return {
            **{name: each.client.live.chain for name in self._clients if (each := slots[name].component)},
            **{name: each.driver.chain for name in RPC_NODES if (each := slots[name].component)},
        }

    def with_damaged_blocks(self) -> Iterator[str]:
        """Read the blocks on every damaged disk, and yield the components that fail to. That makes them repair it."""
        for name, chain in self.chains().items():
            try:
                if self._network.slots[name].disk.is_damaged and not self._keeps_damage(name):
                    for number in range(chain.head.number + 1):
                        chain.by_number(number)
            except StoreCorrupt:
                yield name

    def _keeps_damage(self, name: str) -> bool:
        """Return whether a client has a damaged disk, and like op-rbuilder no peers to replace its old blocks."""
        slot = self._network.slots[name]
        return slot.disk.is_damaged and isinstance(slot.component, _OpRbuilder)

    def observe_blocks(self) -> Iterator[ObservedBlock]:
        """Yield the canonical blocks of every chain. Those that it has pruned come from the clients that had them."""
        for name, chain in self.chains().items():
            for block in self._branch(chain):
                if block.number >= chain.earliest_number and not self._keeps_damage(name):
                    own = chain.by_number(block.number)
                    assert own is not None and _describe(own) == block, f"{name} has lost its block {block.number}"
                yield msgspec.structs.replace(block, source=name)

    def _branch(self, chain: Chain) -> list[ObservedBlock]:
        blocks = []
        block_hash = data(chain.head.hash)
        while (block := self._stored.get(block_hash) or _describe_unstored(chain, block_hash)) is not None:
            blocks.append(block)
            block_hash = block.parent_hash
        return blocks[::-1]

    def request_receipt(self, tx_hash: str) -> None:
        """Make a wallet ask the rpc-nodes for a receipt. The history records it if there is one."""
        process = self._network.slots[CLIENTS].process
        assert process is not None
        process.spawn(self._wallets.request_receipts(tx_hash))

    def drain(self) -> bool:
        """Stop the wallets, and return whether every transaction that was accepted is sealed or reported."""
        self._wallets.sending = False
        return self._wallets.is_settled(self._sealed_hashes())

    def violations(self) -> list[Violation]:
        """Return the violations of the rules for transactions and responses."""
        return [*self._wallets.violations(self._sealed_hashes()), *self.commit_log.violations()]

    @property
    def _wallets(self) -> Wallets:
        wallets: Wallets = self._network.slots[CLIENTS].component
        return wallets

    def _sealed_hashes(self) -> set[str]:
        return self.transactions_of(max(self.chains().values(), key=lambda each: each.head.number))

    def transactions_of(self, chain: Chain) -> set[str]:
        """Return the hashes of the transactions in a chain's blocks."""
        return {tx_hash for block in self._branch(chain) for tx_hash in block.transactions}

    def close(self) -> None:
        """Delete the components' files."""
        for slot in self._network.slots.values():
            if slot.disk is not None:
                slot.disk.close()
        self._directory.cleanup()


class _CorruptibleBuilder(Builder):
    """The production builder, with a switch for the fault that corrupts the state roots on its stream."""

    publishes_wrong_roots = False

    def __init__(self, settings: BuilderSettings, log: Logger, platform: Platform) -> None:
        super().__init__(settings, log, platform)
        stream: Any = self.stream
        stream.corrupt = self._corrupt

    def _corrupt(self, frame: Frame) -> Frame:
        if not self.publishes_wrong_roots or not isinstance(frame, FlashblockFrame):
            return frame
        flashblock = decode_body(frame.body)
        diff = msgspec.structs.replace(flashblock.diff, state_root=flashblock.diff.state_root[::-1])
        flashblock = msgspec.structs.replace(flashblock, diff=diff)
        return build_frame(flashblock, encode_body(flashblock), frame.parent_hash)


class _OpRbuilder(_CorruptibleBuilder):
    def __init__(self, settings: BuilderSettings, log: Logger, platform: Platform) -> None:
        super().__init__(settings, log, platform)
        imitate_op_rbuilder(self)


def _describe(block: ChainBlock) -> ObservedBlock:
    raws = [transaction.raw for transaction in block.transactions]
    hashes = tuple(map(data, block.transaction_hashes()))
    deposits_only = has_only_deposits(raws) and read_millis_part(raws) is None
    header = block.header
    receipts = tuple(summarize_receipt(wire_receipt(receipt)) for receipt in block.receipts)
    results = data(header.receipts_root), receipts
    return ObservedBlock("", block.number, data(block.hash), data(header.parent_hash), hashes, deposits_only, *results)


def _describe_unstored(chain: Chain, block_hash: str) -> ObservedBlock | None:
    """Describe a block that no client has stored yet. An rpc-node may seal it first, from the stream."""
    block = chain.block_in_memory(to_bytes(block_hash))
    return None if block is None or block.number == chain.genesis_number else _describe(block)


def _url(slot: str) -> str:
    return f"http://{slot}:{ETH_RPC_PORT}"
