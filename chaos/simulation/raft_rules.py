"""The rules of Raft, membership and rewinds that no subscriber can judge. They are checked inside the conductors."""

from collections import defaultdict
from collections.abc import Callable, Container
from functools import partial
from typing import Any, Final

from flashblocks.actors.conductor.actor import RAFT_DIRECTORY, Conductor
from flashblocks.chaos.checking.checker import Violation
from flashblocks.chaos.simulation.components import head_of
from flashblocks.chaos.simulation.network import Network
from flashblocks.chaos.simulation.schedule import L1_REORG, WRONG_ROOTS
from flashblocks.conductor.catch_up import envelope_of
from flashblocks.conductor.reorgs import ORPHANED_ORIGIN_REASON
from flashblocks.conductor.sealing import WITHDRAWAL_REASON, WRONG_RESULTS_REASON
from flashblocks.raft.journal import VOTE_FILE, Journal
from flashblocks.raft.membership import MemberChange
from flashblocks.raft.node import LeadershipTransferred
from flashblocks.raft.replication import Message
from flashblocks.replicated_state.commands import BlockSealed, ChainRewound, FlashblockAppended, StateChange
from flashblocks.wire.flashblock import read_timestamp

TWO_LEADERS: Final = "two leaders"
FORGOTTEN_VOTE: Final = "forgotten vote"
FORGOTTEN_ENTRY: Final = "forgotten entry"
NOT_ON_DISK: Final = "not on disk"
FUTURE_BLOCK: Final = "future block"
UNFIT_VOTER: Final = "unfit voter"
NEEDLESS_REWIND: Final = "needless rewind"
LEADERSHIP_SPIN: Final = "leadership spin"
SPIN_S: Final = 2.0
"""In this time, and without a commit, the groups may not hand leadership over more often than there are groups."""
VOTES: Final = ("request_vote", "response_vote")
REPORT_AGE_S_MAX: Final = 0.5
"""How long after a rewind a leader may still take a member's head for committed, because its report is older."""


class RaftRules:
    """Collects the violations.

    Besides two leaders in one term, most are causes that would harm a user only after a further fault: a vote or an
    entry that is promised but not on disk, a voter that lacks what it has acknowledged, the promotion of an unfit
    member, a block from the future, and a conductor's own rewind that none of the run's `fault_kinds` calls for.

    Args:
        latest_timestamp: Returns the highest timestamp that a block may have if it is committed now.
    """

    def __init__(self, network: Network, fault_kinds: Container[str], latest_timestamp: Callable[[], float]) -> None:
        self._latest_timestamp = latest_timestamp
        self.violations: list[Violation] = []
        self._network = network
        self._needless_reasons = [WITHDRAWAL_REASON] + [ORPHANED_ORIGIN_REASON] * (L1_REORG not in fault_kinds)
        self._needless_reasons += [WRONG_RESULTS_REASON] * (WRONG_ROOTS not in fault_kinds)
        self._leaders: dict[int, str] = {}  # by term
        self._votes: dict[str, tuple[int, str]] = {}  # by member: the last term in which it voted, and for whom
        self._candidacies: dict[tuple[int, str], int] = {}  # the last index, by term and candidate
        self._acknowledged: dict[str, dict[int, int]] = defaultdict(dict)  # the last index, by member and term
        self._committed: dict[int, int] = defaultdict(int)  # the commit index of each term's leader
        self._transfers: list[float] = []  # the times of the conductors' own, since the last commit
        self._rewind_epoch = 0
        self._rewound_at = float("-inf")

    def watch(self, conductor: Conductor, on_voted: Callable[[], None]) -> None:
        """Check a new conductor process from now on, and call `on_voted` whenever it sends a vote."""
        raft: Any = conductor.raft
        change_member, transfer_leadership = raft.change_member, raft.transfer_leadership

        async def counted_transfer(*arguments: Any, **options: Any) -> Any:
            outcome = await transfer_leadership(*arguments, **options)
            if isinstance(outcome, LeadershipTransferred) and conductor.control.core.control.in_progress is not None:
                self._check_spin(len(conductor.settings.peer_urls))
            return outcome

        async def checked_change(change: MemberChange, timeout_s: float) -> Any:
            if change.voter and change.address is not None and (problem := self._voter_problem(conductor, change)):
                text = f"at {self._network.clock.now:.3f} s {raft.node_id} promoted {change.node}, {problem}"
                self.violations.append(Violation(UNFIT_VOTER, text))
            return await change_member(change, timeout_s)

        def on_leadership(leading: bool, term: int) -> None:
            if leading and (other := self._leaders.setdefault(term, raft.node_id)) != raft.node_id:
                self.violations.append(Violation(TWO_LEADERS, f"{other} and {raft.node_id} both led in term {term}"))

        def on_sent(receiver: str, message: Message) -> None:
            self._check_message(raft, receiver, message)
            if message["type"] in VOTES:
                on_voted()

        def on_state_change(change: StateChange, replayed: bool) -> None:
            self._check_rewind(change)
            if not replayed:
                self._check_timestamp(raft, change)
            if not replayed and isinstance(change, FlashblockAppended | BlockSealed):
                self._transfers.clear()

        raft.change_member = checked_change
        raft.transfer_leadership = counted_transfer
        raft.on_sent = on_sent
        raft.on_journal_opened = partial(self._check_journal, raft.node_id)
        raft.observe(on_state_change, on_leadership)

    def forget(self, member: str) -> None:
        """Expect no vote of a member whose journal has been damaged or erased."""
        self._votes.pop(member, None)

    def _check_journal(self, member: str, journal: Journal) -> None:
        term, candidate = self._votes.get(member, (0, None))
        stored_term, stored = journal.getCurrentTerm(), journal.getVotedForNodeId()
        if stored_term < term or (stored_term == term > 0 and stored != candidate):
            text = f"{member} voted for {candidate} in term {term}, but restarted in term {stored_term} with {stored}"
            self.violations.append(Violation(FORGOTTEN_VOTE, text))

    def _check_message(self, raft: Any, receiver: str, message: Message) -> None:
        member, kind = raft.node_id, message["type"]
        if kind == "append_entries":
            self._committed[message["term"]] = message["commit_index"]
        if kind == "next_node_idx" and message["success"]:
            self._acknowledged[member][message["term"]] = message["next_node_idx"] - 1
        elif kind not in VOTES:
            return
        disk = self._network.slots[f"{member}/conductor"].disk
        directory = disk.path / RAFT_DIRECTORY
        if not all(map(disk.is_on_disk, (directory / VOTE_FILE, max(directory.glob("log-*.segment"))))):
            self._report(NOT_ON_DISK, f"{member} sent {kind} before its journal and its vote were on disk")
        if kind in VOTES:
            self._votes[member] = message["term"], receiver if kind == "response_vote" else member
            acknowledged = self._acknowledged[member].items()
            needed = max((min(index, self._committed[term]) for term, index in acknowledged), default=0)
            if kind == "request_vote":
                self._candidacies[message["term"], member] = message["last_log_index"]
            # A rejoining member may vote for a complete log. Any other member must have the entries itself.
            status = raft.status()
            last = self._candidacies[self._votes[member]] if status["rejoining"] else status["last_index"]
            if last < needed:
                self._report(FORGOTTEN_ENTRY, f"{member} voted with a log up to {last}, but had acknowledged {needed}")

    def _check_timestamp(self, raft: Any, change: StateChange) -> None:
        timestamp = None
        if isinstance(change, FlashblockAppended) and change.node == raft.node_id:
            timestamp = read_timestamp(change.body)
        elif isinstance(change, BlockSealed) and change.fallback and change.node == raft.node_id:
            block = raft.replicated_state.sealed_block(change.number)
            timestamp = block and envelope_of(block).payload.timestamp
        if timestamp and (excess_s := timestamp - self._latest_timestamp()) > 0:
            self._report(FUTURE_BLOCK, f"{raft.node_id} committed a block {excess_s:.1f} s too far ahead")

    def _check_spin(self, groups: int) -> None:
        now = self._network.clock.now
        self._transfers = [*(at for at in self._transfers if now - at <= SPIN_S), now]
        if len(self._transfers) > groups:
            self._report(LEADERSHIP_SPIN, f"leadership had moved {len(self._transfers)} times in {SPIN_S:.0f} s")

    def _report(self, rule: str, text: str) -> None:
        if not any(each.rule == rule for each in self.violations):  # the rest would be its consequences
            self.violations.append(Violation(rule, f"at {self._network.clock.now:.3f} s {text}"))

    def _check_rewind(self, change: StateChange) -> None:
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
