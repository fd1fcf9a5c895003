"""The component plan: which components a cluster has, and the settings of each.

`build_plan` is a pure function of the options and the ports, so all connections between components can be read and
tested without starting anything. Components are created in plan order, starting with those that the first flashblock
needs.
"""

import math
import re
from argparse import ArgumentTypeError
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

import msgspec

from flashblocks.actors.cluster.jaeger import JAEGER, JaegerPorts, jaeger_program, spans_per_block
from flashblocks.actors.cluster.placement import LOOPBACK, Placement, http_url, local_placement, ws_url
from flashblocks.actors.cluster.ports import (
    GROUPS_MAX,
    INGRESSES_MAX,
    PROXIES_MAX,
    RPC_NODES_MAX,
    RPC_PORT_MAX,
    ClusterPorts,
    GroupPorts,
)
from flashblocks.actors.cluster.run_directory import ENDPOINTS_FILE
from flashblocks.actors.component.log_levels import LOG_LEVELS
from flashblocks.actors.component.trusted_proxies import LOCAL
from flashblocks.actors.external.programs import (
    DEPENDENCY_SET_FILE,
    L1_CHAIN_FILE,
    ROLLUP_FILE,
    ExternalBinaryError,
    external_settings,
    groups_in_spec,
    spec_for_group,
)
from flashblocks.actors.links.jsonrpc.limits import ServerLimits
from flashblocks.l1.headers import BATCHER
from flashblocks.wire.forwarded_for import EXCLUDED_PREFIX, AddressAllowlist, is_loopback
from flashblocks.wire.host_port import WILDCARDS

UINT64_MAX = 2**64 - 1
NAME_LENGTH_MAX = 16  # the name is part of Ray's socket paths, which are limited to 107 bytes
NAME_PATTERN = re.compile(rf"[a-z0-9][a-z0-9-]{{0,{NAME_LENGTH_MAX - 1}}}")
PROXY_CONNECTIONS_MAX = 2_000
PROXY_STALE_AFTER_MS_DEFAULT = 5_000
STALE_AFTER_FLASHBLOCKS = 3  # as at an rpc-node
SINGLE_FLASHBLOCK_BLOCK_TIME_S = 0.2
SLOW_BLOCK_TIME_S = 2
IDLE_TIMEOUT_S_RANGE = (30, 86_400)  # the cluster's own clients reuse a connection for 20 s
TOKENLESS_BINARIES = ("op-node", "conductor", "batcher")
"""The upstream binaries that call operator methods. They cannot send a JWT there."""
PROXY_CONNECTIONS_PER_IP_MAX = 500
"""Higher than the proxy's default: on a development machine or in a drill, all subscribers share one address."""

GENESIS_FILE = "genesis.json"
JWT_FILE = "jwt.hex"
RAFT_PASSWORD_FILE = "raft-password"
LOG_DIRECTORY = "logs"


def parse_block_time(text: str) -> int | float:
    """Parse a `--block-time` value such as `2` or `0.2`. Raise `ArgumentTypeError` if it is not a number."""
    with suppress(ValueError):
        if math.isfinite(float(text)):
            return int(text) if text.isdecimal() else float(text)
    raise ArgumentTypeError(f"expected seconds, such as 2, or 0.2 for 200 ms blocks; got {text!r}")


class OptionsError(ValueError):
    """Cluster options conflict or are out of range. The message names the option."""


DevAccess = Literal["off", "local", "operators", "open"]
"""No client; local ones if the host is loopback; local ones and the operator addresses on any host; all clients."""


class ClusterOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The user's options for a cluster, with the defaults of ``flashblocks up``.

    Field names are stored in ``options.json`` and ``order.json``.
    """

    name: str = "default"
    groups: int = 5
    proxies: int = 2
    rpc_nodes: int = 1
    ingresses: int = 1
    joining_groups: int = 0
    """How many of the last groups ``flashblocks scale`` is adding or removing. They are not configured as voters."""
    size_revision: int = 0
    """How often the size has changed; 0 if the cluster was never scaled."""
    block_time_s: int | float = 2
    """Whole seconds, or 0.2 for single-flashblock blocks every 200 ms."""
    flashblock_time_ms: int = 200
    round_trip_ms: int = 0
    host: str = "127.0.0.1"
    rpc_port: int = 0
    """The port of the first rpc-node, or 0 to let the cluster choose."""
    trusted_proxy_addresses: tuple[str, ...] = ()
    operator_addresses: tuple[str, ...] = ()
    idle_timeout_s: int = int(ServerLimits().idle_s_max)
    dev_access: DevAccess = "local"
    """Who may use the unlocked accounts and the development methods."""
    allow_faults: bool = False
    """Whether the hosts of a multi-host cluster accept faults other than signals."""
    chain_id: int = 901
    log_level: str = "info"
    rewindable: bool = False
    """Whether `evm_revert` and `anvil_reset` may rewind the chain. For development only."""
    keep_blocks: int = 0
    overrides: dict[str, dict[str, str]] = {}
    """The values of `--set`, by component and key."""
    skip_gap_before: int = 0
    """With `--skip-gap`, the Unix time of the command. Blocks that were due before it are not built."""
    upgrades: dict[str, int] = {}
    """Network upgrades and their activation times in Unix seconds: `{"karst": 1782000000}`."""
    seats: dict[str, list[str]] = {}
    """External binaries that replace a component, by component: `PROGRAM`, or `0,2=PROGRAM` for some groups."""
    l1: str = ""
    """L1 RPC URL for external op-nodes. If empty, a cluster with external op-nodes runs a simulated L1."""
    page: bool = True
    """Whether to serve the live page. Applies only to single-machine clusters."""
    dashboard: bool = False
    """Whether to run unmodified Ray with its dashboard. Applies only to single-machine clusters."""
    jaeger: str = ""
    """Path of a Jaeger binary to run with the cluster; empty for none. On multiple hosts, it is on the head."""
    jaeger_version: int = 2

    @property
    def has_remote_dev_access(self) -> bool:
        """Whether the development methods and the live page are served beyond loopback."""
        return self.dev_access in ("operators", "open")

    def check(self) -> None:
        """Raise `OptionsError` for the first invalid option."""
        if not NAME_PATTERN.fullmatch(self.name):
            raise OptionsError(
                f"--name {self.name!r}: use 1 to {NAME_LENGTH_MAX} of a–z, 0–9 and '-', starting with a letter or digit"
            )
        ranges = (
            ("--groups", self.groups, 1, GROUPS_MAX),
            ("--proxies", self.proxies, 1, PROXIES_MAX),
            ("--rpc-nodes", self.rpc_nodes, 0, RPC_NODES_MAX),
            ("--ingresses", self.ingresses, 0, INGRESSES_MAX),
            ("--chain-id", self.chain_id, 0, UINT64_MAX),
            ("--port", self.rpc_port, 0, RPC_PORT_MAX),
            ("--round-trip", self.round_trip_ms, 0, 1000),
            ("--idle-timeout", self.idle_timeout_s, *IDLE_TIMEOUT_S_RANGE),
            ("--flashblock-time", self.flashblock_time_ms, 50, self.slow_block_time_s * 1000),
        )
        if not self.single_flashblock_blocks and self.block_time_s not in range(1, 61):
            raise OptionsError(
                f"--block-time {self.block_time_s}: must be whole seconds, 1 to 60, or {SINGLE_FLASHBLOCK_BLOCK_TIME_S}"
            )
        for flag, value, low, high in ranges:
            if not low <= value <= high:
                raise OptionsError(f"{flag} {value}: must be between {low} and {high}")
        if self.rewindable and self.dev_access == "off":
            raise OptionsError("--dev enables test methods; it cannot be used with --no-dev-methods")
        if not 0 <= self.keep_blocks <= UINT64_MAX:
            raise OptionsError(f"--keep-blocks {self.keep_blocks}: must be positive and below 2^64, or 0 to keep all")
        if self.keep_blocks and self.rewindable:
            raise OptionsError("--keep-blocks cannot be used with --dev, which needs every block")
        if self.rpc_port and not self.rpc_nodes:
            raise OptionsError("--port is the port of an rpc-node; it cannot be used with --rpc-nodes 0")
        if self.rpc_nodes and not self.ingresses:
            raise OptionsError(
                "--ingresses 0: an rpc-node needs an ingress to send transactions to; use --rpc-nodes 0 too"
            )
        if self.seats.get("batcher") and not self._is_external_in_all_groups("op-node"):
            raise OptionsError(
                "--batcher requires --op-node for every group: the built-in op-node does not read batches from L1"
            )
        if self.seats.get("conductor") and not self._is_external_in_all_groups("conductor"):
            raise OptionsError(
                "--conductor must cover every group: built-in and external conductors cannot share a Raft log"
            )
        if self.rewindable and self.seats.get("rollup-boost"):
            raise OptionsError("--rollup-boost cannot be used with --dev: upstream's cannot build a block on demand")
        if self.skip_gap_before and self.seats:
            raise OptionsError(
                f"--skip-gap cannot be used with --{next(iter(self.seats))}: upstream's programs require a block at "
                "every block time. Start without --skip-gap, and the chain builds the missed blocks"
            )
        for component, choices in self.seats.items():
            for choice in choices:
                self._check_external_groups(component, choice)
        if self.log_level not in LOG_LEVELS:
            raise OptionsError(f"--log-level {self.log_level}: must be one of {', '.join(LOG_LEVELS)}")

    def _check_external_groups(self, component: str, choice: str) -> None:
        named = groups_in_spec(choice)
        beyond = [group for group in named if group >= self.groups]
        if beyond:
            has = "there is only group 0" if self.groups == 1 else f"there are groups 0 to {self.groups - 1}"
            raise OptionsError(f"--{component} {choice}: {has} (--groups {self.groups})")

    @property
    def is_default(self) -> bool:
        """Whether this is the cluster without a name of its own, to which the standard ports belong."""
        return self.name == ClusterOptions().name

    @property
    def counts(self) -> dict[str, int]:
        """The numbers of groups and instances, as the keyword arguments of the port and placement functions."""
        return {
            "groups": self.groups,
            "proxies": self.proxies,
            "rpc_nodes": self.rpc_nodes,
            "ingresses": self.ingresses,
        }

    @property
    def single_flashblock_blocks(self) -> bool:
        """Whether the chain produces a single-flashblock block every 200 ms from genesis."""
        return self.block_time_s == SINGLE_FLASHBLOCK_BLOCK_TIME_S

    @property
    def slow_block_time_s(self) -> int:
        """The block time, in whole seconds, while blocks consist of several flashblocks."""
        return SLOW_BLOCK_TIME_S if self.single_flashblock_blocks else int(self.block_time_s)

    @property
    def block_spans(self) -> int:
        """An estimate of the spans in a block's trace."""
        flashblocks = max(1, round(self.block_time_s * 1000 / self.flashblock_time_ms))
        return spans_per_block(flashblocks, self.groups, self.proxies + self.rpc_nodes)

    def _is_external_in_all_groups(self, component: str) -> bool:
        return all(spec_for_group(self.seats.get(component, []), group) for group in range(self.groups))


class Addresses(msgspec.Struct, frozen=True, omit_defaults=True):
    """The URLs of a component's servers; empty for those that it lacks. The names are keys of ``endpoints.json``."""

    rpc: str = ""
    engine: str = ""
    debug: str = ""
    health: str = ""
    http: str = ""
    ws: str = ""
    raft: str = ""  # host:port
    metrics: str = ""
    otlp: str = ""

    def by_server(self) -> dict[str, str]:
        """Return the URLs of the servers that the component has."""
        return {server: url for server in Addresses.__struct_fields__ if (url := getattr(self, server))}


class ComponentPlan(msgspec.Struct, frozen=True, kw_only=True):
    """One component of the cluster: its type, settings and addresses."""

    component: str  # "op-node", "conductor", …: a key of `COMPONENTS`, or the name of an external binary's role
    instance: str  # "sequencer-0", "proxy-1", …
    group: int  # the sequencer group, or the index among instances of this component
    settings: dict[str, Any]
    addresses: Addresses
    host: str = ""  # address of the assigned host; empty on a single machine

    @property
    def actor_name(self) -> str:
        """The actor's unique name, such as ``sequencer-0/conductor``."""
        return f"{self.instance}/{self.component}"

    @property
    def pid_file_name(self) -> str:
        """The name of the actor's pid file in the run directory."""
        return f"{self.instance}.{self.component}"


def build_plan(
    options: ClusterOptions, ports: ClusterPorts, data_dir: Path, placement: Placement | None = None
) -> list[ComponentPlan]:
    """Return every component of the cluster with its complete settings, in creation order.

    With a *placement*, each component is assigned a host. Servers that other hosts must reach bind to that host's
    address, and all others to loopback.
    """
    planner = _PlanBuilder(options, ports, data_dir, placement)
    planner.check_external_operators()
    groups = range(options.groups)
    conductors = [planner.conductor(group) for group in groups]
    proxies = [planner.proxy(index) for index in range(options.proxies)]
    others = [
        [planner.fallback_el(group), planner.builder(group), planner.rollup_boost(group), planner.op_node(group)]
        for group in groups
    ]
    # The first block needs every conductor (a new Raft log waits for all members), one complete group, a second op-node
    # (an op-node without a peer is unhealthy), and a proxy to stream it. The rest starts afterwards.
    second = [group.pop() for group in others[1:2]]
    page = [planner.page()] if options.page and placement is None else []
    l1 = [planner.l1()] if options.seats.get("op-node") and not options.l1 else []
    batcher = [planner.batcher()] if options.seats.get("batcher") else []
    jaeger = [] if ports.jaeger is None else [planner.jaeger(ports.jaeger)]
    plan = [
        *jaeger,
        *l1,
        *conductors,
        *others[0],
        *second,
        *proxies,
        *(planner.ingress(index) for index in range(options.ingresses)),
        *(planner.rpc_node(index) for index in range(options.rpc_nodes)),
        *(plan for group in others[1:] for plan in group),
        *batcher,
        *page,
    ]
    return [planner.with_external_binary(each) for each in plan]


def count_needed_for_first_block(plan: Sequence[ComponentPlan]) -> int:
    """Return how many leading components of *plan* produce and stream a block; all if there is no proxy."""
    return next((i for i in range(len(plan), 0, -1) if plan[i - 1].component == "websocket-proxy"), len(plan))


class _PlanBuilder:
    """Builds each component's URLs and settings from the ports. Keys are fields of the component's Settings."""

    def __init__(
        self, options: ClusterOptions, ports: ClusterPorts, data_dir: Path, placement: Placement | None
    ) -> None:
        self.options = options
        self.ports = ports
        self.data_dir = data_dir
        self.is_placed = placement is not None
        self.placement = placement or local_placement(options.host, **options.counts)

    @property
    def _has_external_conductors(self) -> bool:
        """Whether upstream's op-conductor is used. It commits blocks, not flashblocks, and op-nodes gossip them."""
        return bool(self.options.seats.get("conductor"))

    def check_external_operators(self) -> None:
        """Raise `OptionsError` if an external binary would be taken for a proxy, and so be denied operator methods."""
        proxies = AddressAllowlist(self.options.trusted_proxy_addresses)
        shared = [host for host in self.placement.groups if host in proxies]
        binaries = [name for name in TOKENLESS_BINARIES if self.options.seats.get(name)]
        if shared and binaries:
            raise OptionsError(
                f"--{binaries[0]} calls admin methods from {shared[0]} without a JWT, which --trusted-proxy-addresses "
                "forbids; let the proxy connect from an address of its own, such as 127.0.0.2, and name only that"
            )

    @property
    def _excluded_proxies(self) -> list[str]:
        return [EXCLUDED_PREFIX + address for address in self.options.trusted_proxy_addresses]

    @property
    def _l1_host(self) -> str:
        return self.placement.proxies[0] if self.is_placed else LOOPBACK

    def _has_external_client(self, group: int) -> bool:
        return any(spec_for_group(self.options.seats.get(each, []), group) for each in ("builder", "fallback-el"))

    def _execution_urls(self, *, without_group: int | None = None) -> list[str]:
        return [
            http_url(self.placement.groups[index], port)
            for index, group in enumerate(self.ports.groups)
            if index != without_group
            for port in (group.fallback_el_rpc, group.builder_rpc)
        ]

    def _execution_peer_urls(self, group: int, own_port: int) -> list[str]:
        """Return an execution client's peers: every other client, including the one in its own group."""
        own = http_url(self.placement.groups[group], own_port)
        return [url for url in self._execution_urls() if url != own]

    def _payload_source_urls(self, group: int) -> list[str]:
        """Return the clients from which a group fetches the blocks that its fallback EL lacks.

        Blocks are fetched by number. The group's own builder is the last resort: it has missed the same rewinds.
        """
        own_builder = http_url(self.placement.groups[group], self.ports.groups[group].builder_rpc)
        return self._execution_urls(without_group=group) or [own_builder]

    def _stream_urls(self) -> list[str]:
        return [
            ws_url(host, port, "/ws") for host, port in zip(self.placement.proxies, self.ports.proxies, strict=True)
        ]

    def _ingress_urls(self) -> list[str]:
        return [http_url(host, port) for host, port in zip(self.placement.ingresses, self.ports.ingresses, strict=True)]

    def _plan(
        self,
        component: str,
        instance: str,
        group: int,
        host: str,
        addresses: Addresses,
        settings: dict[str, Any],
    ) -> ComponentPlan:
        settings = {
            "name": instance,
            "group": group,
            "host": host,
            "data_dir": str(self.data_dir / instance / component),
            "log_level": self.options.log_level,
            **settings,
            **self.options.overrides.get(component, {}),
        }
        return ComponentPlan(
            component=component,
            instance=instance,
            group=group,
            settings=settings,
            addresses=addresses,
            host=host if self.is_placed else "",
        )

    def _jwt_settings(self) -> dict[str, str]:
        return {"jwt_secret_path": str(self.data_dir / JWT_FILE)}

    def _admin_settings(self) -> dict[str, Any]:
        addresses = [*self.options.operator_addresses, *self._excluded_proxies]
        return {**self._jwt_settings(), "operator_addresses": addresses}

    @property
    def _dev_operators(self) -> list[str]:
        return ["*"] if self.options.dev_access == "open" else list(self.options.operator_addresses)

    def _trusted_proxy_settings(self, *others: str) -> dict[str, Any]:
        """Trust client IP headers from this machine, the operator's load balancers and *others*."""
        own = {"127.0.0.1", "::1", *others} - set(WILDCARDS)
        return {"trusted_proxy_addresses": sorted({*own, *self.options.trusted_proxy_addresses})}

    def _genesis_settings(self) -> dict[str, str]:
        return {"genesis_path": str(self.data_dir / GENESIS_FILE)}

    def _group(self, group: int) -> tuple[str, str, GroupPorts]:
        return f"sequencer-{group}", self.placement.groups[group], self.ports.groups[group]

    def op_node(self, group: int) -> ComponentPlan:
        instance, host, own = self._group(group)
        settings = {
            **self._admin_settings(),
            **self._genesis_settings(),
            "rpc_port": own.op_node_rpc,
            "engine_url": http_url(self.placement.inner, own.rollup_boost_engine),
            "conductor_url": http_url(host, own.conductor_rpc),
            "block_time_s": self.options.slow_block_time_s,
            "peer_urls": self._payload_source_urls(group),
            "peer_op_node_urls": [
                http_url(self.placement.groups[index], ports.op_node_rpc)
                for index, ports in enumerate(self.ports.groups)
                if index != group
            ],
            **self._rewind_settings(),
            **({"skip_gap_before": self.options.skip_gap_before} if self.options.skip_gap_before else {}),
            # External execution clients have no peers, and get their blocks only from op-node.
            **({"execution_layer_sync": False} if self._has_external_client(group) else {}),
            "gossip": self._has_external_conductors,
            "sequencer_stopped": True,
            "conductor_enabled": True,
        }
        return self._plan("op-node", instance, group, host, Addresses(rpc=http_url(host, own.op_node_rpc)), settings)

    def conductor(self, group: int) -> ComponentPlan:
        instance, host, own = self._group(group)
        members = [
            (f"sequencer-{index}", self.placement.groups[index], ports) for index, ports in enumerate(self.ports.groups)
        ]
        raft = {name: f"{address}:{ports.conductor_raft}" for name, address, ports in members}
        joining = [name for name, _, _ in members[self.options.groups - self.options.joining_groups :]]
        joining_peers = {name: raft.pop(name) for name in joining if name != instance}
        settings = {
            **self._genesis_settings(),
            **self._admin_settings(),
            "rpc_port": own.conductor_rpc,
            "ws_port": own.conductor_ws,
            "raft_port": own.conductor_raft,
            "raft_peers": raft,
            **({"raft_joining_peers": joining_peers} if self.options.size_revision else {}),
            "raft_password_path": str(self.data_dir / RAFT_PASSWORD_FILE),
            "peer_urls": {name: http_url(address, ports.conductor_rpc) for name, address, ports in members},
            "op_node_url": http_url(host, own.op_node_rpc),
            "rollup_boost_url": http_url(self.placement.inner, own.rollup_boost_engine),
            "rollup_boost_ws_url": ws_url(self.placement.inner, own.rollup_boost_ws),
            "execution_url": http_url(host, own.fallback_el_rpc),
            "peer_execution_urls": self._payload_source_urls(group),
            "reorg_recovery_enabled": "op-node" in self.options.seats,  # the built-in op-node does not derive from L1
            "round_trip_ms": self.options.round_trip_ms,
            "block_time_s": self.options.slow_block_time_s,
            "flashblock_time_ms": self.options.flashblock_time_ms,
            **self._rewind_settings(),
        }
        if spec_for_group(self.options.seats.get("rollup-boost", []), group):
            settings["rollup_boost_debug_url"] = http_url(self.placement.inner, own.rollup_boost_debug)
        if spec_for_group(self.options.seats.get("builder", []), group):
            settings["builder_url"] = http_url(self.placement.inner, own.builder_engine)
        addresses = Addresses(
            rpc=http_url(host, own.conductor_rpc),
            ws=ws_url(host, own.conductor_ws, "/ws"),
            raft=f"{host}:{own.conductor_raft}",
        )
        return self._plan("conductor", instance, group, host, addresses, settings)

    def rollup_boost(self, group: int) -> ComponentPlan:
        instance, host, own = self._group(group)
        inner = self.placement.inner
        settings = {
            **self._admin_settings(),
            "host": inner,
            "engine_port": own.rollup_boost_engine,
            "debug_port": own.rollup_boost_debug,
            "ws_port": own.rollup_boost_ws,
            "l2_url": http_url(inner, own.fallback_el_engine),
            "builder_url": http_url(inner, own.builder_engine),
            "builder_ws_url": ws_url(inner, own.builder_ws),
            "commit_required": not self._has_external_conductors,
            **self._rewind_settings(),
            "flashblock_time_ms": self.options.flashblock_time_ms,
        }
        engine = http_url(inner, own.rollup_boost_engine)
        addresses = Addresses(
            engine=engine,
            debug=http_url(inner, own.rollup_boost_debug),
            health=f"{engine}/healthz",
            ws=ws_url(inner, own.rollup_boost_ws),
            metrics=http_url(host, own.rollup_boost_metrics) if self.is_placed else "",
        )
        if self.is_placed:  # the servers above are on loopback, so other hosts need a read-only port
            settings |= {"metrics_host": host, "metrics_port": own.rollup_boost_metrics}
        return self._plan("rollup-boost", instance, group, host, addresses, settings)

    def builder(self, group: int) -> ComponentPlan:
        instance, host, own = self._group(group)
        settings = {
            **self._admin_settings(),
            **self._genesis_settings(),
            **self._engine_host_settings(),
            **self._rewind_settings(),
            **self._pruning_settings(),
            "engine_port": own.builder_engine,
            "rpc_port": own.builder_rpc,
            "ws_port": own.builder_ws,
            "block_time_s": self.options.slow_block_time_s,
            "flashblock_time_ms": self.options.flashblock_time_ms,
            "peer_urls": self._execution_peer_urls(group, own.builder_rpc),
        }
        addresses = Addresses(
            engine=http_url(self.placement.inner, own.builder_engine),
            rpc=http_url(host, own.builder_rpc),
            ws=ws_url(self.placement.inner, own.builder_ws),
        )
        return self._plan("builder", instance, group, host, addresses, settings)

    def fallback_el(self, group: int) -> ComponentPlan:
        instance, host, own = self._group(group)
        settings = {
            **self._admin_settings(),
            **self._genesis_settings(),
            **self._engine_host_settings(),
            **self._rewind_settings(),
            **self._pruning_settings(),
            "engine_port": own.fallback_el_engine,
            "rpc_port": own.fallback_el_rpc,
            **({"second_opinions": False} if host in self.placement.groups[:group] else {}),
            "peer_urls": self._execution_peer_urls(group, own.fallback_el_rpc),
        }
        addresses = Addresses(
            engine=http_url(self.placement.inner, own.fallback_el_engine),
            rpc=http_url(host, own.fallback_el_rpc),
        )
        return self._plan("fallback-el", instance, group, host, addresses, settings)

    def _pruning_settings(self) -> dict[str, int]:
        return {"keep_blocks": self.options.keep_blocks} if self.options.keep_blocks else {}

    def _rewind_settings(self) -> dict[str, bool]:
        return {"rewindable": True} if self.options.rewindable else {}

    def _engine_host_settings(self) -> dict[str, str]:
        return {"engine_host": self.placement.inner} if self.is_placed else {}

    def proxy(self, index: int) -> ComponentPlan:
        host = self.placement.proxies[index]
        port = self.ports.proxies[index]
        upstream = [
            ws_url(address, group.conductor_ws, "/ws")
            for address, group in zip(self.placement.groups, self.ports.groups, strict=True)
        ]
        addresses = Addresses(ws=ws_url(host, port, "/ws"), http=http_url(host, port))
        settings = {
            **self._trusted_proxy_settings(),
            **self._jwt_settings(),
            "port": port,
            "upstream_ws": upstream,
            "per_ip_connection_limit": PROXY_CONNECTIONS_PER_IP_MAX,
            "instance_connection_limit": PROXY_CONNECTIONS_MAX,
        }
        stale_after_ms = STALE_AFTER_FLASHBLOCKS * self.options.flashblock_time_ms
        if stale_after_ms > PROXY_STALE_AFTER_MS_DEFAULT:
            settings["stale_after_ms"] = stale_after_ms
        if self.options.dev_access == "operators":
            settings["fault_addresses"] = [LOOPBACK, *self.options.operator_addresses]
        elif self.options.dev_access != "local":
            settings["allow_faults"] = "always" if self.options.dev_access == "open" else "never"
        return self._plan("websocket-proxy", f"proxy-{index}", index, host, addresses, settings)

    def rpc_node(self, index: int) -> ComponentPlan:
        host = self.placement.rpc_nodes[index]
        port = self.ports.rpc_nodes[index]
        access = self.options.dev_access
        settings = {
            **self._genesis_settings(),
            **self._jwt_settings(),
            "port": port,
            **self._pruning_settings(),
            "stream_urls": self._stream_urls(),
            "execution_urls": self._execution_urls(),
            # Its own host's ingress comes first, so that it never waits for one whose host is lost.
            "ingress_urls": sorted(self._ingress_urls(), key=lambda url: not url.startswith(http_url(host, 0)[:-1])),
            "block_time_s": self.options.slow_block_time_s,
            "flashblock_time_ms": self.options.flashblock_time_ms,
            "idle_s_max": self.options.idle_timeout_s,
            "trusted_proxy_addresses": [*self.options.trusted_proxy_addresses, LOCAL],
            "operator_addresses": self._dev_operators,
            "unlock_accounts": {"off": "never", "local": "loopback", "open": "always"}.get(access, access),
        }
        if not self.is_placed and (self.options.has_remote_dev_access or (access == "local" and is_loopback(host))):
            settings |= {"op_node_urls": [http_url(LOOPBACK, own.op_node_rpc) for own in self.ports.groups]}
        if self.options.rewindable:
            groups = list(zip(self.placement.groups, self.ports.groups, strict=True))
            settings |= {
                "conductor_urls": [http_url(at, own.conductor_rpc) for at, own in groups],
                "rewind_op_node_urls": [http_url(at, own.op_node_rpc) for at, own in groups],
                "state_edits": not any(map(self._has_external_client, range(len(groups)))),
            }
        addresses = Addresses(http=http_url(host, port), ws=ws_url(host, port))
        return self._plan("rpc-node", f"rpc-{index}", index, host, addresses, settings)

    def ingress(self, index: int) -> ComponentPlan:
        host = self.placement.ingresses[index]
        port = self.ports.ingresses[index]
        settings = {
            **self._jwt_settings(),
            **self._rewind_settings(),
            "port": port,
            "idle_s_max": self.options.idle_timeout_s,
            "target_urls": self._execution_urls(),
            "stream_urls": self._stream_urls(),
            "execution_urls": self._execution_urls(),
            # rpc-nodes forward the address of the wallet that sent a transaction
            **self._trusted_proxy_settings(*self.placement.rpc_nodes),
        }
        return self._plan("ingress", f"ingress-{index}", index, host, Addresses(http=http_url(host, port)), settings)

    def l1(self) -> ComponentPlan:
        host = self._l1_host
        port = self.ports.l1
        settings = {**self._genesis_settings(), "port": port}
        return self._plan("l1", "l1", 0, host, Addresses(http=http_url(host, port)), settings)

    def batcher(self) -> ComponentPlan:
        """Plan the batcher, which is always external: built-in components assume that the chain is on L1."""
        host = self._l1_host
        port = self.ports.batcher
        groups = list(zip(self.placement.groups, self.ports.groups, strict=True))
        settings = {
            "rpc_port": port,
            "execution_urls": ",".join(http_url(at, own.fallback_el_rpc) for at, own in groups),
            "op_node_urls": ",".join(http_url(at, own.op_node_rpc) for at, own in groups),
            "private_key": BATCHER.private_key.hex(),
        }
        return self._plan("batcher", "batcher", 0, host, Addresses(rpc=http_url(host, port)), settings)

    def jaeger(self, ports: JaegerPorts) -> ComponentPlan:
        log_path = self.data_dir / LOG_DIRECTORY / f"{JAEGER}-0.log"
        options = self.options
        program = jaeger_program(
            options.jaeger, options.jaeger_version, ports, self.data_dir, log_path, options.block_spans
        )
        otlp = "" if options.jaeger_version == 1 else http_url(LOOPBACK, ports.otlp)  # 1.x gets Thrift on that port
        addresses = Addresses(http=http_url(LOOPBACK, ports.ui), otlp=otlp)
        return self._plan(JAEGER, JAEGER, 0, LOOPBACK, addresses, {"program": program})

    def with_external_binary(self, plan: ComponentPlan) -> ComponentPlan:
        """Return *plan* with the settings of its external binary, or unchanged if none is configured."""
        choice = spec_for_group(self.options.seats.get(plan.component, []), plan.group)
        if not choice:
            return plan
        chain = {
            "engine_host": plan.settings.get("engine_host") or plan.settings["host"],
            "chain_id": self.options.chain_id,
            "rollup_config": str(self.data_dir / ROLLUP_FILE),
            "l1_chain_config": str(self.data_dir / L1_CHAIN_FILE),
            "dependency_set": str(self.data_dir / DEPENDENCY_SET_FILE),
            "l1_url": self.options.l1 or http_url(self._l1_host, self.ports.l1),
        }
        if plan.component == "op-node":
            from flashblocks.actors.external.gossip import gossip_flags

            listening = [
                (at, own.op_node_p2p) for at, own in zip(self.placement.groups, self.ports.groups, strict=True)
            ]
            chain |= gossip_flags(listening, plan.group, disabled=not self._has_external_conductors)
        log_path = str(self.data_dir / LOG_DIRECTORY / f"{plan.component}-{plan.group}.log")
        try:
            settings = external_settings(plan.component, choice, plan.settings, chain, log_path)
        except ExternalBinaryError as error:
            raise OptionsError(str(error)) from None
        return msgspec.structs.replace(plan, settings=settings)

    def page(self) -> ComponentPlan:
        is_open = self.options.has_remote_dev_access
        host = self.options.host if is_open else LOOPBACK
        port = self.ports.page
        settings = {**self._jwt_settings(), "port": port, "endpoints_path": str(self.data_dir / ENDPOINTS_FILE)}
        settings["operator_addresses"] = [*(self._dev_operators if is_open else []), *self._excluded_proxies]
        return self._plan("page", "page-0", 0, host, Addresses(http=http_url(host, port)), settings)
