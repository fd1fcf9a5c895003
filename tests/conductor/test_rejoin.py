"""A rejoin rewinds the quorum's log only where that log contradicts the blocks of the override."""

import pytest

from flashblocks.conductor.actions import FetchBlockAction, ProposeAction
from flashblocks.conductor.context import StepContext
from flashblocks.conductor.events import BlockFetchedEvent, ProposalResultEvent, RaftStatus
from flashblocks.conductor.rejoin import CONFLICT_REASON, REFUSED_REASON, REFUSED_S_MAX, QuorumRejoin, RejoinResult
from flashblocks.conductor.successors import PeerReports
from flashblocks.replicated_state.commands import (
    Claim,
    Rejected,
    RejectionReason,
    Rewind,
    SnapshotRestored,
    UnknownOutcome,
)
from flashblocks.replicated_state.standalone import StandaloneStateMachine, append_commands_for
from flashblocks.wire.engine import envelope_to_bytes
from tests.conductor.chain_builder import NODE, ChainBuilder

TIMEOUT = UnknownOutcome("timeout")
QUEUE_FULL = Rejected(RejectionReason.QUEUE_FULL, "")
WRONG_CLOCK = Rejected(RejectionReason.WRONG_CLOCK, "")


class RestartedLeader:
    """An overridden leader whose blocks after block 1, of three flashblocks each, remain only in its execution client.

    The quorum has sealed block 1, and has committed the first `committed` flashblocks of block 2.
    """

    def __init__(self, committed=0, head=3):
        self.client = ChainBuilder()
        self.client.add_blocks(head)
        quorum = ChainBuilder()
        quorum.add_blocks(1)
        if committed:
            quorum.add_flashblocks(committed)
        self.quorum = quorum.state_machine
        self.is_leader = True
        self._standalone = StandaloneStateMachine(self.quorum.state, [], NODE)
        self._standalone.reset_to_block(*self.client.state_machine.head)
        self._context = StepContext(NODE, PeerReports([]), self._status())
        self.rejoin = QuorumRejoin(self._context)

    def _status(self):
        state = self.quorum.state
        return RaftStatus(
            replicated_state=state,
            is_raft_leader=self.is_leader,
            epoch_min=state.epoch + 1,
            standalone_chain=self._standalone.chain,
        )

    @property
    def rewinds(self):
        return [(each.number, each.reason) for each in self.quorum.state.rewinds]

    def commit(self, command):
        outcome, changes = self.quorum.apply(command)
        for change in changes:
            assert self.rejoin.on_committed(change)
        return outcome

    def run(self, propose, proposal_s=0.0):
        """Claim an epoch, and return the result of the rejoin. `propose` returns the outcome of each command."""
        context = self._context
        self.is_leader = True
        self.commit(Claim(self.quorum.state.epoch + 1, NODE))
        self.rejoin.start()
        context.start_step(self._status(), context.now, float)
        result = self.rejoin.advance()
        requests = []
        while result is RejoinResult.UNDECIDED:
            assert context.now < 10 * REFUSED_S_MAX, "the rejoin does not end"
            requests += [each for each in context.actions if isinstance(each, FetchBlockAction | ProposeAction)]
            if not requests:
                context.start_step(self._status(), context.next_tick_at, float)
            else:
                request = requests.pop(0)
                if isinstance(request, FetchBlockAction):
                    event = BlockFetchedEvent(request, envelope_to_bytes(self.client.envelopes[request.number]))
                else:
                    context.now += proposal_s
                    event = ProposalResultEvent(request, propose(request.command))
                context.start_step(self._status(), context.now, float)
                result = self.rejoin.on_result(event)
            if result is RejoinResult.UNDECIDED:
                result = self.rejoin.advance()
        return result


@pytest.mark.parametrize(("committed", "rewinds"), [(0, []), (2, [(1, CONFLICT_REASON)]), (3, [])])
@pytest.mark.parametrize("failure", [TIMEOUT, QUEUE_FULL])
def test_payload_replaces_the_open_block_only_if_they_differ(committed, rewinds, failure):
    leader = RestartedLeader(committed)
    failures = [failure]
    assert leader.run(lambda command: failures.pop() if failures else leader.commit(command)) is RejoinResult.FINISHED
    assert (leader.quorum.head, leader.rewinds) == (leader.client.state_machine.head, rewinds)


def test_old_leaders_late_flashblock_does_not_outvote_the_only_standalone_block():
    leader = RestartedLeader(head=2)
    leader.commit(append_commands_for(leader.client.state_machine.state.sealed_block(2), 1, NODE)[0])
    leader.run(leader.commit)
    assert leader.quorum.head == leader.client.state_machine.head


def test_snapshot_of_another_chain_or_a_block_of_a_later_leader_outvotes_the_override():
    leader = RestartedLeader()
    assert not leader.rejoin.on_committed(SnapshotRestored(1, "other", 2, b"\x99" * 32))
    leader.quorum.apply(Claim(2, "other"))
    _, (change,) = leader.quorum.apply(
        append_commands_for(leader.client.state_machine.state.sealed_block(2), 2, "other")[0]
    )
    assert not leader.rejoin.on_committed(change)


def test_slow_quorum_that_commits_each_block_after_its_timeout_loses_no_block():
    leader = RestartedLeader(head=5)

    def commit_late(command):
        leader.commit(command)
        return TIMEOUT

    leader.run(commit_late, proposal_s=REFUSED_S_MAX + 1)
    assert (leader.quorum.head, leader.rewinds) == (leader.client.state_machine.head, [])


def test_block_that_is_still_on_its_way_after_a_timeout_is_not_withdrawn():
    leader = RestartedLeader()
    timeouts = [TIMEOUT]
    leader.run(lambda command: timeouts.pop() if timeouts else leader.commit(command), proposal_s=REFUSED_S_MAX + 1)
    assert (leader.quorum.head, leader.rewinds) == (leader.client.state_machine.head, [])


@pytest.mark.parametrize(("failure", "reasons"), [(QUEUE_FULL, []), (WRONG_CLOCK, [REFUSED_REASON])])
def test_progress_renews_the_deadline_except_for_blocks_from_the_future(failure, reasons):
    leader = RestartedLeader(head=6)
    refused = set()

    def refuse_once(command):
        if isinstance(command, Rewind) or command.number in refused or command.number > leader.quorum.head[0] + 1:
            return leader.commit(command)
        refused.add(command.number)
        return failure

    leader.run(refuse_once, proposal_s=REFUSED_S_MAX * 0.4)
    assert [reason for _, reason in leader.rewinds] == reasons


def test_blocks_are_kept_for_the_next_attempt_if_leadership_is_lost_before_their_withdrawal():
    leader = RestartedLeader()

    def lose_leadership_at_the_rewind(command):
        leader.is_leader = not isinstance(command, Rewind)
        return WRONG_CLOCK if leader.is_leader else TIMEOUT

    assert leader.run(lose_leadership_at_the_rewind, proposal_s=REFUSED_S_MAX / 2) is RejoinResult.INTERRUPTED
    leader.run(leader.commit)
    assert (leader.quorum.head, leader.rewinds) == (leader.client.state_machine.head, [])
