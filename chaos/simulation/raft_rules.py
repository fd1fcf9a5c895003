"""The rules of Raft, membership and rewinds that no subscriber can judge. They are checked inside the conductors."""

from __future__ import annotations

from collections.abc import Callable, Container
from functools import partial
from typing import Any, Final

from flashblocks.actors.conductor.actor import Conductor
from flashblocks.chaos.checking.checker import Violation
from flashblocks.chaos.simulation.components import head_of
from flashblocks.chaos.simulation.network import Network
from flashblocks.chaos.simulation.schedule import L1_REORG
from flashblocks.conductor.orphaned_origins import ORPHANED_ORIGIN_REASON
from flashblocks.conductor.sealing import WITHDRAWAL_REASON
from flashblocks.raft.journal import Journal
from flashblocks.raft.membership import MemberChange
from flashblocks.replicated_state.commands import ChainRewound, StateChange

TWO_LEADERS: Final = "two leaders"
FORGOTTEN_VOTE: Final = "forgotten vote"
UNFIT_VOTER: Final = "unfit voter"
NEEDLESS_REWIND: Final = "needless rewind"
REPORT_AGE_S_MAX: Final = 0.5
"""How long after a rewind a leader may still take a member's head for committed, because its report is older."""


class RaftRules:
    """Collects the violations.

    They are two leaders in one term, a restart that loses a vote which has been sent, the promotion of a member
    that is absent or on another branch, and a conductor's own rewind that none of the run's `fault_kinds` calls for.
    """

    def __init__(self, network: Network, fault_kinds: Container[str]) -> None:
        self.violations: list[Violation] = []
        self._network = network
        self._needless_reasons = [WITHDRAWAL_REASON] + [ORPHANED_ORIGIN_REASON] * (L1_REORG not in fault_kinds)
        self._leaders: dict[int, str] = {}  # by term
        self._votes: dict[str, tuple[int, str]] = {}  # by member: the last term in which it voted, and for whom
        self._rewind_epoch = 0
        self._rewound_at = float("-inf")

    def watch(self, conductor: Conductor, on_voted: Callable[[], None]) -> None:
        """Check a new conductor process from now on, and call `on_voted` whenever it sends a vote."""
        raft: Any = conductor.raft
        change_member = raft.change_member

        async def checked_change(change: MemberChange, timeout_s: float) -> Any:
            if change.voter and change.address is not None and (problem := self._voter_problem(conductor, change)):
                text = f"at {self._network.clock.now:.3f} s {raft.node_id} promoted {change.node}, {problem}"
                self.violations.append(Violation(UNFIT_VOTER, text))
            return await change_member(change, timeout_s)

        def on_leadership(leading: bool, term: int) -> None:
            if leading and (other := self._leaders.setdefault(term, raft.node_id)) != raft.node_id:
                self.violations.append(Violation(TWO_LEADERS, f"{other} and {raft.node_id} both led in term {term}"))

        def on_vote_sent(term: int, candidate: str) -> None:
            self._votes[raft.node_id] = term, candidate
            on_voted()

        raft.change_member = checked_change
        raft.on_vote_sent = on_vote_sent
        raft.on_journal_opened = partial(self._check_journal, raft.node_id)
        raft.observe(self._on_state_change, on_leadership)

    def forget(self, member: str) -> None:
        """Expect nothing of a member whose journal has been damaged or erased."""
        self._votes.pop(member, None)

    def _check_journal(self, member: str, journal: Journal) -> None:
        term, candidate = self._votes.get(member, (0, None))
        stored_term, stored = journal.getCurrentTerm(), journal.getVotedForNodeId()
        if stored_term < term or (stored_term == term > 0 and stored != candidate):
            text = f"{member} voted for {candidate} in term {term}, but restarted in term {stored_term} with {stored}"
            self.violations.append(Violation(FORGOTTEN_VOTE, text))

    def _on_state_change(self, change: StateChange, replayed: bool) -> None:
        if isinstance(change, ChainRewound) and change.epoch > self._rewind_epoch:
            self._rewind_epoch = change.epoch
            self._rewound_at = self._network.clock.now
            if change.reason in self._needless_reasons:
                text = f"at {self._rewound_at:.3f} s {change.node} rewound to block {change.number}: {change.reason}"
                self.violations.append(Violation(NEEDLESS_REWIND, text))

    def _voter_problem(self, leader: Conductor, change: MemberChange) -> str:
        slot = self._network.slots.get(f"{change.node}/op-node")
        if slot is None:
            return "which does not exist"
        state = leader.raft.replicated_state
        head = None if slot.component is None else head_of(slot.component)
        if head is None or not state.rewinds or self._network.clock.now - self._rewound_at < REPORT_AGE_S_MAX:
            return ""
        # A member that replays the log passes through discarded blocks, and the leader cannot know that in time.
        is_known = any(each.group_head == (head.number, head.hash) for each in leader.raft.members())
        is_discarded = is_known and not state.is_canonical(head.number, head.hash)
        return f"whose block {head.number} was discarded" if is_discarded else ""
