"""A leader override through the core: what it has published is committed when a quorum returns, or is withdrawn."""

from collections import deque

import pytest
from msgspec.structs import replace

from flashblocks.actors.conductor.override import OverrideExecutor
from flashblocks.actors.conductor.trace import ConductorTrace
from flashblocks.chaos.simulation.kernel import NULL_LOGGER
from flashblocks.chaos.simulation.platform import NO_STAGES
from flashblocks.conductor import actions, events
from flashblocks.conductor.proposals import NOT_LEADER, append_command
from flashblocks.conductor.publishing import frames_from
from flashblocks.conductor.rejoin import CONFLICT_REASON, REFUSED_REASON, REFUSED_S_MAX, RETRY_S
from flashblocks.replicated_state.commands import Append, Claim, Rejected, RejectionReason, Rewind, UnknownOutcome
from flashblocks.replicated_state.standalone import StandaloneStateMachine
from flashblocks.wire.flashblock import encode_body
from flashblocks.wire.frames import CommittedFrame, build_frame
from tests.conductor.chain_builder import NODE, flashblock
from tests.conductor.core_harness import OTHER, CoreHarness


class OverrideHarness(CoreHarness):
    """A follower at block 2 of epoch 3 that executes its core's actions. It is also the executor's selector and Raft.

    `chain` is the quorum's state, `log` holds this node's uncommitted entries, and `refusals` the outcomes of the next
    flashblocks that are proposed to the quorum.
    """

    def __init__(self):
        self.standalone = None
        self.override_active = self.is_sequencing = False
        self.raft = self
        self.log = []
        self.refusals = []
        self.history = []
        self._requests = deque()
        trace = ConductorTrace(self, NO_STAGES, NODE, "", 2.0, lambda: self.now, NULL_LOGGER)
        self._executor = OverrideExecutor(self, self.dispatch, trace, NULL_LOGGER)
        super().__init__(blocks=2)

    @property
    def committed(self):
        return self.chain.state_machine.state

    replicated_state = committed

    @property
    def raft_status(self):
        if self.standalone is None:
            return super().raft_status
        return replace(
            super().raft_status,
            replicated_state=self.standalone.state if self.override_active else self.committed,
            epoch_min=max(self.committed.epoch, self.standalone.epoch) + 1,
            overridden=self.override_active,
            standalone_chain=self.standalone.chain,
        )

    def dispatch(self, event):
        for action in super().dispatch(event):
            self.history.append(action)
            if isinstance(action, actions.SelectStateAction):
                self._executor.select_state(action)
            else:
                self._requests.append(action)

    def reset_uplink(self):
        """Do nothing, because this Raft has no link."""

    def notify(self, change, replayed):
        self.dispatch(events.StateChangedEvent(change, replayed))

    def run(self, event):
        """Dispatch an event, and respond to requests until none is left."""
        self.dispatch(event)
        while self._requests:
            match request := self._requests.popleft():
                case actions.OpenStandaloneAction():
                    self.standalone = self.standalone or StandaloneStateMachine(self.committed, self.log, NODE)
                    self.dispatch(events.StandaloneOpenedEvent(request, True))
                case actions.StartSequencerAction():
                    self.is_sequencing = True
                    self.dispatch(events.StartSequencerResultEvent(request, None))
                case actions.StopSequencerAction():
                    self.is_sequencing = False
                    self.dispatch(events.StopSequencerResultEvent(request, True))
                case actions.QueryOpNodeAction():
                    self.report_op_node_status(request, self.raft_status.replicated_state.head, self.is_sequencing)
                case actions.RewindOpNodeAction():
                    self.dispatch(events.RewindOpNodeResultEvent(request, True))
                case actions.QueryRollupBoostAction():
                    self.dispatch(events.RollupBoostHealthEvent(200, request))
                case actions.ProposeAction(command):
                    is_refused = self.refusals and isinstance(command, Append)
                    outcome = self.refusals.pop(0) if is_refused else self.commit(command)
                    self.dispatch(events.ProposalResultEvent(request, outcome))

    def commit(self, command):
        outcome, changes = self.chain.state_machine.apply(command)
        for change in changes:
            self.dispatch((events.QuorumChangedEvent if self.standalone else events.StateChangedEvent)(change, False))
        return outcome

    def lead_alone(self):
        """Set the override, publish two sealed blocks and an open one, and return the digests of the whole chain."""
        self.run(events.OverrideRequestedEvent(1, True))
        for seals in (True, True, False):
            for change in self.standalone.apply(next_block(self.standalone.state, seals=seals))[1]:
                self.run(events.StateChangedEvent(change, False))
        return digests(self.standalone.state)

    def set_elected(self, elected):
        self.elected = elected
        self.run(events.LeadershipChangedEvent(elected))

    def wait(self, seconds):
        self.now += seconds
        self.run(events.TickEvent())

    def frames(self, kind):
        return [action.frame for action in self.history if isinstance(action, kind)]


def next_block(state, *, seals, **diff):
    built = flashblock(state.head_number + 1, 0, state.head_hash)
    built = replace(built, diff=replace(built.diff, **diff))
    frame = replace(build_frame(built, encode_body(built), state.head_hash), single_flashblock=seals)
    return append_command(state.epoch, state.owner, frame)


def digests(state):
    return [frame.digest for frame in frames_from(state, 0, 0)]


@pytest.fixture
def harness():
    return OverrideHarness()


@pytest.mark.parametrize("is_cleared_first", [False, True])
def test_published_flashblocks_are_committed_when_the_quorum_returns(harness, is_cleared_first):
    published = harness.lead_alone()
    assert [frame.key for frame in harness.frames(actions.PublishAction)[-3:]] == [(3, 0), (4, 0), (5, 0)]
    assert harness.is_sequencing and actions.CompleteOperatorRequestAction(1, None) in harness.history
    if is_cleared_first:
        harness.run(events.OverrideRequestedEvent(2, False))
        assert actions.CompleteOperatorRequestAction(2, None) in harness.history
        assert (harness.core.epoch, harness.is_sequencing) == (None, False)
    harness.set_elected(True)
    assert (digests(harness.committed), harness.committed.rewinds) == (published, ())
    assert (harness.core.epoch, harness.is_sequencing, harness.core.override.is_set) == (4, True, False)
    assert harness.standalone is None and harness.committed.open_block.number == 5


def test_rollup_boost_gets_the_flashblock_that_only_this_nodes_log_has(harness):
    harness.commit(Claim(4, OTHER))
    harness.log = [next_block(harness.committed, seals=False)]
    harness.run(events.OverrideRequestedEvent(1, True))
    assert CommittedFrame(*frames_from(harness.standalone.state, 3, 0)) in harness.frames(
        actions.SendToRollupBoostAction
    )


@pytest.mark.parametrize("evidence", ["claim", "two blocks"])
def test_quorum_that_continues_the_chain_ends_the_override(harness, evidence):
    harness.lead_alone()
    if evidence == "claim":
        harness.commit(Claim(4, OTHER))
    else:
        for salt in (b"\1", b"\2"):
            harness.commit(next_block(harness.committed, seals=True, block_hash=salt * 32))
    harness.wait(0.0)
    assert (harness.core.epoch, harness.is_sequencing, harness.standalone) == (None, False, None)


@pytest.mark.parametrize("seals", [False, True])
@pytest.mark.parametrize(("diff", "rewinds"), [({}, []), ({"block_hash": b"\1" * 32}, [(2, CONFLICT_REASON)])])
def test_old_leaders_last_entry_is_rewound_only_if_it_contradicts_what_was_published(harness, seals, diff, rewinds):
    published = harness.lead_alone()
    harness.commit(next_block(harness.committed, seals=seals, **diff))
    harness.set_elected(True)
    assert digests(harness.committed) == published
    assert [(each.number, each.reason) for each in harness.frames(actions.AnnounceRewindAction)] == rewinds
    assert (harness.committed.open_block is None) == bool(rewinds), "no sequencer continues a block across a rewind"


def test_rewind_that_only_this_nodes_log_has_is_announced_and_committed_again(harness):
    harness.commit(Claim(4, OTHER))
    harness.log = [Rewind(5, OTHER, 1, harness.committed.hash_at(1), "why")]
    published = harness.lead_alone()
    assert [rewind.number for rewind in harness.frames(actions.AnnounceRewindAction)] == [1]
    harness.set_elected(True)
    assert digests(harness.committed) == published


def test_sequencer_stays_stopped_until_a_failed_commit_has_been_repeated(harness):
    published = harness.lead_alone()
    harness.refusals = [UnknownOutcome("timeout")] * 2
    harness.set_elected(True)
    for _ in range(2):
        assert (harness.core.epoch, harness.is_sequencing, harness.committed.head_number) == (None, False, 2)
        harness.wait(RETRY_S)
    assert (digests(harness.committed), harness.committed.rewinds) == (published, ())


def test_override_continues_if_the_quorum_is_lost_again(harness):
    published = harness.lead_alone()
    harness.refusals = [UnknownOutcome("timeout")] * 2
    harness.set_elected(True)
    harness.set_elected(False)
    harness.wait(RETRY_S)
    assert (harness.core.epoch, harness.is_sequencing) == (3, True)
    harness.set_elected(True)
    assert digests(harness.committed) == published


def test_blocks_that_the_quorum_keeps_refusing_are_withdrawn_by_an_announced_rewind(harness):
    harness.lead_alone()
    harness.refusals = [Rejected(RejectionReason.WRONG_CLOCK, "")] * 100
    harness.set_elected(True)
    for _ in range(int(REFUSED_S_MAX) - 1):
        harness.wait(1.0)
    assert not harness.committed.rewinds
    for _ in range(3):
        harness.wait(1.0)
    assert [(each.number, each.reason) for each in harness.frames(actions.AnnounceRewindAction)] == [
        (2, REFUSED_REASON)
    ]
    assert harness.standalone is None


def test_operator_rewind_needs_a_leader_with_a_quorum(harness):
    def rewind(token, block_hash):
        harness.run(events.RewindRequestedEvent(token, 1, block_hash, "why"))
        return [each for each in harness.history if isinstance(each, actions.CompleteOperatorRequestAction)][-1]

    target = harness.committed.hash_at(1)
    assert rewind(7, target) == actions.CompleteOperatorRequestAction(7, NOT_LEADER)
    harness.lead_alone()
    assert rewind(8, target) == actions.CompleteOperatorRequestAction(8, NOT_LEADER)
    harness.set_elected(True)
    assert rewind(9, b"\x99" * 32).error not in (None, NOT_LEADER)
    assert rewind(10, target) == actions.CompleteOperatorRequestAction(10, None, 5)
    assert harness.committed.head == (1, target)


def test_concurrent_and_repeated_requests_take_effect_in_order_and_get_one_response_each(harness):
    for token, is_set in enumerate([False, True, True, False, True]):
        harness.dispatch(events.OverrideRequestedEvent(token, is_set))
    harness.wait(0.0)
    assert harness.is_sequencing and harness.core.override.is_set
    assert harness.history.count(actions.OpenStandaloneAction()) == 2
    harness.dispatch(events.OverrideRequestedEvent(5, False))
    harness.commit(Claim(4, OTHER))
    harness.wait(0.0)
    responses = [each for each in harness.history if isinstance(each, actions.CompleteOperatorRequestAction)]
    assert [each.token for each in responses] == list(range(6))


def test_cleared_override_returns_neither_when_the_quorum_is_lost_again_nor_while_it_exists(harness):
    harness.lead_alone()
    harness.run(events.OverrideRequestedEvent(2, False))
    harness.refusals = [UnknownOutcome("timeout")] * 2
    harness.set_elected(True)
    harness.set_elected(False)
    harness.wait(RETRY_S)
    assert not harness.override_active
    harness.dispatch(events.OverrideRequestedEvent(3, True))
    harness.dispatch(events.StandaloneOpenedEvent(harness.last_action(actions.OpenStandaloneAction), False))
    assert not harness.override_active


def test_conflict_of_an_outvoted_override_does_not_make_the_next_one_rewind(harness):
    harness.lead_alone()
    harness.commit(next_block(harness.committed, seals=True, block_hash=b"\1" * 32))
    harness.commit(Claim(4, OTHER))
    harness.wait(0.0)
    published = harness.lead_alone()
    harness.set_elected(True)
    assert (digests(harness.committed), harness.committed.rewinds) == (published, ())


def test_late_commit_of_the_old_leaders_claim_does_not_interrupt_the_override(harness):
    harness.log = [Claim(4, OTHER)]
    harness.lead_alone()
    harness.commit(Claim(4, OTHER))
    assert actions.StopSequencerAction() not in harness.history


def test_standalone_leader_claims_at_once_although_its_peer_is_silent(harness):
    published = harness.lead_alone()
    harness.run(events.PeerReportEvent(OTHER, None))
    harness.elected = True
    harness.run(events.LeadershipChangedEvent(True, True))
    assert (harness.committed.epoch, digests(harness.committed)) == (4, published)


def test_override_keeps_publishing_after_an_election_whose_claim_is_never_committed(harness):
    harness.lead_alone()
    for leading in (True, False):
        harness.elected = leading
        harness.dispatch(events.LeadershipChangedEvent(leading))
    assert harness.core.epoch == 3 and actions.StopSequencerAction() not in harness.history


def test_rewind_from_before_the_override_does_not_seal_its_open_block(harness):
    harness.commit(Rewind(4, OTHER, 1, harness.committed.hash_at(1), "why"))
    harness.lead_alone()
    harness.set_elected(True)
    assert harness.committed.open_block.number == 4


def test_rejected_flashblock_of_a_retained_block_is_retried_without_a_rewind(harness):
    published = harness.lead_alone()
    harness.commit(next_block(harness.committed, seals=False))
    harness.refusals = [Rejected(RejectionReason.OTHER_PAYLOAD, "")]
    harness.set_elected(True)
    harness.wait(RETRY_S)
    assert (digests(harness.committed), harness.committed.rewinds) == (published, ())
