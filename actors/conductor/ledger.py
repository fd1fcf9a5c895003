"""Which ledger counts here: Raft's or, by an operator's word, that of this node alone. `override` switches it."""

from __future__ import annotations

import asyncio

from flashblocks.conductor.candidates import Voter
from flashblocks.conductor.events import RaftStatus
from flashblocks.raft.node import EventCallback, RaftNode
from flashblocks.replicated_state.commands import Claim, Command, ProposalOutcome, Rewind, StateChange
from flashblocks.replicated_state.standalone import StandaloneStateMachine
from flashblocks.replicated_state.state import ReplicatedState


class Ledgers:
    """Everything of the conductor that reads the ledger or has something committed goes through here."""

    def __init__(self, raft: RaftNode) -> None:
        self.raft = raft
        self.alone: StandaloneStateMachine | None = None
        """What was made without a majority and is not yet taken in by one; kept when the override ends before that."""
        self.in_force = False
        """This node leads by the operator's word, and `alone` counts."""
        self.changing = asyncio.Lock()
        """Held while an override begins or ends."""
        self._following: RaftStatus | None = None
        """That of an ordinary follower, made once for each ledger: it is asked for at every fact."""
        self._hears: list[EventCallback] = []

    def on_event(self, callback: EventCallback) -> None:
        """Call back for every event of the ledger that counts."""
        self._hears.append(callback)

    def tell(self, event: StateChange, replayed: bool = False) -> None:
        """Something happened in the ledger that counts."""
        for callback in self._hears:
            callback(event, replayed)

    @property
    def view(self) -> ReplicatedState:
        """The ledger that counts here."""
        return self.alone.state if self.alone is not None and self.in_force else self.raft.ledger

    def standing(self) -> RaftStatus:
        """Where this node stands now."""
        raft, alone = self.raft, self.alone
        elected = raft.is_leader
        if not elected and alone is None and not raft.disk_slow and not self.changing.locked():
            if self._following is None or self._following.replicated_state is not raft.ledger:
                self._following = RaftStatus(
                    replicated_state=raft.ledger, is_raft_leader=False, epoch_min=raft.ledger.epoch + 1
                )
            return self._following
        return RaftStatus(
            replicated_state=self.view,
            is_raft_leader=elected,
            epoch_min=max(raft.ledger.epoch, 0 if alone is None else alone.epoch) + 1,
            voters=self._voters() if elected else (),
            disk_slow=raft.disk_slow,
            overridden=self.in_force,
            standalone=alone is not None,
            override_changing=self.changing.locked() or (alone is not None and elected),
        )

    def _voters(self) -> tuple[Voter, ...]:
        return tuple(
            Voter(node=member.id, connected=member.connected, lag_entries=member.lag_entries)
            for member in self.raft.members()
            if member.id != self.raft.node_id
        )

    async def propose(self, command: Command, timeout_s: float) -> ProposalOutcome:
        """Have a command committed; alone, it is as soon as the ledger's rules accept it. Claims and rewinds are for
        a majority."""
        if self.alone is None or not self.in_force or isinstance(command, Claim | Rewind):
            return await self.raft.propose(command, timeout_s)
        answer, events = self.alone.apply(command)
        for event in events:
            self.tell(event)
        return answer
