"""Who should lead instead: the healthy, caught-up voter with a builder first."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from flashblocks.conductor.health import Readiness

REPORT_AGE_S_MAX: Final = 3.0
"""A report older than this says nothing any more."""
TARGET_COOLDOWN_S: Final = 5.0
"""A voter that did not take, or gave back, what we handed it is not asked again for this long."""


class PeerReport(msgspec.Struct, frozen=True, kw_only=True):
    """What another conductor said about its group at `received_at`."""

    node: str
    readiness: Readiness
    head_number: int
    paused: bool
    received_at: float
    standalone: bool = False
    """It went on without a majority, and nobody has taken in yet what it made."""
    fork_schedule: str = ""
    """`forks_of` its op-node; empty where that is not known."""


class Voter(msgspec.Struct, frozen=True, kw_only=True):
    """What Raft knows of another member; `lag_entries` None where unknown."""

    node: str
    connected: bool
    lag_entries: int | None = None


class Candidate(msgspec.Struct, frozen=True):
    """A voter with its readiness as far as known now."""

    node: str
    readiness: Readiness
    head_number: int
    lag_entries: int


def format_fork_schedule(rollup: Mapping[str, Any]) -> str:
    """`jovian 0, karst 1782000000`: which rules begin when, by a rollup.json; alike for all that agree."""
    times = {name.removesuffix("_time"): time for name, time in rollup.items() if name.endswith("_time")}
    return ", ".join(f"{fork} {time}" for fork, time in sorted(times.items()) if time is not None and fork != "block")


def rank_candidates(now: float, voters: Iterable[Voter], reports: Iterable[PeerReport]) -> list[Candidate]:
    """Judge every connected voter, best first; a voter without a fresh report is UNKNOWN, a paused one UNABLE."""
    by_node = {report.node: report for report in reports if now - report.received_at <= REPORT_AGE_S_MAX}
    ranked = [_to_candidate(voter, by_node.get(voter.node)) for voter in voters if voter.connected]
    return sorted(ranked, key=lambda one: (-one.readiness.value, -one.head_number, one.lag_entries, one.node))


def _to_candidate(voter: Voter, report: PeerReport | None) -> Candidate:
    lag = 0 if voter.lag_entries is None else voter.lag_entries
    if report is None:
        return Candidate(voter.node, Readiness.UNKNOWN, -1, lag)
    readiness = Readiness.UNABLE if report.paused else report.readiness
    return Candidate(voter.node, readiness, report.head_number, lag)


class PeerReports:
    """What the other conductors said of their groups; `nodes` are their names."""

    def __init__(self, nodes: Iterable[str]) -> None:
        self.unqueried = set(nodes)
        """Those that neither answered nor failed to yet."""
        self._member_count = len(self.unqueried) + 1
        self.standalone_node: str | None = None
        """One that went on without a majority by an operator's word, or None."""
        self._reports: dict[str, PeerReport] = {}
        self._majority_fork_schedule = ""
        """What a majority of all members says that its op-nodes have; empty where there is none."""

    def on_report(self, node: str, report: PeerReport | None) -> bool:
        """A peer answered; one that did not has no report. True when everybody has been asked for the first time."""
        was_unqueried = node in self.unqueried
        self.unqueried.discard(node)
        if report is None:
            self._reports.pop(node, None)
        else:
            self._reports[node] = report
        self.standalone_node = min((one.node for one in self._reports.values() if one.standalone), default=None)
        counts = Counter(one.fork_schedule for one in self._reports.values() if one.fork_schedule)
        self._majority_fork_schedule = next(
            (times for times, count in counts.items() if count > self._member_count // 2), ""
        )
        return was_unqueried and not self.unqueried

    def majority_disagrees_with(self, fork_schedule: str) -> bool:
        """Whether a majority of all members agrees on other fork times than these."""
        return "" not in (fork_schedule, self._majority_fork_schedule) and self._majority_fork_schedule != fork_schedule

    def ranked_candidates(self, now: float, voters: Iterable[Voter]) -> list[Candidate]:
        """Every other voter in contact, the fittest first."""
        return rank_candidates(now, voters, self._reports.values())


class SuccessorSelector:
    """Chooses whom to hand leadership to, and remembers whom that did not help with."""

    def __init__(self) -> None:
        self._attempted_at: dict[str, float] = {}

    def on_transfer_attempt(self, now: float, node: str) -> None:
        """Leadership was offered to `node`."""
        self._attempted_at[node] = now

    def choose(self, now: float, own_readiness: Readiness, ranked: Iterable[Candidate]) -> Candidate | None:
        """The best candidate that is strictly fitter than we are; None where nobody is.

        Strictly: two groups of equal fitness would otherwise hand leadership to and fro.
        """
        for candidate in ranked:
            if candidate.readiness.value <= own_readiness.value:
                return None
            if now - self._attempted_at.get(candidate.node, float("-inf")) >= TARGET_COOLDOWN_S:
                return candidate
        return None
