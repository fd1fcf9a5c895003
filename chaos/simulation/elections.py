"""Leader election in the Raft model: election timers, pre-votes and votes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec

from flashblocks.chaos.simulation.kernel import Process
from flashblocks.chaos.simulation.raft_disk import RaftDisk
from flashblocks.raft.elections import prevote_retry_s
from flashblocks.raft.leader_loss import LeaderWatch
from flashblocks.raft.replication import PreVotes, is_log_up_to_date
from flashblocks.raft.settings import RaftSettings

SETTINGS: Final = {field.name: field.default for field in msgspec.structs.fields(RaftSettings)}
ELECTION_S_MIN: Final[float] = SETTINGS["raft_min_timeout_s"]
ELECTION_S_MAX: Final[float] = SETTINGS["raft_max_timeout_s"]


class ElectionsMixin:
    """The election logic of `SimulatedRaftNode`."""

    name: str
    disk: RaftDisk
    role_leader: bool
    leader_watch: LeaderWatch
    on_voted: Callable[[], None]
    _process: Process
    _others: list[str]
    _majority: int
    _leader: str
    _candidate_votes: set[str] | None
    _pre_votes: PreVotes
    _leader_contact_at: float
    _deadline: float
    _timer_generation: int

    def leader(self) -> str | None:
        """Return the name of the leader if it is this member or connected to it, otherwise None."""
        raise NotImplementedError

    def _become_leader(self) -> None:
        raise NotImplementedError

    def _step_down(self, term: int) -> None:
        raise NotImplementedError

    def _post(self, other: str, method: str, *arguments: Any) -> None:
        raise NotImplementedError

    def _reset_election_timer(self, seconds_min: float, seconds_max: float) -> None:
        self._deadline = (
            self._process.clock.now + seconds_min + (seconds_max - seconds_min) * self._process.clock.draw()
        )
        self._timer_generation += 1
        self._process.after(self._deadline - self._process.clock.now, self._check_deadline, self._timer_generation)

    def _check_deadline(self, check: int) -> None:
        if check != self._timer_generation or self.role_leader:
            return
        remaining_s = self._deadline - self._process.clock.now
        if remaining_s > 1e-6:
            self._process.after(remaining_s, self._check_deadline, check)
            return
        self.leader_watch.on_election_timeout(self.disk.term)
        if self.disk.rejoining:
            self._reset_election_timer(ELECTION_S_MAX, ELECTION_S_MAX)
            return
        if not self._others:
            self._start_election()
            return
        round_ = self._pre_votes.start_round(self._process.clock.now, self.name)
        self._reset_election_timer(*prevote_retry_s(self._pre_votes.rounds))
        for other in self._others:
            self._post(
                other, "on_pre_vote", self.name, self.disk.term, self.disk.last_term, self.disk.last_index, round_
            )

    def on_pre_vote(self, candidate: str, term: int, last_term: int, last_index: int, round_: int) -> None:
        """Handle a pre-vote request, in which a candidate asks whether it could win an election."""
        if term < self.disk.term:
            self._post(candidate, "on_higher_term", self.disk.term)
            return
        complete = is_log_up_to_date(last_term, last_index, [(b"", self.disk.last_index, self.disk.last_term)])
        free = not self.disk.rejoining and not self._is_leader_alive()
        if complete and free and self._pre_votes.try_grant(candidate, self._process.clock.now):
            self._post(candidate, "on_pre_vote_granted", self.name, round_)

    def _is_leader_alive(self) -> bool:
        recently = self._process.clock.now - self._leader_contact_at < ELECTION_S_MIN
        return self.role_leader or (recently and self.leader() is not None)

    def on_pre_vote_granted(self, voter: str, round_: int) -> None:
        """Count a granted pre-vote, and start an election once a majority has granted one."""
        if not self.role_leader and self._pre_votes.record_grant(voter, round_, self._leader_contact_at):
            self._pre_votes.consume_win()
            self._start_election()

    def on_timeout_now(self, term: int) -> None:
        """Handle TimeoutNow from a leader that transfers leadership: start an election immediately."""
        if term == self.disk.term and not self.role_leader and not self.disk.rejoining:
            self._start_election()

    def _start_election(self) -> None:
        disk = self.disk
        disk.term = disk.term + 1
        disk.voted_for = self.name
        self._leader = ""
        self._candidate_votes = {self.name}
        self._reset_election_timer(ELECTION_S_MIN, ELECTION_S_MAX)
        if len(self._candidate_votes) >= self._majority:
            self._become_leader()
            return
        for other in self._others:
            self._post(other, "on_request_vote", self.name, disk.term, self.disk.last_term, self.disk.last_index)

    def on_request_vote(self, candidate: str, term: int, last_term: int, last_index: int) -> None:
        """Handle a candidate's RequestVote."""
        disk = self.disk
        if term > disk.term:
            self._step_down(term)
        if term < disk.term or disk.rejoining:
            return
        complete = is_log_up_to_date(last_term, last_index, [(b"", self.disk.last_index, self.disk.last_term)])
        if complete and disk.voted_for in ("", candidate) and not self.role_leader:
            disk.voted_for = candidate
            self._reset_election_timer(ELECTION_S_MIN, ELECTION_S_MAX)
            self._post(candidate, "on_vote", self.name, term)
            self.on_voted()

    def on_vote(self, voter: str, term: int) -> None:
        """Count a granted vote, and become leader on a majority."""
        if self._candidate_votes is None or term != self.disk.term:
            return
        self._candidate_votes.add(voter)
        if len(self._candidate_votes) >= self._majority:
            self._become_leader()
