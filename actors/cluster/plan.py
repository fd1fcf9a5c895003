"""The cluster table: which components a cluster has and with which settings each one starts.

`build_plan` is a pure function of the options and the ports, so the whole wiring – who connects to whom – can be read
and tested without starting anything.  The order of the plan is the order of creation: what the first flashblock needs
comes first.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.actors.cluster.placement import ANY_ADDRESS, LOOPBACK, Placement, http_url, local_placement, ws_url
from flashblocks.actors.cluster.ports import (
    GROUPS_MAX,
    INGRESSES_MAX,
    PROXIES_MAX,
    RPC_NODES_MAX,
    ClusterPorts,
    GroupPorts,
)
from flashblocks.actors.cluster.run_directory import ENDPOINTS_FILE
from flashblocks.actors.component.log_levels import LOG_LEVELS
from flashblocks.actors.external.programs import (
    L1_CHAIN_FILE,
    ROLLUP_FILE,
    ExternalBinaryError,
    external_settings,
    groups_in_spec,
    spec_for_group,
)
from flashblocks.l1.headers import BATCHER
from flashblocks.wire.forwarded_for import is_loopback

NAME_LENGTH_MAX = 16  # Ray's socket paths hold the name and end at 107 bytes
NAME_PATTERN = re.compile(rf"[a-z0-9][a-z0-9-]{{0,{NAME_LENGTH_MAX - 1}}}")
PROXY_CONNECTIONS_MAX = 2_000
SINGLE_FLASHBLOCK_BLOCK_TIME_S = 0.2
SLOW_BLOCK_TIME_S = 2
PROXY_CONNECTIONS_PER_IP_MAX = 500
"""More than for others: on a development machine, and for a drill on an edge host, every subscriber has one address."""

GENESIS_FILE = "genesis.json"
JWT_FILE = "jwt.hex"
RAFT_PASSWORD_FILE = "raft-password"
LOG_DIRECTORY = "logs"


def parse_block_time(text: str) -> int | float:
    """The option as it is said: `2`, `0.2`. Raises ValueError."""
    return int(text) if text.isdecimal() else float(text)


class OptionsError(ValueError):
    """The options of a cluster contradict each other or leave their range; the text says which and how."""


class ClusterOptions(msgspec.Struct, frozen=True, kw_only=True):
    """What a user may choose about a cluster; every default of ``flashblocks up`` is named here."""

    name: str = "default"
    groups: int = 5
    proxies: int = 2
    rpc_nodes: int = 1
    ingresses: int = 1
    block_time_s: int | float = 2
    """Whole seconds, or 0.2: then every block comes whole, without flashblocks."""
    flashblock_time_ms: int = 200
    round_trip_ms: int = 0
    host: str = "127.0.0.1"
    trusted_proxy_addresses: tuple[str, ...] = ()
    operator_addresses: tuple[str, ...] = ()
    chain_id: int = 901
    log_level: str = "info"
    rewindable: bool = False
    """Whether `evm_revert` and `anvil_reset` may take the chain back: for development alone."""
    upgrades: dict[str, int] = {}
    """Rules that the chain changes to, and when, in seconds since 1970: `{"karst": 1782000000}`."""
    seats: dict[str, list[str]] = {}
    """Programs that sit in the place of a component: `PROGRAM`, or `0,2=PROGRAM` for some groups."""
    l1: str = ""
    """Of the op-nodes that are not ours; empty: a simulated one of our own, where there are such op-nodes."""
    page: bool = True
    """Whether the live page is served; only where everything is on one machine."""

    def check(self) -> None:
        """Raise `OptionsError` for the first option out of range."""
        if not NAME_PATTERN.fullmatch(self.name):
            raise OptionsError(
                f"--name {self.name!r}: use 1 to {NAME_LENGTH_MAX} of a–z, 0–9 and '-', starting with a letter or digit"
            )
        ranges = (
            ("--groups", self.groups, 1, GROUPS_MAX),
            ("--proxies", self.proxies, 1, PROXIES_MAX),
            ("--rpc-nodes", self.rpc_nodes, 0, RPC_NODES_MAX),
            ("--ingresses", self.ingresses, 0, INGRESSES_MAX),
            ("--round-trip", self.round_trip_ms, 0, 1000),
            ("--flashblock-time", self.flashblock_time_ms, 50, self.slow_block_time_s * 1000),
        )
        if not self.single_flashblock_blocks and self.block_time_s not in range(1, 61):
            raise OptionsError(
                f"--block-time {self.block_time_s}: must be whole seconds, 1 to 60, or {SINGLE_FLASHBLOCK_BLOCK_TIME_S}"
            )
        for flag, value, low, high in ranges:
            if not low <= value <= high:
                raise OptionsError(f"{flag} {value}: must be between {low} and {high}")
        if self.rpc_nodes and not self.ingresses:
            raise OptionsError(
                "--ingresses 0: an rpc-node needs an ingress to send transactions to; use --rpc-nodes 0 too"
            )
        if self.seats.get("batcher") and not self._is_external_in_all_groups("op-node"):
            raise OptionsError("--batcher: also say --op-node, for every group: ours read no batches from L1")
        if self.seats.get("conductor") and not self._is_external_in_all_groups("conductor"):
            raise OptionsError("--conductor: say one for every group: ours and others share no Raft log")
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
    def single_flashblock_blocks(self) -> bool:
        """Whether the chain has no flashblocks from its first block on, but whole blocks every 200 ms."""
        return self.block_time_s == SINGLE_FLASHBLOCK_BLOCK_TIME_S

    @property
    def slow_block_time_s(self) -> int:
        """The time of a block that is made of flashblocks."""
        return SLOW_BLOCK_TIME_S if self.single_flashblock_blocks else int(self.block_time_s)

    def _is_external_in_all_groups(self, component: str) -> bool:
        return all(spec_for_group(self.seats.get(component, []), group) for group in range(self.groups))


class ComponentPlan(msgspec.Struct, frozen=True, kw_only=True):
    """One component of the cluster: what it is, how it is configured, where others reach it."""

    component: str  # "op-node", "conductor", …: a key of flashblocks.actors.component.components.COMPONENTS, or a seat
    instance: str  # "sequencer-0", "proxy-1", …
    group: int  # the sequencer group, or the index among its kind
    settings: dict[str, Any]
    addresses: dict[str, str]  # as written to endpoints.json: {"rpc": "http://…"}
    host: str = ""  # the address of the host it is placed on; empty: this machine

    @property
    def actor_name(self) -> str:
        """The unique name of the actor, ``sequencer-0/conductor``."""
        return f"{self.instance}/{self.component}"

    @property
    def pid_file_name(self) -> str:
        """The file name of the actor's note in the run directory."""
        return f"{self.instance}.{self.component}"


def build_plan(
    options: ClusterOptions, ports: ClusterPorts, data_dir: Path, placement: Placement | None = None
) -> list[ComponentPlan]:
    """Every component of the cluster with its complete settings, in the order of creation.

    With a *placement* each component gets its host, listens there on the host's own address with what other hosts
    must reach, and on loopback with the rest.
    """
    planner = _PlanBuilder(options, ports, data_dir, placement)
    groups = range(options.groups)
    conductors = [planner.conductor(group) for group in groups]
    proxies = [planner.proxy(index) for index in range(options.proxies)]
    others = [
        [planner.fallback_el(group), planner.builder(group), planner.rollup_boost(group), planner.op_node(group)]
        for group in groups
    ]
    # The first block needs every conductor (raft/rejoining.py), one whole group, a second op-node (without a peer the
    # first one counts as sick), and a proxy that shows it; the rest follows.
    second = [group.pop() for group in others[1:2]]
    page = [planner.page()] if options.page and placement is None else []
    l1 = [planner.l1()] if options.seats.get("op-node") and not options.l1 else []
    batcher = [planner.batcher()] if options.seats.get("batcher") else []
    plan = [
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
    """How many of a plan's components, from its beginning, make a block and show it; all where there is no proxy."""
    return next((i for i in range(len(plan), 0, -1) if plan[i - 1].component == "websocket-proxy"), len(plan))


class _PlanBuilder:
    """Turns ports into the URLs and settings of each component (names: the components' own Settings)."""

    def __init__(
        self, options: ClusterOptions, ports: ClusterPorts, data_dir: Path, placement: Placement | None
    ) -> None:
        self.options = options
        self.ports = ports
        self.data_dir = data_dir
        self.is_placed = placement is not None
        self.placement = placement or local_placement(
            options.host,
            groups=options.groups,
            proxies=options.proxies,
            rpc_nodes=options.rpc_nodes,
            ingresses=options.ingresses,
        )

    @property
    def _has_external_conductors(self) -> bool:
        """Upstream's op-conductor commits blocks, not flashblocks, and leaves it to the op-nodes to hand them on."""
        return bool(self.options.seats.get("conductor"))

    def _execution_urls(self, *, without_group: int | None = None) -> list[str]:
        return [
            http_url(self.placement.groups[index], port)
            for index, group in enumerate(self.ports.groups)
            if index != without_group
            for port in (group.fallback_el_rpc, group.builder_rpc)
        ]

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
        addresses: dict[str, str],
        settings: dict[str, Any],
    ) -> ComponentPlan:
        settings = {
            "name": instance,
            "group": group,
            "host": host,
            "data_dir": str(self.data_dir / instance / component),
            "log_level": self.options.log_level,
            **settings,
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
        return {**self._jwt_settings(), "operator_addresses": list(self.options.operator_addresses)}

    def _trusted_proxy_settings(self, *others: str) -> dict[str, Any]:
        """Whose word counts for who a user is: this machine's, the operator's load balancers', and *others*."""
        own = {"127.0.0.1", "::1", *others} - set(ANY_ADDRESS)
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
            "peer_urls": self._execution_urls(without_group=group),
            "peer_op_node_urls": [
                http_url(self.placement.groups[index], ports.op_node_rpc)
                for index, ports in enumerate(self.ports.groups)
                if index != group
            ],
            **self._rewind_settings(),
            "gossip": self._has_external_conductors,
            "sequencer_stopped": True,
            "conductor_enabled": True,
        }
        return self._plan("op-node", instance, group, host, {"rpc": http_url(host, own.op_node_rpc)}, settings)

    def conductor(self, group: int) -> ComponentPlan:
        instance, host, own = self._group(group)
        members = [
            (f"sequencer-{index}", self.placement.groups[index], ports) for index, ports in enumerate(self.ports.groups)
        ]
        settings = {
            **self._genesis_settings(),
            **self._admin_settings(),
            "rpc_port": own.conductor_rpc,
            "ws_port": own.conductor_ws,
            "raft_port": own.conductor_raft,
            "raft_peers": {name: f"{address}:{ports.conductor_raft}" for name, address, ports in members},
            "raft_password_path": str(self.data_dir / RAFT_PASSWORD_FILE),
            "peer_urls": {name: http_url(address, ports.conductor_rpc) for name, address, ports in members},
            "op_node_url": http_url(host, own.op_node_rpc),
            "rollup_boost_url": http_url(self.placement.inner, own.rollup_boost_engine),
            "rollup_boost_ws_url": ws_url(self.placement.inner, own.rollup_boost_ws),
            "execution_url": http_url(host, own.fallback_el_rpc),
            "peer_execution_urls": self._execution_urls(without_group=group),
            "reorg_recovery_enabled": "op-node" in self.options.seats,  # ours do not derive from L1
            "round_trip_ms": self.options.round_trip_ms,
            "block_time_s": self.options.slow_block_time_s,
            "flashblock_time_ms": self.options.flashblock_time_ms,
            **self._rewind_settings(),
        }
        addresses = {
            "rpc": http_url(host, own.conductor_rpc),
            "ws": ws_url(host, own.conductor_ws, "/ws"),
            "raft": f"{host}:{own.conductor_raft}",
        }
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
            "flashblock_time_ms": self.options.flashblock_time_ms,
        }
        engine = http_url(inner, own.rollup_boost_engine)
        addresses = {
            "engine": engine,
            "debug": http_url(inner, own.rollup_boost_debug),
            "health": f"{engine}/healthz",
            "ws": ws_url(inner, own.rollup_boost_ws),
        }
        if self.is_placed:  # none of the above is for other hosts, but they may look at it
            settings |= {"metrics_host": host, "metrics_port": own.rollup_boost_metrics}
            addresses["metrics"] = http_url(host, own.rollup_boost_metrics)
        return self._plan("rollup-boost", instance, group, host, addresses, settings)

    def builder(self, group: int) -> ComponentPlan:
        instance, host, own = self._group(group)
        settings = {
            **self._admin_settings(),
            **self._genesis_settings(),
            **self._engine_host_settings(),
            **self._rewind_settings(),
            "engine_port": own.builder_engine,
            "rpc_port": own.builder_rpc,
            "ws_port": own.builder_ws,
            "block_time_s": self.options.slow_block_time_s,
            "flashblock_time_ms": self.options.flashblock_time_ms,
            "peer_urls": self._execution_urls(without_group=group),
        }
        addresses = {
            "engine": http_url(self.placement.inner, own.builder_engine),
            "rpc": http_url(host, own.builder_rpc),
            "ws": ws_url(self.placement.inner, own.builder_ws),
        }
        return self._plan("builder", instance, group, host, addresses, settings)

    def fallback_el(self, group: int) -> ComponentPlan:
        instance, host, own = self._group(group)
        settings = {
            **self._admin_settings(),
            **self._genesis_settings(),
            **self._engine_host_settings(),
            **self._rewind_settings(),
            "engine_port": own.fallback_el_engine,
            "rpc_port": own.fallback_el_rpc,
            **({"second_opinions": False} if host in self.placement.groups[:group] else {}),
            "peer_urls": self._execution_urls(without_group=group),
        }
        addresses = {
            "engine": http_url(self.placement.inner, own.fallback_el_engine),
            "rpc": http_url(host, own.fallback_el_rpc),
        }
        return self._plan("fallback-el", instance, group, host, addresses, settings)

    def _rewind_settings(self) -> dict[str, bool]:
        return {"rewindable": True} if self.options.rewindable else {}

    def _engine_host_settings(self) -> dict[str, str]:
        return {"engine_host": self.placement.inner} if self.is_placed else {}

    def proxy(self, index: int) -> ComponentPlan:
        host, port = self.placement.proxies[index], self.ports.proxies[index]
        upstream = [
            ws_url(address, group.conductor_ws, "/ws")
            for address, group in zip(self.placement.groups, self.ports.groups, strict=True)
        ]
        addresses = {"ws": ws_url(host, port, "/ws"), "http": http_url(host, port)}
        settings = {
            **self._trusted_proxy_settings(),
            **self._jwt_settings(),
            "port": port,
            "upstream_ws": upstream,
            "per_ip_connection_limit": PROXY_CONNECTIONS_PER_IP_MAX,
            "instance_connection_limit": PROXY_CONNECTIONS_MAX,
        }
        return self._plan("websocket-proxy", f"proxy-{index}", index, host, addresses, settings)

    def rpc_node(self, index: int) -> ComponentPlan:
        host, port = self.placement.rpc_nodes[index], self.ports.rpc_nodes[index]
        settings = {
            **self._genesis_settings(),
            **self._jwt_settings(),
            "port": port,
            "stream_urls": self._stream_urls(),
            "execution_urls": self._execution_urls(),
            "ingress_urls": self._ingress_urls(),
            "flashblock_time_ms": self.options.flashblock_time_ms,
            **self._trusted_proxy_settings(),
        }
        if not self.is_placed and is_loopback(host):
            settings |= {"op_node_urls": [http_url(host, own.op_node_rpc) for own in self.ports.groups]}
        if self.options.rewindable:
            groups = zip(self.placement.groups, self.ports.groups, strict=True)
            settings |= {
                **self._admin_settings(),
                "conductor_urls": [http_url(at, own.conductor_rpc) for at, own in groups],
            }
        addresses = {"http": http_url(host, port), "ws": ws_url(host, port)}
        return self._plan("rpc-node", f"rpc-{index}", index, host, addresses, settings)

    def ingress(self, index: int) -> ComponentPlan:
        host, port = self.placement.ingresses[index], self.ports.ingresses[index]
        settings = {
            **self._jwt_settings(),
            **self._rewind_settings(),
            "port": port,
            "target_urls": self._execution_urls(),
            "stream_urls": self._stream_urls(),
            "execution_urls": self._execution_urls(),
            **self._trusted_proxy_settings(*self.placement.rpc_nodes),  # they say which wallet a transaction is from
        }
        return self._plan("ingress", f"ingress-{index}", index, host, {"http": http_url(host, port)}, settings)

    def l1(self) -> ComponentPlan:
        host, port = self.placement.proxies[0], self.ports.l1
        settings = {**self._genesis_settings(), "port": port}
        return self._plan("l1", "l1", 0, host, {"http": http_url(host, port)}, settings)

    def batcher(self) -> ComponentPlan:
        """Only ever somebody else's: ours take for granted that the chain is on L1."""
        host, port = self.placement.proxies[0], self.ports.batcher
        groups = list(zip(self.placement.groups, self.ports.groups, strict=True))
        settings = {
            "rpc_port": port,
            "execution_urls": ",".join(http_url(at, own.fallback_el_rpc) for at, own in groups),
            "op_node_urls": ",".join(http_url(at, own.op_node_rpc) for at, own in groups),
            "private_key": BATCHER.private_key.hex(),
        }
        return self._plan("batcher", "batcher", 0, host, {"rpc": http_url(host, port)}, settings)

    def with_external_binary(self, plan: ComponentPlan) -> ComponentPlan:
        """The same component, or whose program sits in its place."""
        choice = spec_for_group(self.options.seats.get(plan.component, []), plan.group)
        if not choice:
            return plan
        chain = {
            "engine_host": plan.settings.get("engine_host") or plan.settings["host"],
            "chain_id": self.options.chain_id,
            "rollup_config": str(self.data_dir / ROLLUP_FILE),
            "l1_chain_config": str(self.data_dir / L1_CHAIN_FILE),
            "l1_url": self.options.l1 or http_url(self.placement.proxies[0], self.ports.l1),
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
        host, port = LOOPBACK, self.ports.page
        settings = {**self._jwt_settings(), "port": port, "endpoints_path": str(self.data_dir / ENDPOINTS_FILE)}
        return self._plan("page", "page-0", 0, host, {"http": http_url(host, port)}, settings)
