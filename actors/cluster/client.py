"""Client of a running cluster for CLI commands and drills, based on endpoints.json and the components' HTTP APIs."""

import asyncio
import contextlib
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import orjson

from flashblocks.actors.cluster.endpoints import ComponentEntry, Endpoints, Group, decode_endpoints
from flashblocks.actors.cluster.errors import ClusterError as ClusterError  # noqa: PLC0414 – re-exported
from flashblocks.actors.cluster.plan import JWT_FILE
from flashblocks.actors.cluster.status import Status, parse_status
from flashblocks.actors.component import real_time as time
from flashblocks.actors.component.chain_files import read_jwt_secret
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.conductor.lag import BlockStatus, is_in_sync
from flashblocks.wire.jsonrpc import METHOD_NOT_FOUND
from flashblocks.wire.jwt import TokenError
from flashblocks.wire.keys import Secret

POLL_S = 0.05
STATUS_S_MAX = 1.0
TRANSFER_S_MAX = 10.0
HTTP_OK = 200
UPSTREAM_HEALTH_DETAILS = {206: "builder: failing or behind", 503: "fallback-el: failing or behind"}
EXECUTION_CLIENTS = ("fallback-el", "builder")


class _Block(NamedTuple):
    number: int
    hash: str
    timestamp: int


class ClusterClient:
    """Client of a running cluster. It rereads endpoints.json on every access, because pids change on restart.

    Calls that change state on another host need a JWT. The secret is stored next to the chain data, or next to
    endpoints.json on a host without chain data.
    """

    def __init__(
        self, endpoints_path: Path, secret_path: Path | None = None, rpc_client: type[RpcClient] = RpcClient
    ) -> None:
        self.endpoints_path = endpoints_path
        self._rpc_client = rpc_client
        self.secret_path = secret_path
        self._clients: dict[str, RpcClient] = {}

    def endpoints(self) -> Endpoints:
        """Return the current contents of endpoints.json. Raises ClusterError if it cannot be read."""
        try:
            return decode_endpoints(self.endpoints_path.read_bytes())
        except (OSError, msgspec.DecodeError) as error:
            raise ClusterError(f"no running cluster: {self.endpoints_path}: {error}") from None

    def groups(self) -> list[Group]:
        """Return the groups of endpoints.json."""
        return self.endpoints().groups

    def client(self, url: str) -> RpcClient:
        """Return the cached RPC client for a URL, creating it on first use."""
        if url not in self._clients:
            self._clients[url] = self._rpc_client(url, jwt_secret=self.secret(), timeout_s=STATUS_S_MAX)
        return self._clients[url]

    def secret(self) -> Secret | None:
        """Return the cluster's JWT secret, or None if this user cannot read it and commands work on the local host
        only.
        """
        return find_secret(self.endpoints(), self.endpoints_path, self.secret_path)

    async def status(self, url: str, component: str = "", engine_url: str = "") -> Status | None:
        """Return a component's status, or None if it does not respond.

        Upstream's rollup-boost has no status method, and reports its health at `engine_url`.
        """
        client = self.client(url)
        try:
            if component == "websocket-proxy":  # the proxy has no JSON-RPC API
                code, body = await client.get("/status")
                response = orjson.loads(body) if code == HTTP_OK else None
            else:
                response = await client.call("flashblocks_status", timeout_s=STATUS_S_MAX)
        except RpcRejected as error:
            client = self.client(engine_url) if engine_url and component == "rollup-boost" else client
            response = await external_binary_status(client, component) if error.code == METHOD_NOT_FOUND else None
        except RpcNoResponse:
            return None
        return parse_status(response)

    async def conductor_status(self, group: Group) -> Status | None:
        """Return the status of a group's conductor, or None if it does not respond."""
        return await self.status(group.conductor.rpc, "conductor")

    async def component_status(self, entry: ComponentEntry) -> Status | None:
        """Return the status of a component in endpoints.json, or None if it does not respond."""
        return await self.status(entry.process.status_url, entry.component, entry.process.engine)

    async def statuses(self, components: Sequence[ComponentEntry]) -> dict[str, Status | None]:
        """Query *components* concurrently and return their statuses by actor name."""
        found = await asyncio.gather(*map(self.component_status, components))
        return {each.actor_name: status for each, status in zip(components, found, strict=True)}

    async def find_leader(self, groups: Sequence[Group]) -> tuple[Group, Status] | None:
        """Query the conductors of *groups* and return the leader's (group, conductor status), or None if none leads."""
        statuses = await asyncio.gather(*map(self.conductor_status, groups))
        return select_leader(zip(groups, statuses, strict=True))

    async def active_leader(self) -> tuple[Group, Status] | None:
        """Return the (group, conductor status) of the leader if it is sequencing, otherwise None."""
        found = await self.find_leader(self.groups())
        return found if found is not None and found[1].active else None

    async def wait_for_leader(self, timeout_s: float) -> tuple[Group, Status]:
        """Wait until a leader is sequencing and return its (group, status). Raises ClusterError after `timeout_s`."""
        deadline = time.monotonic() + timeout_s
        while (found := await self.active_leader()) is None:
            if time.monotonic() > deadline:
                raise ClusterError(f"no leader is sequencing after {timeout_s:.0f} s; see `flashblocks status`")
            await asyncio.sleep(POLL_S)
        return found

    async def wait_for_established_leader(self, timeout_s: float) -> tuple[Group, Status] | None:
        """Wait until a leader has finished taking over, and return its (group, status), or None after `timeout_s`."""
        deadline = time.monotonic() + timeout_s
        first_positions: dict[tuple[str, int], tuple[int | None, int | None]] = {}
        while time.monotonic() < deadline:
            if (found := await self.find_leader(self.groups())) is not None:
                group, status = found
                if status.is_external:  # op-conductor does not report its takeover
                    return found
                if status.last_failover is not None and status.publishing:
                    # A rewind raises the epoch without a failover. Any commit shows that the takeover is over.
                    position = (status.number, status.index)
                    has_committed = first_positions.setdefault((group.name, status.epoch), position) != position
                    if status.last_failover.epoch == status.epoch or has_committed:
                        return found
            await asyncio.sleep(POLL_S)
        return None

    async def wait_for_successor(
        self, old: Group, old_status: Status, since: float, timeout_s: float
    ) -> dict[str, Any]:
        """Wait until another group or epoch is sequencing, and return `{group, epoch, active, took_ms}`.

        `took_ms` and `timeout_s` count from the monotonic time `since`. Raises ClusterError on timeout.
        """
        while time.monotonic() - since < timeout_s:
            if (found := await self.active_leader()) is not None:
                name = found[0].name
                epoch = found[1].epoch
                # A sequencer can start before its claim is committed. Until then, the epoch is its predecessor's.
                is_claiming = found[1].role == "leader" and found[1].owner not in ("", name)
                if (name, epoch) != (old.name, old_status.epoch) and not is_claiming:
                    return {"group": name, "epoch": epoch, "active": True, "took_ms": (time.monotonic() - since) * 1000}
            await asyncio.sleep(POLL_S)
        raise ClusterError(f"no new active leader within {timeout_s:.0f} s; check: flashblocks status")

    async def transfer_leadership(self, leader: Group, successor: str | None = None) -> None:
        """Ask the leader to hand over to the named group, or to one of its choice. Raises ClusterError on failure."""
        conductor = self.client(leader.conductor.rpc)
        try:
            if successor is None:
                await conductor.call("conductor_transferLeader", timeout_s=TRANSFER_S_MAX)
                return
            membership = await conductor.call("conductor_clusterMembership", timeout_s=TRANSFER_S_MAX)
            address = next((each["addr"] for each in membership["servers"] if each["id"] == successor), None)
            if address is None:
                raise ClusterError(f"{successor} is not a member of the Raft cluster")
            await conductor.call("conductor_transferLeaderToServer", successor, address, timeout_s=TRANSFER_S_MAX)
        except (RpcRejected, RpcNoResponse) as error:
            raise ClusterError(f"{leader.name} did not transfer leadership: {error}") from None

    async def is_in_sync(self, group: Group) -> bool:
        """Return whether a group's conductor reports no lag, and its execution clients have a recent committed head."""
        conductor = await self.conductor_status(group)
        if conductor is None or conductor.is_lagging:
            return False
        clients = [(one.name, one.actors[actor].rpc) for one in self.groups() for actor in EXECUTION_CLIENTS]
        heads = await asyncio.gather(*(self._block(url, "latest") for _, url in clients))
        own = {head for (name, _), head in zip(clients, heads, strict=True) if name == group.name}
        reference = await self.best_informed_conductor()
        if reference is None:
            return False
        committed = {
            head
            for head in set(heads)
            if head is not None and await self.block_status(reference, head.number, head.hash) is BlockStatus.COMMITTED
        }
        newest = max((head.timestamp for head in committed), default=0)
        return own <= committed and all(is_in_sync(newest - head.timestamp) for head in committed & own)

    async def best_informed_conductor(self) -> tuple[Group, Status] | None:
        """Return the (group, conductor status) of the leader or else of the newest replicated state; None if none."""
        groups = self.groups()
        statuses = await asyncio.gather(*map(self.conductor_status, groups))
        found = [(group, status) for group, status in zip(groups, statuses, strict=True) if status is not None]
        return select_leader(found) or max(found, key=lambda each: (each[1].epoch, each[1].sealed or 0), default=None)

    async def block_status(self, reference: tuple[Group, Status], number: int, block_hash: str) -> BlockStatus:
        """Return whether a block is on the committed chain, according to the `best_informed_conductor`.

        Its group's execution clients answer for blocks that are too old for the replicated state, and for conductors
        that lack the method.
        """
        group, status = reference
        conductor = self.client(group.conductor.rpc)
        with contextlib.suppress(RpcRejected, RpcNoResponse):
            found = BlockStatus(await conductor.call("flashblocks_blockStatus", hex(number), block_hash))
            if found is not BlockStatus.UNKNOWN or number > (status.sealed or 0):
                return found
        if not status.is_lagging:
            for client in EXECUTION_CLIENTS:
                if (block := await self._block(group.actors[client].rpc, hex(number))) is not None:
                    return BlockStatus.COMMITTED if block.hash == block_hash else BlockStatus.NOT_COMMITTED
        return BlockStatus.UNKNOWN

    async def _block(self, url: str, tag: str) -> _Block | None:
        try:
            block = await self.client(url).call("eth_getBlockByNumber", tag, False, timeout_s=STATUS_S_MAX)
        except RpcRejected, RpcNoResponse:
            return None
        return None if block is None else _Block(int(block["number"], 16), block["hash"], int(block["timestamp"], 16))

    async def head(self, url: str) -> int | None:
        """Return a node's block number, or None if it does not respond."""
        try:
            return int(await self.client(url).call("eth_blockNumber", timeout_s=STATUS_S_MAX), 16)
        except RpcRejected, RpcNoResponse:
            return None

    async def close(self) -> None:
        """Close every connection."""
        await asyncio.gather(*(client.close() for client in self._clients.values()))


async def external_binary_status(client: RpcClient, component: str) -> dict[str, Any] | None:
    """Build a status for an external binary from the standard RPC methods of its component. Return None on failure."""
    try:
        if component == "conductor":
            leads, healthy = await client.call("conductor_leader"), await client.call("conductor_sequencerHealthy")
            active = leads and await client.call("admin_sequencerActive")
            return {"role": "leader" if leads else "follower", "active": active, "healthy": healthy, "epoch": 0}
        if component == "op-node":
            active = await client.call("admin_sequencerActive")
            head = (await client.call("optimism_syncStatus"))["unsafe_l2"]
            return {"role": "sequencer" if active else "follower", "number": head["number"], "hash": head["hash"]}
        if component == "rollup-boost":
            code, _ = await client.get("/healthz")
            return {"health": code, "health_detail": UPSTREAM_HEALTH_DETAILS.get(code, "")}
        return {"number": int(await client.call("eth_blockNumber"), 16)}
    except RpcRejected, RpcNoResponse, TypeError, KeyError, ValueError:
        return None


def find_secret(endpoints: Endpoints, endpoints_path: Path, named: Path | None = None) -> Secret | None:
    """Read the JWT secret from the file *named*, or else from the default locations.

    Return None if none is readable.
    """
    sibling = endpoints_path.with_name(JWT_FILE)
    for path in (named,) if named is not None else (Path(endpoints.jwt_secret), sibling):
        with contextlib.suppress(OSError, TokenError):
            return read_jwt_secret(str(path))
    return None


def select_leader(statuses: Iterable[tuple[Group, Status | None]]) -> tuple[Group, Status] | None:
    """Return the (group, conductor status) pair of the leader, including a leader by operator override.

    If two groups claim leadership, the higher epoch wins, because the replicated state rejects the other's entries.
    """
    claims = [(group, status) for group, status in statuses if status and status.role in ("leader", "overridden")]
    return max(claims, key=lambda claim: claim[1].epoch, default=None)
