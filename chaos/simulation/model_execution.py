"""Fast models of the builder, fallback EL and rpc-node in a simulated cluster, with a hash in place of the EVM."""

from __future__ import annotations

from collections.abc import Iterator

from flashblocks.builder.schedule import FlashblockTiming
from flashblocks.chaos.checking.checker import Violation
from flashblocks.chaos.simulation.builder import SimulatedBuilder
from flashblocks.chaos.simulation.components import GroupConfig
from flashblocks.chaos.simulation.consensus import GENESIS_HASH
from flashblocks.chaos.simulation.edge import EDGE, EventRecorder, SimulatedRpcNode, SimulatedSenders
from flashblocks.chaos.simulation.execution import ChainDisk, SimulatedExecutionClient, SimulatedFallbackEl
from flashblocks.chaos.simulation.execution_layer import GENESIS_TIME_S, ChainEntry, execution_clients, l1_view
from flashblocks.chaos.simulation.network import Network
from flashblocks.op_node.rollup import RollupConfig, SystemConfig

SENDERS = 4


class ModelExecution:
    """An `ExecutionLayer` of models. It has no ingress: the senders resend to every pool themselves."""

    builder_stream_port = ""

    def __init__(
        self,
        network: Network,
        groups: list[str],
        timing: FlashblockTiming,
        fork_at: int | None,
        single_flashblock_from: int | None,
        builder: type[SimulatedBuilder],
    ) -> None:
        self._network = network
        self._timing = timing
        self._builder = builder
        self._clients = execution_clients(groups)
        self.config = RollupConfig(
            l2_chain_id=901,
            genesis_hash=GENESIS_HASH,
            genesis_time=GENESIS_TIME_S,
            genesis_l1=l1_view(0.0).first_block.id,
            system_config=SystemConfig(gas_limit=140_000_000),
            block_time_s=timing.block_time_ms // 1000,
            karst_time=fork_at,
            denim_time=single_flashblock_from,
        )

    def add_clients(self, group: GroupConfig) -> None:
        """Register a group's fallback EL and builder."""
        network = self._network
        others = [client for client in self._clients if not client.startswith(group.name)]
        network.add(
            f"{group.name}/fallback-el",
            group.name,
            lambda process, disk: SimulatedFallbackEl(network, process, disk, others),
            _new_disk(),
        )
        network.add(
            f"{group.name}/builder",
            group.name,
            lambda process, disk: self._builder(network, process, disk, others, self._timing, group.skew),
            _new_disk(),
        )

    def add_rpc_nodes(self, streams: list[str], record: EventRecorder) -> None:
        """Register the rpc-node, which reads the proxies at `streams`."""
        self._network.add(
            "rpc-node",
            EDGE,
            lambda process, disk: SimulatedRpcNode(self._network, process, disk, streams, self._clients, record),
            _new_disk(),
        )

    def add_users(self, record: EventRecorder) -> None:
        """Register the senders, which send two transactions per flashblock."""
        period_s = self._timing.flashblock_time_ms / 1000 / 2
        self._network.add(
            "clients",
            EDGE,
            lambda process, _: SimulatedSenders(self._network, process, self._clients, period_s, SENDERS, record),
        )

    def heads(self) -> dict[str, int]:
        """Return the head of each execution client."""
        return {name: self._network.slots[name].component.head.number for name in self._clients}

    def chains(self) -> Iterator[tuple[str, list[ChainEntry]]]:
        """Yield the canonical chain of every execution client and of the rpc-node, from genesis."""
        for slot in self._network.slots.values():
            client = slot.component.chain if isinstance(slot.component, SimulatedRpcNode) else slot.component
            if isinstance(client, SimulatedExecutionClient):
                blocks = [client.block(number) for number in range(client.head.number + 1)]
                yield slot.name, [ChainEntry(b.hash, b.parent_hash, b.transactions) for b in blocks]

    def drain(self) -> bool:
        """Return True; the models accept no responsibility for transactions."""
        return True

    def violations(self) -> list[Violation]:
        """Return nothing; the history shows all that the models observe."""
        return []

    def close(self) -> None:
        """Do nothing; the models have no files."""


def _new_disk() -> ChainDisk:
    return ChainDisk().with_genesis(GENESIS_TIME_S)
