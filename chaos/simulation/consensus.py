"""A model of the Raft guarantees that `raft/syncobj.py` gets from PySyncObj: elections, replication, snapshots.

PySyncObj itself needs threads, sockets and files, so `tests/raft/test_simulation.py` simulates it separately. The model
follows Raft (Ongaro and Ousterhout, figures 2 and 3.10) with the timeouts of `raft/settings.py` and this project's
additions: pre-votes, staggered elections when the leader's connection breaks, step-down of an isolated leader, no
command forwarding, and no voting by a member that lost its journal until it is in sync. The sans-I/O parts (pre-votes,
log comparison, election order and the state machine) are the production code.

The conductor sees the same interface as `flashblocks.raft.node.RaftNode`, with events and results in the same order.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from flashblocks.chaos.simulation.elections import ELECTION_S_MAX, ELECTION_S_MIN, SETTINGS, ElectionsMixin
from flashblocks.chaos.simulation.kernel import Process, resolve_future
from flashblocks.chaos.simulation.network import Network
from flashblocks.chaos.simulation.raft_disk import AppendEntries, RaftDisk
from flashblocks.raft.elections import PREVOTE_HOLD_S, PREVOTE_RETRY_S
from flashblocks.raft.leader_loss import LeaderLoss, LeaderLossCallback, LeaderWatch
from flashblocks.raft.node import LeadershipCallback, LeadershipTransferred, Member, StateChangeCallback
from flashblocks.raft.replication import PreVotes, election_rank
from flashblocks.replicated_state.commands import (
    Command,
    CommandResult,
    ProposalOutcome,
    Rejected,
    RejectionReason,
    StateChange,
    UnknownOutcome,
)
from flashblocks.replicated_state.state import ReplicatedState
from flashblocks.replicated_state.state_machine import StateMachine
from flashblocks.wire.protocol import PROTOCOL

APPEND_PERIOD_S: Final[float] = SETTINGS["append_entries_period_s"]
FALLBACK_S: Final[float] = SETTINGS["leader_fallback_timeout_s"]
CONNECTION_S: Final[float] = SETTINGS["connection_timeout_s"]
STAGGER_S: Final[float] = SETTINGS["election_stagger_s"]
SUBMIT_S_MAX: Final = 0.001
"""Longest delay from the event loop to the Raft thread. Leadership may change during it."""
CALLBACK_DELAY_S_MAX: Final = 0.0005
"""Longest delay from the Raft thread back to the event loop."""
PORT: Final = "raft"
TRANSFER_POLL_S: Final = 0.01
TRANSFER_RETRY_S: Final = 0.1
COMPACTION_ENTRIES: Final = 40
TRAILING_ENTRIES: Final = 15

GENESIS_HASH: Final = bytes(31) + b"\x01"


@dataclass(frozen=True, slots=True)
class RaftVariant:
    """Raft behaviour that a mutant can change. The defaults match production."""

    fallback_s: float = FALLBACK_S
    forgets_vote: bool = False
    forwards: bool = False
    state_machine: Callable[[int, bytes], StateMachine] = StateMachine


class SimulatedRaftNode(ElectionsMixin):
    """One simulated Raft member. A message is delivered as a method call on the receiving member's instance."""

    disk_slow = False
    fault = None
    """The model has no slow disks."""

    def __init__(
        self,
        network: Network,
        process: Process,
        name: str,
        members: list[str],
        disk: RaftDisk,
        variant: RaftVariant,
        genesis_hash: bytes = GENESIS_HASH,
    ) -> None:
        self.name = self.node_id = name
        self.disk = disk
        self._network = network
        self._process = process
        self._variant = variant
        self._clock = process.clock
        self._draw = process.clock.draw
        self._others = [member for member in members if member != name]
        self._slots = {other: network.slots[f"{other}/conductor"] for other in self._others}
        self._majority = len(members) // 2 + 1
        self._state_machine = variant.state_machine(0, genesis_hash)
        self.commit = self.applied = 0
        self.role_leader = False
        self._leader = ""
        self._candidate_votes: set[str] | None = None
        self._pre_votes = PreVotes(len(members), PREVOTE_HOLD_S)
        self._leader_contact_at = -1e9
        self.leader_watch = LeaderWatch(name)
        self._responded_at: dict[str, float] = {}
        self._next: dict[str, int] = {}
        self._match: dict[str, int] = {}
        self._down: dict[str, bool] = {}
        self._waiting: dict[int, tuple[int, Callable[[CommandResult | None], None]]] = {}
        self._outstanding: dict[asyncio.Future[ProposalOutcome], None] = {}
        self._transferring = False
        self._last_callback_at = 0.0
        self._deadline = 0.0
        self._timer_generation = 0
        self._leader_committed: int | None = None
        self._event_callbacks: list[StateChangeCallback] = []
        self._leadership_callbacks: list[LeadershipCallback] = []
        self.on_voted: Callable[[], None] = lambda: None
        if variant.forgets_vote:
            disk.voted_for, disk.term = "", disk.log[-1][0] if disk.log else 0
        self._replayed_to = self.disk.last_index

    # Interface used by the conductor

    @property
    def replicated_state(self) -> ReplicatedState:
        """The replicated state as applied on this member."""
        return self._state_machine.state

    @property
    def is_leader(self) -> bool:
        """Whether this member considers itself the leader."""
        return self.role_leader

    @property
    def term(self) -> int:
        """The current term."""
        return self.disk.term

    def leader(self) -> str | None:
        """Return the name of the leader if it is this member or connected to it, otherwise None."""
        if self.role_leader:
            return self.name
        return self._leader if self._leader and self._connected(self._leader) else None

    def members(self) -> list[Member]:
        """Return the status of every member, this one first."""
        last = self.disk.last_index
        own = Member(self.name, "", True, True, last, 0)
        return [own, *(self._member(other, self._match.get(other, 0), last) for other in self._others)]

    def _member(self, other: str, matched: int, last: int) -> Member:
        return Member(other, "", True, self._connected(other), matched, max(0, last - matched))

    def on_state_change(self, callback: StateChangeCallback) -> None:
        """Register a callback for every state machine event applied on this member."""
        self._event_callbacks.append(callback)

    def on_leadership(self, callback: LeadershipCallback) -> None:
        """Register a callback for leadership changes."""
        self._leadership_callbacks.append(callback)

    def on_leader_loss(self, callback: LeaderLossCallback) -> None:
        """Set the callback for how each leader ends."""
        self.leader_watch.on_change = callback

    def announce(self, loss: LeaderLoss | None) -> None:
        """Tell the connected members why this leader is leaving. Only traces use it, so the model adds no delay."""
        if not self.role_leader:
            return
        self.leader_watch.on_notice(self.term, loss)
        for other in filter(self._connected, self._others):
            process = self._slots[other].process
            if process is not None and PORT in process.ports and not process.paused:
                process.ports[PORT]("on_leader_notice", (self.term, loss))

    def on_leader_notice(self, term: int, loss: LeaderLoss | None) -> None:
        """Handle the leader's announcement."""
        self.leader_watch.on_notice(term, loss)

    def set_low_priority(self, reluctant: bool) -> None:
        """Do nothing: the model does not delay the candidacy of a paused or unhealthy group."""

    def set_group_head(self, head: tuple[int, bytes] | None) -> None:
        """Do nothing: the model has no membership changes, for which a leader needs the members' heads."""

    @property
    def caught_up(self) -> bool:
        """Whether this member knows the leader and has applied what that leader has committed."""
        committed = self.commit if self.role_leader else self._leader_committed
        return self.leader() is not None and committed is not None and self.applied >= committed

    def protocol_version(self) -> int:
        """Return the protocol version of all members, which run the same code."""
        return PROTOCOL.highest

    def status(self) -> dict[str, Any]:
        """Return the current leader and term."""
        return {"leader": self.leader(), "term": self.term}

    async def transfer_leadership(
        self, target: str | None, timeout_s: float
    ) -> LeadershipTransferred | Rejected | UnknownOutcome:
        """Send TimeoutNow to the target until another member leads.

        The result is a rejection if the target never caught up, and unknown if it was asked but did not win in time.
        """
        if not self.is_leader:
            return Rejected(RejectionReason.NOT_LEADER, "")
        if self._transferring:
            return Rejected(RejectionReason.TRANSFERRING, "")
        self._transferring = True
        try:
            return await self._transfer(target, self._clock.now + timeout_s)
        finally:
            self._transferring = False

    async def _transfer(self, target: str | None, deadline: float) -> LeadershipTransferred | Rejected | UnknownOutcome:
        requested_at = float("-inf")
        while (leader := self.leader()) is None or leader == self.name:
            now = self._clock.now
            if now >= deadline:
                requested = requested_at > 0 or not self.is_leader
                return UnknownOutcome("timeout") if requested else Rejected(RejectionReason.NOT_CAUGHT_UP, "")
            if now - requested_at > TRANSFER_RETRY_S and self._send_timeout_now(target):
                requested_at = now
            await asyncio.sleep(TRANSFER_POLL_S)
        return LeadershipTransferred(leader, self.term)

    def start(self) -> None:
        """Restore state from the simulated disk and start participating."""
        self._process.ports[PORT] = self._receive
        if self.disk.snapshot is not None:
            index, _, encoded_state = self.disk.snapshot
            restored = self._state_machine.restore(encoded_state)
            self.commit = self.applied = index
            self._schedule_callback(self._on_event, restored, True)
        for other in self._others:
            self._network.watch(self._process, self._slots[other].name, partial(self._on_peer, other))
        self._reset_election_timer(*PREVOTE_RETRY_S)

    def propose(self, command: Command, timeout_s: float) -> asyncio.Future[ProposalOutcome]:
        """Propose a command. The returned future resolves to an accepted, rejected or unknown outcome."""
        future = self._clock.create_future()
        if not self.role_leader and not self._variant.forwards:
            future.set_result(Rejected(RejectionReason.NOT_LEADER, f"leader is {self.leader()}"))
            return future
        if self._transferring:
            future.set_result(Rejected(RejectionReason.TRANSFERRING, "leadership is being transferred"))
            return future
        self._outstanding[future] = None
        self._process.after(timeout_s, self._resolve, future, UnknownOutcome("timeout"))
        self._process.after(SUBMIT_S_MAX * self._draw(), self._submit, command, partial(self._on_result, future))
        return future

    def _on_result(self, future: asyncio.Future[ProposalOutcome], answer: CommandResult | None) -> None:
        outcome: ProposalOutcome = (
            Rejected(RejectionReason.NOT_LEADER, "leadership was lost before the command was appended")
            if answer is None
            else answer
        )
        self._schedule_callback(self._resolve, future, outcome)

    def _resolve(self, future: asyncio.Future[ProposalOutcome], outcome: ProposalOutcome) -> None:
        self._outstanding.pop(future, None)
        resolve_future(future, outcome)

    def _submit(self, command: Command, answer: Callable[[CommandResult | None], None]) -> None:
        if not self.role_leader:
            if self._variant.forwards and self._leader:
                self._post(self._leader, "on_forwarded", command)
            else:
                answer(None)
            return
        self.disk.log.append((self.disk.term, command))
        self._waiting[self.disk.last_index] = (self.disk.term, answer)
        self._send_to_all()
        self._advance_commit()

    def on_forwarded(self, command: Command) -> None:
        """Handle a command that a follower forwarded. Only mutants forward commands."""
        if self.role_leader:
            self._submit(command, lambda answer: None)

    def _send_timeout_now(self, target: str | None) -> bool:
        """Ask the target (default: the most up-to-date member) to start an election if it is in sync.

        Return whether sent.
        """
        connected = [other for other in self._others if self._connected(other)]
        if target is None and connected:
            target = max(connected, key=lambda other: (self._match.get(other, 0), other))
        idle = self.role_leader and not self._outstanding
        if not idle or target not in connected or self._match.get(target or "", 0) != self.disk.last_index:
            return False
        assert target is not None
        self._post(target, "on_timeout_now", self.disk.term)
        return True

    # Log application

    def _apply_committed(self) -> None:
        disk = self.disk
        while self.applied < self.commit:
            self.applied += 1
            term, command = disk.log[self.applied - disk.first]
            waiting = self._waiting.pop(self.applied, None)
            if command is None:
                continue
            answer, events = self._state_machine.apply(command)
            for event in events:
                self._schedule_callback(self._on_event, event, self.applied <= self._replayed_to)
            if waiting is not None:
                waiting[1](answer if waiting[0] == term else None)
        if len(disk.log) > COMPACTION_ENTRIES:
            disk.compact(self.applied, TRAILING_ENTRIES, self._state_machine.snapshot)

    # Leader role

    def _send_to_all(self) -> None:
        for other in self._others:
            self._send(other)

    def _send(self, other: str) -> None:
        disk = self.disk
        following = self._next[other]
        previous_term = self.disk.term_at(following - 1)
        if previous_term is None or following < disk.first:
            assert disk.snapshot is not None, "compacted entries must be covered by a snapshot"
            self._post(other, "on_snapshot", disk.term, self.name, disk.snapshot)
            return
        entries = tuple(disk.log[following - disk.first :])
        message = AppendEntries(disk.term, self.name, following - 1, previous_term, entries, self.commit)
        self._post(other, "on_append", message)

    def _become_leader(self) -> None:
        disk = self.disk
        self.role_leader, self._leader, self._candidate_votes = True, self.name, None
        self._pre_votes.abandon()
        self.leader_watch.on_leader_contact(self.name, disk.term)
        disk.log.append((disk.term, None))
        now = self._clock.now
        self._responded_at = dict.fromkeys(self._others, now)
        self._next = dict.fromkeys(self._others, self.disk.last_index)
        self._match = dict.fromkeys(self._others, 0)
        self._schedule_callback(self._on_role, True, disk.term)
        self._heartbeat(disk.term)
        self._advance_commit()

    def _heartbeat(self, term: int) -> None:
        if not self.role_leader or term != self.disk.term:
            return
        now = self._clock.now
        responsive = 1 + sum(now - at < self._variant.fallback_s for at in self._responded_at.values())
        if responsive < self._majority:
            self._step_down(self.disk.term)
            return
        self._send_to_all()
        self._process.after(APPEND_PERIOD_S, self._heartbeat, term)

    def _step_down(self, term: int) -> None:
        disk = self.disk
        if term > disk.term:
            disk.term = term
            disk.voted_for = ""
        self._candidate_votes = None
        self._leader = ""
        if self.role_leader:
            self.role_leader = False
            self._schedule_callback(self._on_role, False, disk.term)
            waiting = self._waiting
            self._waiting = {}
            del waiting  # their futures resolve as unknown when the conductor is notified
            self._reset_election_timer(ELECTION_S_MIN, ELECTION_S_MAX)

    def _on_role(self, leading: bool, term: int) -> None:
        if not leading:
            for future in list(self._outstanding):
                self._resolve(future, UnknownOutcome("leadership_lost"))
        for callback in self._leadership_callbacks:
            callback(leading, term)

    def _on_event(self, event: StateChange, replayed: bool) -> None:
        for callback in self._event_callbacks:
            callback(event, replayed)

    def on_position(self, other: str, term: int, matched: int, following: int) -> None:
        """Handle an AppendEntries response: the follower's match index, or the index to retry from."""
        if not self.role_leader or term != self.disk.term:
            return
        self._responded_at[other] = self._clock.now
        if matched:
            self._match[other] = max(self._match[other], matched)
            self._next[other] = max(self._next[other], matched + 1)
            self._advance_commit()
        else:
            self._next[other] = max(1, min(following, self._next[other]))
            self._send(other)

    def _advance_commit(self) -> None:
        matches = sorted([self.disk.last_index, *self._match.values()], reverse=True)
        agreed = matches[self._majority - 1]
        if agreed > self.commit and self.disk.term_at(agreed) == self.disk.term:
            self.commit = agreed
            self._apply_committed()
            self._send_to_all()  # propagate the new commit index immediately

    # Follower role

    def on_append(self, message: AppendEntries) -> None:
        """Handle AppendEntries, which is a heartbeat if it has no entries."""
        disk = self.disk
        if message.term < disk.term:
            self._post(message.leader, "on_higher_term", disk.term)
            return
        self._follow(message.term, message.leader, message.commit)
        if message.previous < self.applied:
            skip = self.applied - message.previous
            agreed = self.applied
            entries = message.entries[skip:]
            if len(message.entries) < skip:
                agreed = message.previous + len(message.entries)
        elif self.disk.term_at(message.previous) == message.previous_term:
            agreed = message.previous
            entries = message.entries
        else:
            self._report_position(
                message.leader, 0, min(self.disk.last_index, message.previous - 1) + 1 if message.previous else 1
            )
            return
        if entries and agreed + 1 <= message.commit:
            self._replayed_to = max(self._replayed_to, min(agreed + len(entries), message.commit))
        safe_below = 0 if self._variant.forgets_vote else self.commit
        agreed = disk.merge(agreed, entries, safe_below)
        self._report_position(message.leader, agreed, 0)
        if min(message.commit, agreed) > self.commit:
            self.commit = min(message.commit, agreed)
            self._apply_committed()
        self._finish_rejoin_if_in_sync(message)

    def _finish_rejoin_if_in_sync(self, message: AppendEntries) -> None:
        if self.disk.rejoining and self.commit >= message.commit and self.disk.term_at(self.commit) == message.term:
            self.disk.rejoining = False

    def on_snapshot(self, term: int, leader: str, snapshot: tuple[int, int, bytes]) -> None:
        """Install a snapshot, which the leader sends when it has compacted entries that this member lacks."""
        disk = self.disk
        if term < disk.term:
            self._post(leader, "on_higher_term", disk.term)
            return
        self._follow(term, leader, snapshot[0])
        index, _, encoded_state = snapshot
        if index > self.applied:
            disk.install(snapshot)
            self.commit = self.applied = index
            self._replayed_to = max(self._replayed_to, index)
            self._schedule_callback(self._on_event, self._state_machine.restore(encoded_state), True)
        self._report_position(leader, max(index, self.applied), 0)

    def _follow(self, term: int, leader: str, committed: int) -> None:
        if term > self.disk.term or self.role_leader:
            assert not (self.role_leader and term == self.disk.term) or self._variant.forgets_vote, (
                f"two leaders of term {term}: {self.name} and {leader}"
            )
            self._step_down(term)
        self._candidate_votes = None
        self._leader, self._leader_contact_at, self._leader_committed = leader, self._clock.now, committed
        self._pre_votes.abandon()
        self.leader_watch.on_leader_contact(leader, term)
        self._deadline = self._clock.now + ELECTION_S_MIN + (ELECTION_S_MAX - ELECTION_S_MIN) * self._draw()

    def _report_position(self, leader: str, matched: int, following: int) -> None:
        self._post(leader, "on_position", self.name, self.disk.term, matched, following)

    def on_higher_term(self, term: int) -> None:
        """Step down on learning of a higher term."""
        if term > self.disk.term:
            self._step_down(term)

    # Connections

    def _on_peer(self, other: str, up: bool) -> None:
        self._down[other] = not up
        if up or other != self._leader or self.role_leader or self._network.has_been_cut_for(*self._hosts(other), 0.0):
            return
        self.leader_watch.on_connection_closed(other, self.term)
        names = {name for name in self._others if self._connected(name)}
        soon = self._clock.now + election_rank(self.name, other, names) * STAGGER_S
        if soon < self._deadline:
            self._reset_election_timer(soon - self._clock.now, soon - self._clock.now)

    def _hosts(self, other: str) -> tuple[str, str]:
        return self._process.host, self._slots[other].host

    def _connected(self, other: str) -> bool:
        if self._down.get(other, True):
            return False
        process = self._slots[other].process
        hung = process is not None and process.paused and self._clock.now - process.paused_at > CONNECTION_S
        return not hung and not (
            self._network.cut and self._network.has_been_cut_for(*self._hosts(other), CONNECTION_S)
        )

    def _post(self, other: str, method: str, *arguments: Any) -> None:
        self._network.post(self._process, self._slots[other].name, PORT, method, arguments)

    def _receive(self, method: str, arguments: tuple[Any, ...]) -> None:
        getattr(self, method)(*arguments)

    def _schedule_callback(self, function: Callable[..., None], *arguments: Any) -> None:
        """Schedule a callback as if from the Raft thread to the event loop, with a random delay but in order."""
        self._last_callback_at = max(self._last_callback_at, self._clock.now + CALLBACK_DELAY_S_MAX * self._draw())
        self._clock.at(self._last_callback_at, self._process, function, *arguments)

    def check(self) -> None:
        """Assert the member's invariants."""
        assert self.applied == self.commit <= self.disk.last_index or self.disk.snapshot is not None
        self._state_machine.check_invariants()


class SimulatedJournal:
    """Supplies the conductor with its simulated Raft node. The simulated disk never fills up."""

    def __init__(self, raft: SimulatedRaftNode) -> None:
        self.raft = raft

    async def open(self) -> None:
        """Start the Raft node."""
        self.raft.start()

    async def supervise(self) -> None:
        """Wait forever; the simulated journal needs no supervision."""
        await asyncio.get_running_loop().create_future()
