"""The part of a simulated cluster that executes transactions, which is either the product or a fast model of it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, Protocol

from flashblocks.chaos.checking.checker import Violation
from flashblocks.chaos.simulation.components import GroupConfig
from flashblocks.chaos.simulation.edge import EventRecorder
from flashblocks.op_node.l1 import SimulatedL1
from flashblocks.op_node.rollup import RollupConfig

GENESIS_TIME_S: Final = 1_700_000_000
"""Wall clock at the start of a run, in Unix seconds."""
L1_BLOCK_S: Final = 2


class ChainEntry(NamedTuple):
    """A canonical block, with its raw transactions."""

    hash: bytes
    parent_hash: bytes
    transactions: Sequence[bytes]


class ExecutionLayer(Protocol):
    """The builders, fallback ELs, rpc-nodes and users of a simulated cluster."""

    config: RollupConfig
    builder_stream_port: str
    """Suffix that turns a builder's slot name into the address of its flashblock stream."""

    def add_clients(self, group: GroupConfig) -> None:
        """Register a group's fallback EL and builder."""

    def add_rpc_nodes(self, streams: list[str], record: EventRecorder) -> None:
        """Register the components that serve users and read the proxies at `streams`."""

    def add_users(self, record: EventRecorder) -> None:
        """Register the senders of transactions."""

    def heads(self) -> dict[str, int]:
        """Return the block number of each component that must return to the head. All of them must be running."""

    def chains(self) -> Iterator[tuple[str, list[ChainEntry]]]:
        """Yield each component's name and canonical chain, from genesis."""

    def drain(self) -> bool:
        """Stop sending, and return whether no transaction is left to wait for."""

    def violations(self) -> list[Violation]:
        """Return the violations that the history does not show."""

    def close(self) -> None:
        """Release what outlives the simulated processes."""


def execution_clients(groups: Sequence[str]) -> list[str]:
    """Return the slot names of all fallback ELs and builders."""
    return [f"{group}/{kind}" for group in groups for kind in ("fallback-el", "builder")]


def l1_view(late_s: float) -> SimulatedL1:
    """Return one op-node's view of L1, in which blocks appear `late_s` seconds late."""
    return SimulatedL1(b"simulation", GENESIS_TIME_S, L1_BLOCK_S, late_s=late_s)
