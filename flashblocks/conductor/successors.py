"""The peers' reports, and their ranking as successors: a healthy, in-sync voter with a builder comes first."""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import msgspec

from flashblocks.conductor.edge import EdgeCut
from flashblocks.conductor.faults import readiness_of
from flashblocks.conductor.health import Readiness


class PeerReport(msgspec.Struct, frozen=True, kw_only=True):
    """Another conductor's report on the health of its group, received at `received_at`."""

    node: str
    readiness: Readiness
    head_number: int
    paused: bool
    received_at: float
    standalone: bool = False
    """Whether the peer built blocks without a quorum that no quorum has committed yet."""
    fork_schedule: str = ""
    """The fork schedule of the peer's op-node (see `format_fork_schedule`); empty if unknown."""
    link_was_slow: bool = False
    """Whether the peer's link was slow when it recently led."""


class Voter(msgspec.Struct, frozen=True, kw_only=True):
    """Raft's view of another member. `lag_entries` is None if unknown."""

    node: str
    connected: bool
    lag_entries: int | None = None


class Successor(msgspec.Struct, frozen=True):
    """A voter that could become leader, with what was last known of its group."""

    node: str
    reported: Readiness
    head_number: int
    lag_entries: int
    link_was_slow: bool = False

    @property
    def readiness(self) -> Readiness:
        """Its readiness to lead. A follower sends too little to show that a slow link has recovered."""
        return Readiness(min(self.reported.value, Readiness.UNKNOWN.value)) if self.link_was_slow else self.reported


def format_fork_schedule(rollup: Mapping[str, Any]) -> str:
    """Format the fork activation times of a rollup.json canonically, such as `jovian 0, karst 1782000000`."""
    times = {name.removesuffix("_time"): time for name, time in rollup.items() if name.endswith("_time")}
    return ", ".join(f"{fork} {time}" for fork, time in sorted(times.items()) if time is not None and fork != "block")


def rank_successors(
    voters: Iterable[Voter],
    reports: Iterable[PeerReport],
    discarded_above: float = math.inf,
    edge_cuts: Collection[EdgeCut] = (),
    slow_links: Collection[str] = (),
) -> list[Successor]:
    """Rank the connected voters, best first. A voter without a report is UNKNOWN, a paused one UNABLE.

    One whose head is above `discarded_above` has yet to follow a rewind, which may take a reset, so it is BEHIND.
    One that is not known to be free of this group's `edge_cuts` has their readiness at best, and one in `slow_links`
    is UNKNOWN at best.
    """
    by_node = {report.node: report for report in reports}
    ranked = [_to_successor(voter, by_node.get(voter.node), discarded_above) for voter in voters if voter.connected]
    ranked = [_with_shared_cuts(each, edge_cuts) for each in ranked] if edge_cuts else ranked
    ranked = [msgspec.structs.replace(peer, link_was_slow=peer.node in slow_links) for peer in ranked]
    return sorted(ranked, key=_rank)


def _rank(peer: Successor) -> tuple[int, int, int, int, str]:
    return -peer.readiness.value, -peer.reported.value, -peer.head_number, peer.lag_entries, peer.node


def _with_shared_cuts(peer: Successor, cuts: Iterable[EdgeCut]) -> Successor:
    limit = readiness_of(cut.fault for cut in cuts if peer.node not in cut.better_peers)
    return msgspec.structs.replace(peer, reported=Readiness(min(peer.reported.value, limit.value)))


def _to_successor(voter: Voter, report: PeerReport | None, discarded_above: float) -> Successor:
    lag = 0 if voter.lag_entries is None else voter.lag_entries
    if report is None:
        return Successor(voter.node, Readiness.UNKNOWN, -1, lag)
    readiness = Readiness.UNABLE if report.paused else report.readiness
    if readiness is Readiness.UNKNOWN:  # its op-node has no head yet, so it is known that the group cannot build
        readiness = Readiness.BEHIND
    if report.head_number > discarded_above and readiness is not Readiness.UNABLE:
        return Successor(voter.node, Readiness.BEHIND, -1, lag)
    return Successor(voter.node, readiness, report.head_number, lag)


class PeerReports:
    """The latest health reports from the other conductors, whose names are `nodes`."""

    def __init__(self, nodes: Iterable[str]) -> None:
        self.unqueried = set(nodes)
        """Peers whose first query, since the start or an election that needs it, has not finished yet."""
        self._member_count = len(self.unqueried) + 1
        self.standalone_node: str | None = None
        """A peer that has been leading without a quorum under an operator override, or None."""
        self.edge_cuts: tuple[EdgeCut, ...] = ()
        """The ports on which the edge reaches peers better than this group."""
        self.slow_links: set[str] = set()
        """The peers whose last report had `link_was_slow`. A query that fails on a slow link changes nothing."""
        self._reports: dict[str, PeerReport] = {}
        self._majority_fork_schedule = ""
        """The fork schedule reported by a majority of all members; empty if there is no such majority."""
        self._queried_at: dict[str, float] = {}
        self._elected_at = -math.inf

    def set_nodes(self, nodes: Collection[str]) -> None:
        """Replace the peers' names, and forget the reports of those that left."""
        self._member_count = len(nodes) + 1
        self.unqueried.intersection_update(nodes)
        self.slow_links.intersection_update(nodes)
        for node in self._queried_at.keys() - nodes:
            self.on_report(node, None)
            del self._queried_at[node]

    @property
    def silent(self) -> set[str]:
        """The peers that did not respond to their last query, or have yet to respond."""
        return (self._queried_at.keys() - self._reports.keys()) | self.unqueried

    def on_report(self, node: str, report: PeerReport | None, now: float = math.inf) -> bool:
        """Record a peer's report (None if it did not respond), which arrived at `now`.

        Returns:
            True if this completes the first round of queries to all peers.
        """
        was_unqueried = node in self.unqueried
        self.unqueried.discard(node)
        self._queried_at[node] = now
        if report is None:
            self._reports.pop(node, None)
        else:
            self._reports[node] = report
            (self.slow_links.add if report.link_was_slow else self.slow_links.discard)(node)
        self.standalone_node = min((one.node for one in self._reports.values() if one.standalone), default=None)
        counts = Counter(one.fork_schedule for one in self._reports.values() if one.fork_schedule)
        self._majority_fork_schedule = next(
            (times for times, count in counts.items() if count > self._member_count // 2), ""
        )
        return was_unqueried and not self.unqueried

    def majority_disagrees_with(self, fork_schedule: str) -> bool:
        """Return whether a majority of all members reports a fork schedule other than this one."""
        return "" not in (fork_schedule, self._majority_fork_schedule) and self._majority_fork_schedule != fork_schedule

    def on_elected(self, now: float, *, after_outage: bool = False) -> None:
        """Record that this node has become the leader, and so queries all peers again."""
        self._elected_at = now
        if after_outage:
            self.unqueried.update(self._queried_at)
        elif self.standalone_node is not None and self.is_outdated(self.standalone_node):
            self.unqueried.add(self.standalone_node)

    def is_outdated(self, node: str) -> bool:
        """Return whether what is known of a peer predates this leadership, and so the fault that may have caused it.

        A voter without a URL is never queried, so there is no report to wait for.
        """
        return self._queried_at.get(node, -math.inf if node in self.unqueried else math.inf) < self._elected_at

    def ranked_successors(self, voters: Iterable[Voter], discarded_above: float) -> list[Successor]:
        """Return all other connected voters, best successor first."""
        return rank_successors(voters, self._reports.values(), discarded_above, self.edge_cuts, self.slow_links)
