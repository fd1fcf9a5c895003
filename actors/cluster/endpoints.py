"""``endpoints.json``, the machine-readable list of a cluster's addresses and processes.

Readers ignore unknown keys. A new field needs a default, because a running cluster of an earlier release lacks it.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from flashblocks.actors.cluster.plan import (
    GENESIS_FILE,
    JWT_FILE,
    LOG_DIRECTORY,
    Addresses,
    ClusterOptions,
    ComponentPlan,
)
from flashblocks.actors.cluster.process_registry import Restarts
from flashblocks.actors.component.chain_files import derive_run_id
from flashblocks.execution.accounts import TEST_ACCOUNTS, FundedAccount
from flashblocks.http_proxy import add_cluster_hosts
from flashblocks.wire.keccak import keccak256

WELL_KNOWN_ADDRESSES = frozenset("0x" + account.address.hex() for account in TEST_ACCOUNTS)
GROUP_COMPONENTS = ("op-node", "conductor", "rollup-boost", "builder", "fallback-el")


class Process(Addresses, frozen=True, kw_only=True):
    """A component's process and addresses. A default from a factory is written too, despite `omit_defaults`."""

    name: str = ""  # the instance; empty in a group
    host: str = ""  # empty on a single machine
    pid: int = msgspec.field(default_factory=int)  # 0 while there is no process
    restarts: int = msgspec.field(default_factory=int)
    planned_restarts: int = msgspec.field(default_factory=int)
    out_of_memory_kills: int = msgspec.field(default_factory=int)

    @property
    def status_url(self) -> str:
        """The URL that serves the status. Of rollup-boost's ports, other hosts reach only the one for metrics."""
        return self.metrics or self.debug or self.rpc or self.http

    @property
    def unplanned_restarts(self) -> int:
        """How often the component was restarted, other than by a known operation."""
        return self.restarts - self.planned_restarts


class Group(msgspec.Struct, frozen=True):
    """A sequencer group."""

    name: str
    actors: dict[str, Process]  # by component

    @property
    def conductor(self) -> Process:
        """The group's conductor."""
        return self.actors["conductor"]


class ComponentEntry(NamedTuple):
    """A process with the names of its instance and its component, such as ``proxy-0`` and ``websocket-proxy``."""

    instance: str
    component: str
    process: Process

    @property
    def actor_name(self) -> str:
        """The actor's unique name, such as ``proxy-0/websocket-proxy``."""
        return f"{self.instance}/{self.component}"

    @property
    def short_name(self) -> str:
        """The name of the instance if it has only this component, otherwise that of the actor."""
        return self.process.name or self.actor_name


class RpcUrls(msgspec.Struct, frozen=True):
    """The URLs of the first rpc-node."""

    http: str
    ws: str


class AccountEntry(msgspec.Struct, frozen=True):
    """A funded development account."""

    address: str
    private_key: str

    @property
    def is_well_known(self) -> bool:
        """Whether this is one of anvil's accounts, whose keys are public."""
        return self.address.lower() in WELL_KNOWN_ADDRESSES


class Forked(msgspec.Struct, frozen=True, kw_only=True):
    """The block of the live chain at which the chain was forked, and the sources of its state."""

    chain_id: int = msgspec.field(name="chainId")
    number: int
    hash: str
    time: int
    endpoints: list[str]
    directory: str


class LocalRay(msgspec.Struct, frozen=True):
    """The Ray instance of a single-machine cluster."""

    address: str
    dashboard: str | None = None


class HostEntry(msgspec.Struct, frozen=True, kw_only=True):
    """A host of a multi-host cluster."""

    address: str
    role: str = msgspec.field(name="for")
    alive: bool
    instances: list[str]


class Listener(msgspec.Struct, frozen=True, kw_only=True):
    """A listening socket that other hosts can reach."""

    address: str
    port: int
    component: str
    server: str
    for_whom: str


class Endpoints(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The content of ``endpoints.json``."""

    name: str
    chain_id: int
    rpc: RpcUrls | None
    stream: list[str]
    page: str | None
    jaeger: str | None
    accounts: list[AccountEntry]
    has_public_keys: bool = False  # whether the genesis funds any of anvil's accounts
    forked: Forked | None = None
    groups: list[Group]
    proxies: list[Process]
    rpc_nodes: list[Process]
    ingress: list[Process]
    others: list[Process]
    block_time_s: int | float
    flashblock_time_ms: int
    genesis_hash: str | None
    run_id: str = ""  # in hex; trace ids are derived from it
    data_dir: str
    log_dir: str
    genesis: str
    jwt_secret: str
    # A single machine
    ray: LocalRay | None = None
    # Multiple hosts
    hosts: list[HostEntry] = []
    keeper: list[str] = []  # the URLs at which the controller may run
    listens: list[Listener] = []
    ray_address: str = ""
    allows_faults: bool = False
    remarks: list[str] | None = None
    unused_hosts: list[str] = []  # sentences that name them, and the commands that use them
    withheld_accounts: list[str] = []  # the addresses that `without_secret_keys` has removed from `accounts`

    @property
    def interval_ms(self) -> float:
        """The normal time between two flashblocks. A single-flashblock block ignores `flashblock_time_ms`."""
        return self.block_time_s * 1000 if self.block_time_s < 1 else self.flashblock_time_ms

    def edge(self) -> dict[str, list[Process]]:
        """Return the proxies, rpc-nodes and ingresses, by component."""
        return {"websocket-proxy": self.proxies, "rpc-node": self.rpc_nodes, "ingress": self.ingress}

    def components(self) -> list[ComponentEntry]:
        """Return the components of the groups, then those of the edge. The `others` have no status."""
        return [
            *(ComponentEntry(group.name, *each) for group in self.groups for each in group.actors.items()),
            *(ComponentEntry(each.name, component, each) for component, found in self.edge().items() for each in found),
        ]

    def addresses(self) -> set[str]:
        """Return the URLs at which clients reach the components, and the address of Ray's head."""
        processes = (*(each.process for each in self.components()), *self.others)
        urls = {url for each in processes for url in (each.rpc, each.http, each.ws, each.debug, each.metrics)}
        return {*urls, *self.stream, *(msgspec.structs.astuple(self.rpc) if self.rpc else ()), self.ray_address} - {""}

    def pids(self) -> dict[str, int]:
        """Return the pid of every component that has one, by `ComponentEntry.short_name`."""
        processes = {each.short_name: each.process for each in self.components()}
        processes |= {each.name: each for each in self.others}
        return {name: each.pid for name, each in processes.items() if each.pid}

    def without_secret_keys(self) -> Endpoints:
        """Return a copy that an open port may serve."""
        return msgspec.structs.replace(
            self,
            accounts=[account for account in self.accounts if account.is_well_known],
            withheld_accounts=[account.address for account in self.accounts if not account.is_well_known],
        )

    def with_keys_from(self, stored: Endpoints | None) -> Endpoints:
        """Return a copy with the withheld accounts restored, if *stored* has them; it may be another chain's."""
        if stored is None or self.withheld_accounts != [account.address for account in stored.accounts]:
            return self
        return msgspec.structs.replace(self, accounts=self.accounts + stored.accounts, withheld_accounts=[])

    def encode(self) -> bytes:
        """Return the content of the file."""
        return msgspec.json.format(msgspec.json.encode(self))


def decode_endpoints(content: bytes | str) -> Endpoints:
    """Parse ``endpoints.json``, and exempt its hosts from the HTTP proxy. Raise `msgspec.DecodeError` if malformed."""
    endpoints = msgspec.json.decode(content, type=Endpoints)
    add_cluster_hosts(endpoints.addresses())
    return endpoints


def read_endpoints(path: Path) -> Endpoints | None:
    """Return the ``endpoints.json`` at *path*, or None if it has not been written yet."""
    try:
        return decode_endpoints(path.read_bytes())
    except OSError, msgspec.DecodeError:
        return None


def describe_endpoints(
    options: ClusterOptions,
    plan: Sequence[ComponentPlan],
    *,
    pids: Mapping[str, int],
    restarts: Mapping[str, Restarts],
    data_dir: Path,
    chain: Mapping[str, Any],
    generated: Sequence[FundedAccount] = (),
) -> Endpoints:
    """Return the content of ``endpoints.json``. *pids* and *restarts* are keyed by actor name."""
    processes = {each.actor_name: _describe_process(each, pids, restarts) for each in plan}
    edge = ("websocket-proxy", "rpc-node", "ingress")
    proxies, rpc_nodes, ingresses = (
        [processes[each.actor_name] for each in plan if each.component == component] for component in edge
    )
    well_known = _describe_accounts(TEST_ACCOUNTS, chain)
    return Endpoints(
        name=options.name,
        chain_id=options.chain_id,
        rpc=RpcUrls(rpc_nodes[0].http, rpc_nodes[0].ws) if rpc_nodes else None,
        stream=[proxy.ws for proxy in proxies],
        page=next((each.addresses.http for each in plan if each.component == "page"), None),
        jaeger=next((each.addresses.http for each in plan if each.component == "jaeger"), None),
        accounts=_describe_accounts(generated, chain) or well_known,
        has_public_keys=bool(well_known),
        forked=msgspec.convert(chain["forked"], Forked) if "forked" in chain else None,
        groups=[
            Group(
                name, {each: processes[f"{name}/{each}"] for each in GROUP_COMPONENTS if f"{name}/{each}" in processes}
            )
            for name in dict.fromkeys(each.instance for each in plan if each.component in GROUP_COMPONENTS)
        ],
        proxies=proxies,
        rpc_nodes=rpc_nodes,
        ingress=ingresses,
        others=[processes[each.actor_name] for each in plan if each.component not in (*GROUP_COMPONENTS, *edge)],
        block_time_s=options.block_time_s,
        flashblock_time_ms=options.flashblock_time_ms,
        genesis_hash=chain.get("genesis_hash"),
        run_id=derive_run_id(chain).hex(),
        data_dir=str(data_dir),
        log_dir=str(data_dir / LOG_DIRECTORY),
        genesis=str(data_dir / GENESIS_FILE),
        jwt_secret=str(data_dir / JWT_FILE),
    )


def _describe_accounts(accounts: Sequence[FundedAccount], chain: Mapping[str, Any]) -> list[AccountEntry]:
    """Return those of *accounts* that the genesis funds."""
    return [
        AccountEntry(checksum_address(account.address), "0x" + account.private_key.hex())
        for account in accounts
        if "funded" not in chain or "0x" + account.address.hex() in chain["funded"]
    ]


def _describe_process(plan: ComponentPlan, pids: Mapping[str, int], restarts: Mapping[str, Restarts]) -> Process:
    return Process(
        name="" if plan.component in GROUP_COMPONENTS else plan.instance,
        host=plan.host,
        pid=pids.get(plan.actor_name, 0),
        **msgspec.structs.asdict(plan.addresses),
        **msgspec.structs.asdict(restarts.get(plan.actor_name, Restarts())),
    )


def checksum_address(address: bytes) -> str:
    """Return the EIP-55 mixed-case form of a 20-byte address, which web3.py requires."""
    digits = address.hex()
    mask = keccak256(digits.encode()).hex()
    return "0x" + "".join(
        digit.upper() if int(nibble, 16) >= 8 else digit for digit, nibble in zip(digits, mask, strict=False)
    )
