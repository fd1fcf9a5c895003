"""Whether a cluster has a quorum, as seen from outside: a conductor that is cut off cannot know that."""

import asyncio
from collections.abc import Callable, Collection, Sequence, Set
from contextlib import suppress
from pathlib import Path

from flashblocks.actors.cluster.client import ClusterClient, ClusterError
from flashblocks.actors.cluster.endpoints import Group
from flashblocks.actors.cluster.status import Status
from flashblocks.actors.component import real_time as time
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.tracing.events import CLUSTER, Event, Kind
from flashblocks.wire.suffrage import VOTER

POLL_S = 0.5
RECHECK_S = 0.1
LEADER_S_MAX = 0.5
POLLS_WITHOUT_QUORUM_MIN = 2
"""One poll proves nothing: the watcher itself may have been suspended."""


async def read_voters(cluster: ClusterClient, groups: Collection[Group]) -> set[str]:
    """Return the voters according to the first of *groups* that responds, or nothing if none does."""
    for group in groups:
        try:
            membership = await cluster.client(group.conductor.rpc).call("conductor_clusterMembership")
        except RpcRejected, RpcNoResponse:
            continue
        return {server["id"] for server in membership["servers"] if server["suffrage"] == VOTER}
    return set()


def describe_missing_quorum(conductors: Sequence[tuple[Group, Status]], voters: Set[str]) -> str:
    """Return why there is no quorum, given the conductors that respond, or "" if there is one."""
    rafts = {group.name: status.raft for group, status in conductors if group.name in voters}
    able = {name for name, raft in rafts.items() if not raft.fault and not raft.rejoining}
    # op-conductor does not report its links.
    linked = (able if (links := rafts[name].connected) is None else able & {name, *links} for name in able)
    connected = max(map(len, linked), default=0)
    quorum = len(voters) // 2 + 1
    return f"{connected} of {len(voters)} voters can take part, and {quorum} are needed" if connected < quorum else ""


class QuorumWatch:
    """Reports each loss and return of the quorum. While a leader responds, only that leader is asked."""

    def __init__(self, endpoints_path: Path, report: Callable[[Event], object]) -> None:
        self._cluster = ClusterClient(endpoints_path)
        self._report = report
        self._leader: Group | None = None
        self._voters: set[str] = set()
        self._led_at: float | None = None  # None until the first leader: a cluster that starts has lost nothing
        self._missing_polls = 0

    async def run(self) -> None:
        """Watch until cancelled."""
        try:
            while True:
                with suppress(ClusterError):  # endpoints.json is missing
                    await self.poll()
                await asyncio.sleep(RECHECK_S if self._missing_polls == 1 else POLL_S)
        finally:
            await self.close()

    async def close(self) -> None:
        """Close the connections."""
        await self._cluster.close()

    async def poll(self) -> None:
        """Ask the conductors once."""
        problem = "" if await self._is_still_leading() else await self._ask_all()
        now = time.time()
        if self._leader is not None:
            if self._led_at is not None and self._missing_polls >= POLLS_WITHOUT_QUORUM_MIN:
                self._report(Event(Kind.QUORUM_BACK, CLUSTER, self._led_at, now, f"{self._leader.name} leads"))
            self._led_at = now
            self._missing_polls = 0
        elif problem and self._led_at is not None:
            self._missing_polls += 1
            if self._missing_polls == POLLS_WITHOUT_QUORUM_MIN:
                self._report(Event(Kind.QUORUM_LOST, CLUSTER, self._led_at, now, problem))
        elif self._missing_polls < POLLS_WITHOUT_QUORUM_MIN:
            self._missing_polls = 0

    async def _is_still_leading(self) -> bool:
        if self._leader is not None:
            conductor = self._cluster.client(self._leader.conductor.rpc)
            with suppress(RpcRejected, RpcNoResponse):
                return await conductor.call("conductor_leader", timeout_s=LEADER_S_MAX) is True
        return False

    async def _ask_all(self) -> str:
        """Find the Raft leader. If there is none, return why there is no quorum, or "" during an election."""
        groups = self._cluster.groups()
        statuses = await asyncio.gather(*map(self._cluster.conductor_status, groups))
        conductors = [(group, status) for group, status in zip(groups, statuses, strict=True) if status is not None]
        self._leader = next((group for group, status in conductors if status.role == "leader"), None)
        self._voters = await read_voters(self._cluster, [group for group, _ in conductors]) or self._voters
        if not conductors:
            return "no conductor responds"
        return describe_missing_quorum(conductors, self._voters) if self._voters else ""
