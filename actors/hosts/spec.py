"""What a cluster on many hosts is made of: the order that its keeper carries out, kept as a file on every host.

Everything else – ports, addresses, settings – follows from it by pure functions, so whoever holds the newest version
of the order can take the cluster over.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path

import msgspec

from flashblocks.actors.cluster.endpoints import ACCOUNTS_FILE
from flashblocks.actors.cluster.placement import Placement
from flashblocks.actors.cluster.plan import (
    GENESIS_FILE,
    JWT_FILE,
    RAFT_PASSWORD_FILE,
    ClusterOptions,
    ComponentPlan,
    build_plan,
)
from flashblocks.actors.cluster.ports import CONTROLLER_PORT, ClusterPorts, placed_ports
from flashblocks.actors.cluster.run_directory import RunState
from flashblocks.actors.component.chain_files import CHAIN_FILE, FORK_FILE

SPEC_FILE = "order.json"
REQUEST_FILE = "join.json"
SEED_FILES_DIRECTORY = "brought"
"""In the run directory of whoever asks for the cluster: the files of a chain that was made there."""
DATA_FILES = (GENESIS_FILE, CHAIN_FILE, JWT_FILE, RAFT_PASSWORD_FILE)
"""What every host must hold beside the order."""
FORK_FILES = (FORK_FILE, ACCOUNTS_FILE)
"""And what a forked chain may have besides."""
CONTROLLER_NAME = "keeper"
NAMESPACE_PREFIX = "flashblocks/"
SPEC_KNOWN_WAIT_S = 20.0
SPEC_UNKNOWN_WAIT_S = 120.0  # of a slow host's chain and ports nothing would be known: wait until it is slow no more

FilesByHost = Mapping[str, Mapping[str, bytes]]
"""By address of a host: the files it holds, by name."""


class JoinRequest(msgspec.Struct, frozen=True, kw_only=True):
    """What the user asked for (``join.json``)."""

    options: ClusterOptions
    address: str
    data_dir: str
    temporary_data: bool
    port_offset: int
    wait_s: int = 0  # for a host per group and one for the edge
    marker: str
    command_at: float
    otlp_url: str = ""


class ClusterSpec(msgspec.Struct, frozen=True, kw_only=True):
    """One version of the order; a replaced host makes the next one."""

    version: int = 1
    marker: str  # of this run of the cluster, random
    options: ClusterOptions
    placement: Placement
    port_offset: int = 0
    run_dir: str  # the same on every host
    data_dir: str  # the same on every host
    temporary_data: bool
    ray_address: str
    command_at: float  # seconds since the epoch
    otlp_url: str = ""

    @property
    def namespace(self) -> str:
        """The Ray namespace of everything of this cluster."""
        return namespace_of(self.options.name)

    def ports(self) -> ClusterPorts:
        """The ports of every component."""
        return placed_ports(self.placement, self.port_offset)

    def plan(self) -> list[ComponentPlan]:
        """Every component with its settings and its host."""
        return build_plan(self.options, self.ports(), Path(self.data_dir), self.placement)

    def controller_urls(self) -> list[str]:
        """Where the keeper may be asked for ``endpoints.json``; it lives at one of these."""
        return [f"http://{address}:{CONTROLLER_PORT + self.port_offset}" for address in self.placement.keepers]

    def run_state(self) -> RunState:
        """The ``state.json`` of this cluster on each of its hosts."""
        return RunState(
            name=self.options.name,
            marker=self.marker,
            supervisor_pid=0,
            started_at=self.command_at,
            data_dir=self.data_dir,
            temporary_data=self.temporary_data,
            ports=(),
            ray_address=self.ray_address,
            keeper_urls=tuple(self.controller_urls()),
        )

    def with_host_replaced(self, old: str, new: str) -> ClusterSpec:
        """The next version, with the host *new* in the place of *old*; raises `PlacementError`."""
        placement = self.placement.with_host_replaced(old, new)
        return msgspec.structs.replace(self, version=self.version + 1, placement=placement)


def namespace_of(name: str) -> str:
    """The Ray namespace of the cluster *name*."""
    return NAMESPACE_PREFIX + name


def newest_spec(specs: list[ClusterSpec], marker: str) -> ClusterSpec | None:
    """The newest version among *orders* that belong to the run *marker*."""
    return max((spec for spec in specs if spec.marker == marker), key=lambda spec: spec.version, default=None)


def decode_specs(files_by_host: FilesByHost) -> list[ClusterSpec]:
    """The orders that hosts hold."""
    return [
        msgspec.json.decode(files[SPEC_FILE], type=ClusterSpec)
        for files in files_by_host.values()
        if SPEC_FILE in files
    ]


def newest_spec_on_hosts(files_by_host: FilesByHost, marker: str) -> ClusterSpec | None:
    """The newest version of the order of the run *marker* that a host holds."""
    return newest_spec(decode_specs(files_by_host), marker)


def host_wait_timeout_s(files_by_host: FilesByHost, spec: ClusterSpec) -> float:
    """How long, in seconds since they were asked, the hosts that are still silent are waited for; infinite: for ever.

    For ever without genesis and secrets: made twice they would shut hosts out.  With them, any host that holds an order
    of this run is enough – should another one come later with a newer order, the keeper starts anew with that.  Where
    none holds one (the disks are older than this run) a majority of the groups has to be there, as for the chain.
    """
    names = {name for files in files_by_host.values() for name in files}
    if not names.issuperset(DATA_FILES):
        return math.inf
    if newest_spec_on_hosts(files_by_host, spec.marker) is not None:
        return SPEC_KNOWN_WAIT_S
    groups = spec.placement.groups
    is_majority = 2 * sum(1 for address in groups if address in files_by_host) > len(groups)
    return SPEC_UNKNOWN_WAIT_S if is_majority else math.inf
