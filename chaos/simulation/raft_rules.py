"""The rules of Raft and its membership that no subscriber can observe. They are checked inside the conductors."""

from __future__ import annotations

from typing import Any, Final

from flashblocks.actors.conductor.actor import Conductor
from flashblocks.chaos.checking.checker import Violation
from flashblocks.chaos.simulation.network import Network
from flashblocks.raft.membership import MemberChange
from flashblocks.replicated_state.commands import ChainRewound, StateChange

TWO_LEADERS: Final = "two leaders"
UNFIT_VOTER: Final = "unfit voter"
REPORT_AGE_S_MAX: Final = 0.5
"""How long after a rewind a leader may still take a member's head for committed, because its report is older."""


class RaftRules:
    """Collects the violations: two leaders in one term, and a vote for a member that is absent or on another branch."""

    def __init__(self, network: Network) -> None:
        self.violations: list[Violation] = []
        self._network = network
        self._leaders: dict[int, str] = {}  # by term
        self._rewound_at = float("-inf")

    def watch(self, conductor: Conductor) -> None:
        """Check a new conductor process from now on."""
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

        raft.change_member = checked_change
        raft.on_leadership(on_leadership)
        raft.on_state_change(self._on_state_change)

    def _on_state_change(self, change: StateChange, replayed: bool) -> None:
        if isinstance(change, ChainRewound) and not replayed:
            self._rewound_at = self._network.clock.now

    def _voter_problem(self, leader: Conductor, change: MemberChange) -> str:
        slot = self._network.slots.get(f"{change.node}/op-node")
        if slot is None:
            return "which does not exist"
        state = leader.raft.replicated_state
        head = None if slot.component is None else slot.component.core.head
        if head is None or not state.rewinds or self._network.clock.now - self._rewound_at < REPORT_AGE_S_MAX:
            return ""
        return "" if state.is_canonical(head.number, head.hash) else f"whose block {head.number} was discarded"
