"""Probe the edge's links to this group, and have the peers probe theirs when `flashblocks.conductor.edge` asks."""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from flashblocks.actors.conductor.peers import FOLLOWER_POLL_INTERVAL_S
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.websocket.pings import PROBE_POOL_METHOD, Pings
from flashblocks.conductor.edge import PROBE_S, EdgeCut, EdgePort, EdgeReach, Probe
from flashblocks.raft.node import RaftNode
from flashblocks.wire.jsonrpc import INVALID_PARAMS, RpcError

PROBE_METHOD = "flashblocks_probeEdge"
PROXIES = "proxies"
INGRESSES = "ingresses"
CALL_S_MAX = 3 * PROBE_S


class EdgeWatch:
    """Watch the proxies and the ingresses independently, so that a hung builder does not delay the stream's probes.

    Args:
        proxies: The links of the conductor's stream.
        rollup_boost: Returns the client of rollup-boost, or None if that is upstream's or disconnected.
        on_change: Called with the cuts whenever they change.
    """

    def __init__(
        self,
        raft: RaftNode,
        proxies: Pings,
        rollup_boost: Callable[[], RpcClient | None],
        on_change: Callable[[tuple[EdgeCut, ...]], object],
    ) -> None:
        self.cuts: tuple[EdgeCut, ...] = ()
        self._raft = raft
        self._proxies = proxies
        self._rollup_boost = rollup_boost
        self._on_change = on_change
        self._reach = {kind: EdgeReach() for kind in (PROXIES, INGRESSES)}
        self._elected = {kind: asyncio.Event() for kind in self._reach}

    @property
    def counts(self) -> dict[str, int]:
        """How many proxies and ingresses answered the last probes, as far as that is known."""
        return {kind: reach.probe.count for kind, reach in self._reach.items() if reach.probe is not None}

    def stream_cut_off_s(self) -> float:
        """Estimate for how long this conductor's flashblocks have reached no proxy."""
        return self._reach[PROXIES].cut_off_s(_now())

    def on_elected(self) -> None:
        """Probe at once, because a follower's last probes may be seconds old."""
        for elected in self._elected.values():
            elected.set()

    def on_peer_counts(self, node: str, counts: Mapping[str, int]) -> None:
        """Record the `counts` of a peer's report. They are empty if it did not respond, or does not probe."""
        for kind, reach in self._reach.items():
            if counts:
                reach.on_peer_report(_now(), node, counts.get(kind, 0))
            else:
                reach.forget(node)
        self._report()

    async def probe_for_peer(self, kind: Any, enough: Any) -> int | None:
        """Return how many `proxies` or `ingresses` answer a ping, as soon as `enough` have; null if that is unknown."""
        if kind not in (PROXIES, INGRESSES) or not isinstance(enough, int):
            raise RpcError(INVALID_PARAMS, f'expected "{PROXIES}" or "{INGRESSES}", and a number')
        probe = await self._probe(kind, enough)
        return None if probe is None else probe.count

    async def run(self, urls: Mapping[str, str], create_client: Callable[[str], RpcClient]) -> None:
        """Compare this group with the peers at `urls` until cancelled."""
        peers = {node: create_client(url) for node, url in urls.items()}
        try:
            async with asyncio.TaskGroup() as tasks:
                for kind, reach in self._reach.items():
                    reach.set_peers(peers)
                    if peers:
                        tasks.create_task(self._watch(kind, peers, tasks))
                self._report()
        finally:
            for client in peers.values():
                await client.close()

    async def _watch(self, kind: str, peers: Mapping[str, RpcClient], tasks: asyncio.TaskGroup) -> None:
        reach = self._reach[kind]
        elected = self._elected[kind]
        while True:
            elected.clear()
            started_at = _now()
            probe = await self._probe(kind)
            ended_at = _now()
            reach.on_probe(ended_at, probe, ended_at - started_at, self._raft.stall_s)
            self._report()
            for node in reach.peers_to_probe:
                assert probe is not None
                tasks.create_task(self._probe_peer(kind, node, peers[node], probe.count + 1, ended_at))
            # A leader that the edge has never reached learns of its cut only from a peer's first count.
            is_urgent = self._raft.is_leader or reach.peers_to_probe or not self.counts.get(kind)
            interval_s = PROBE_S if is_urgent else FOLLOWER_POLL_INTERVAL_S
            with suppress(TimeoutError):
                async with asyncio.timeout_at(started_at + interval_s):
                    await elected.wait()

    async def _probe(self, kind: str, enough: int | None = None) -> Probe | None:
        if kind == PROXIES:
            return Probe(EdgePort.STREAM, await self._proxies.count(PROBE_S, enough))
        if (client := self._rollup_boost()) is not None:
            with suppress(RpcRejected, RpcNoResponse, msgspec.ValidationError):
                response = await client.call(PROBE_POOL_METHOD, PROBE_S, enough, timeout_s=CALL_S_MAX)
                return msgspec.convert(response, Probe)
        return None

    async def _probe_peer(self, kind: str, node: str, client: RpcClient, enough: int, requested_at: float) -> None:
        try:
            count = await client.call(PROBE_METHOD, kind, enough, timeout_s=CALL_S_MAX)
        except RpcNoResponse:
            count = None
        except RpcRejected:  # the peer has another JWT secret, so the counts are not comparable
            count = 0
        self._reach[kind].on_peer_probe(_now(), node, count if isinstance(count, int) else None, requested_at)
        self._report()

    def _report(self) -> None:
        cuts = tuple(cut for reach in self._reach.values() if (cut := reach.cut) is not None)
        if cuts != self.cuts:
            self.cuts = cuts
            self._on_change(cuts)


def _now() -> float:
    return asyncio.get_running_loop().time()
