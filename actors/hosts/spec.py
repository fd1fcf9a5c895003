"""The cluster spec: the desired state of a multi-host cluster, stored as ``order.json`` on every host.

Ports, addresses and settings are pure functions of the spec, so a controller that has its newest version can take over
the cluster.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.generated_accounts import ACCOUNTS_FILE
from flashblocks.actors.cluster.inventory import Installations
from flashblocks.actors.cluster.jaeger import head_jaeger_ports
from flashblocks.actors.cluster.placement import LOOPBACK, Host, Placement, PlacementError, http_url, resize_placement
from flashblocks.actors.cluster.plan import (
    GENESIS_FILE,
    JWT_FILE,
    RAFT_PASSWORD_FILE,
    ClusterOptions,
    ComponentPlan,
    build_plan,
)
from flashblocks.actors.cluster.ports import CONTROLLER_PORT, ClusterPorts, placed_ports
from flashblocks.actors.cluster.ray_environment import namespace_of
from flashblocks.actors.cluster.run_directory import RunState
from flashblocks.actors.cluster.size import ClusterSize, resized_options
from flashblocks.actors.cluster.spec_file import SPEC_FILE
from flashblocks.actors.component.chain_files import CHAIN_FILE, FORK_FILE

REQUEST_FILE = "join.json"
SEED_FILES_DIRECTORY = "brought"
"""Subdirectory of the starter's run directory, for the files of a chain that was created there (a fork)."""
DATA_FILES = (GENESIS_FILE, CHAIN_FILE, JWT_FILE, RAFT_PASSWORD_FILE)
"""The chain files and secrets that hosts need in addition to the spec."""
OPTIONAL_FILES = (FORK_FILE, ACCOUNTS_FILE)
"""The files that only a fork, or only a chain with generated accounts, has."""
CONTROLLER_NAME = "keeper"
"""The controller's Ray actor name, also used in its status and in ``endpoints.json``."""
SPEC_KNOWN_WAIT_S = 20.0
SPEC_UNKNOWN_WAIT_S = 120.0  # long, because a slow host would be skipped without checking its chain and ports

FilesByHost = Mapping[str, Mapping[str, bytes]]
"""The files stored on each host: host address → file name → content."""


class JoinRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The user's request to deploy a multi-host cluster (``join.json``)."""

    options: ClusterOptions
    address: str
    data_dir: str
    temporary_data: bool
    port_offset: int
    wait_s: int = 0  # how long to wait for the hosts that the cluster needs
    marker: str
    command_at: float
    otel_variables: dict[str, str] = {}
    omitted: tuple[str, ...] = ()  # the fields of `options` that the operator did not choose


class ClusterSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The desired state of a multi-host cluster. Scaling or replacing a host creates the next version."""

    version: int = 1
    marker: str  # random id of this run of the cluster
    options: ClusterOptions
    placement: Placement
    port_offset: int = 0
    run_dir: str  # the same on every host
    data_dir: str  # the same on every host
    temporary_data: bool
    ray_address: str
    command_at: float  # Unix time in seconds
    otel_variables: dict[str, str] = {}
    """The OTEL_* variables of ``up``, for every component. They may hold a collector's credentials."""
    installations: Installations = Installations()
    replaced_hosts: dict[str, str] = {}
    """The new address of each replaced host."""
    jaeger_host: str = ""
    """The address of the head, if it runs Jaeger. Jaeger is not in the plan, because the head has no agent."""

    @property
    def namespace(self) -> str:
        """The Ray namespace of this cluster's actors."""
        return namespace_of(self.options.name)

    def ports(self) -> ClusterPorts:
        """Return the ports of every component."""
        return placed_ports(self.placement, self.port_offset, self.options.rpc_port)

    def plan(self) -> list[ComponentPlan]:
        """Return every component with its settings and host."""
        return build_plan(self.options, self.ports(), Path(self.data_dir), self.placement)

    def controller_urls(self) -> list[str]:
        """Return the URLs at which the controller may serve ``endpoints.json``. It runs at one of them."""
        return [f"http://{address}:{CONTROLLER_PORT + self.port_offset}" for address in self.placement.keepers]

    def jaeger_urls(self) -> tuple[str, str]:
        """Return the URL of Jaeger's UI, which is valid on the head, and that of its collector."""
        ports = head_jaeger_ports(self.port_offset)
        return http_url(LOOPBACK, ports.ui), http_url(self.jaeger_host, ports.otlp)

    def run_state(self) -> RunState:
        """Return the ``state.json`` that each host of this cluster stores."""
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

    def next_version(self, **changes: Any) -> ClusterSpec:
        """Return the next version, with *changes* to its fields."""
        return msgspec.structs.replace(self, version=self.version + 1, **changes)

    def has_replaced(self, old: str, new: str) -> bool:
        """Return whether host *new* has already taken the place of *old*."""
        hosts = self.placement.hosts()
        return self.replaced_hosts.get(old) == new and new in hosts and old not in hosts

    def with_host_replaced(self, old: str, new: str) -> ClusterSpec:
        """Return the next version, with host *old* replaced by *new*. Raise `PlacementError` if that is invalid."""
        placement = self.placement.with_host_replaced(old, new)
        # With a revision, the agents store the placement and pass the new addresses to the running components.
        options = msgspec.structs.replace(self.options, size_revision=self.options.size_revision + 1)
        replaced = {**self.replaced_hosts, old: new}
        return self.next_version(options=options, placement=placement, replaced_hosts=replaced)

    def with_groups_at_their_data(
        self, hosts: Sequence[Host], stored: Placement | None, names_by_host: Mapping[str, Collection[str]]
    ) -> ClusterSpec:
        """Return this first version with each group on the host that has its Raft log, whatever that host's address.

        Args:
            stored: The placement of the previous run, which decides between hosts that both have a group's data.
            names_by_host: The names in the data directory of each live sequencer host.
        """
        previous = dict(enumerate(self.placement.groups)) | dict(enumerate(stored.groups if stored else ()))
        groups = dict.fromkeys(range(self.options.groups), "")
        for index in groups:
            holders = [address for address, names in names_by_host.items() if f"sequencer-{index}" in names]
            groups[index] = previous[index] if previous[index] in holders else next(iter(holders), "")
        if not any(groups.values()):
            return self
        for index in [index for index, address in groups.items() if not address]:
            live = [host.address for host in hosts if host.sequencer]
            groups[index] = min(live, key=lambda each: ([*groups.values()].count(each), each != previous[index]))
        placement = msgspec.structs.replace(self.placement, groups=tuple(groups.values()))
        placement = resize_placement(placement, hosts, **self.options.counts)
        has_moved = stored is not None and stored.groups != placement.groups
        # A host that is absent now must not win with its stored placement when it returns.
        options = msgspec.structs.replace(self.options, size_revision=self.options.size_revision + has_moved)
        return msgspec.structs.replace(self, options=options, placement=placement)

    def with_size(self, size: ClusterSize, hosts: Sequence[Host]) -> ClusterSpec:
        """Return the next version, with new instances on the live *hosts*. Raise `ClusterError` if that is invalid."""
        options = resized_options(self.options, size)
        try:
            placement = resize_placement(self.placement, hosts, **options.counts)
        except PlacementError as error:
            raise ClusterError(str(error)) from None
        return self.next_version(options=options, placement=placement)


def newest_spec(specs: list[ClusterSpec], marker: str) -> ClusterSpec | None:
    """Return the newest of *specs* that belongs to the run *marker*, or None."""
    return max((spec for spec in specs if spec.marker == marker), key=lambda spec: spec.version, default=None)


def decode_specs(files_by_host: FilesByHost) -> list[ClusterSpec]:
    """Decode the spec of every host that has one."""
    return [
        msgspec.json.decode(files[SPEC_FILE], type=ClusterSpec)
        for files in files_by_host.values()
        if SPEC_FILE in files
    ]


def newest_spec_on_hosts(files_by_host: FilesByHost, marker: str) -> ClusterSpec | None:
    """Return the newest spec of the run *marker* that any host has, or None."""
    return newest_spec(decode_specs(files_by_host), marker)


def host_wait_timeout_s(files_by_host: FilesByHost, spec: ClusterSpec) -> float:
    """Return how long to wait for hosts that have not responded, in seconds from the first request.

    The wait is infinite until the genesis and secrets are found, because generating a second set would lock hosts out.
    After that, one host with a spec of this run is enough: if a newer spec appears later, the controller restarts with
    it. If no host has one (the disks predate this run), a majority of the groups must respond, as the chain itself
    requires.
    """
    names = {name for files in files_by_host.values() for name in files}
    if not names.issuperset(DATA_FILES):
        return math.inf
    if newest_spec_on_hosts(files_by_host, spec.marker) is not None:
        return SPEC_KNOWN_WAIT_S
    groups = spec.placement.groups
    is_majority = 2 * sum(1 for address in groups if address in files_by_host) > len(groups)
    return SPEC_UNKNOWN_WAIT_S if is_majority else math.inf
