"""Select the state in effect: Raft's replicated state, or the standalone copy during a leader override."""

from flashblocks.actors.conductor.clock_guard import ClockGuard
from flashblocks.conductor.events import RaftStatus
from flashblocks.conductor.successors import Voter
from flashblocks.raft.node import RaftNode, StateChangeCallback
from flashblocks.replicated_state.commands import Claim, Command, ProposalOutcome, Rewind
from flashblocks.replicated_state.standalone import StandaloneStateMachine
from flashblocks.replicated_state.state import ReplicatedState


class StateSelector:
    """Route all of the conductor's state reads and proposals to Raft or to the standalone state machine.

    `notify` is called with every change of the state in effect. `restore_epoch` is the epoch in which the chain was
    restored from a backup. Every claimed epoch is higher.
    """

    def __init__(
        self,
        raft: RaftNode,
        clock: ClockGuard,
        notify: StateChangeCallback,
        genesis: tuple[int, bytes],
        restore_epoch: int = 0,
    ) -> None:
        self.raft = raft
        self.genesis = genesis
        self._clock = clock
        self.notify = notify
        self._restore_epoch = restore_epoch
        self.standalone: StandaloneStateMachine | None = None
        """Blocks built without a quorum and not yet committed by one; kept if the override ends first."""
        self.override_active = False
        """Whether this node leads under an operator override, so that `standalone` is in effect."""
        self._cached_follower_status: RaftStatus | None = None
        """A plain follower's status, cached per state because it is read for every event."""

    @property
    def replicated_state(self) -> ReplicatedState:
        """The state in effect: the standalone state during an override, otherwise Raft's."""
        return (
            self.standalone.state
            if self.standalone is not None and self.override_active
            else self.raft.replicated_state
        )

    def raft_status(self) -> RaftStatus:
        """Return this node's current Raft role and state."""
        raft = self.raft
        standalone = self.standalone
        is_raft_leader = raft.is_leader
        clock_wrong = not self.override_active and self._clock.is_wrong()  # an override has no quorum to compare with
        if not (is_raft_leader or standalone or raft.disk_slow or raft.stall_s or clock_wrong):
            if (
                self._cached_follower_status is None
                or self._cached_follower_status.replicated_state is not raft.replicated_state
            ):
                self._cached_follower_status = RaftStatus(
                    replicated_state=raft.replicated_state,
                    is_raft_leader=False,
                    epoch_min=self._epoch_min(),
                )
            return self._cached_follower_status
        uplink = raft.uplink
        return RaftStatus(
            replicated_state=self.replicated_state,
            is_raft_leader=is_raft_leader,
            epoch_min=self._epoch_min(),
            voters=self._voters() if is_raft_leader else (),
            had_applied_log=raft.had_applied_log,
            disk_slow=raft.disk_slow,
            is_sending=uplink.is_sending or uplink.is_on_time,
            link_slow=uplink.is_slow,
            link_was_fast=uplink.was_fast,
            stall_s=raft.stall_s,
            shared_stall_s=raft.shared_stall_s,
            onset_stall_s=raft.onset_stall_s,
            starved_alone=raft.is_starved_alone,
            clock_wrong=clock_wrong,
            clocks_disagree=clock_wrong and self._clock.lacks_majority(),
            overridden=self.override_active,
            standalone_chain=None if standalone is None else standalone.chain,
        )

    def _epoch_min(self) -> int:
        standalone_epoch = 0 if self.standalone is None else self.standalone.epoch
        return max(self.raft.replicated_state.epoch, standalone_epoch, self._restore_epoch) + 1

    def _voters(self) -> tuple[Voter, ...]:
        return tuple(
            Voter(node=member.id, connected=member.connected, lag_entries=member.lag_entries)
            for member in self.raft.members()
            if member.voter and member.id != self.raft.node_id
        )

    async def propose(self, command: Command, timeout_s: float) -> ProposalOutcome:
        """Propose a command.

        During an override it is applied locally, except claims and rewinds, which need a quorum.
        """
        if self.standalone is None or not self.override_active or isinstance(command, Claim | Rewind):
            rejection = self._clock.check(command, is_adopted=self.standalone is not None)
            return rejection or await self.raft.propose(command, timeout_s)
        result, changes = self.standalone.apply(command)
        for change in changes:
            self.notify(change, False)
        return result
