"""Tests of reorg recovery: a reorg forced by derivation is followed only if the operator enabled it."""

from typing import Any

import msgspec
import pytest

from flashblocks.conductor.actions import (
    AlignEngineAction,
    FetchBlockAction,
    FindCommonAncestorAction,
    FindRewindTargetAction,
    ProposeAction,
    QueryOpNodeAction,
    RewindOpNodeAction,
    SendToRollupBoostAction,
)
from flashblocks.conductor.core import ConductorCore
from flashblocks.conductor.events import (
    AlignEngineResultEvent,
    BlockFetchedEvent,
    CommonAncestorResultEvent,
    LeadershipChangedEvent,
    OpNodeStatus,
    OpNodeStatusEvent,
    ProposalResultEvent,
    RaftStatus,
    RewindOpNodeResultEvent,
    StateChangedEvent,
    TickEvent,
)
from flashblocks.conductor.health import HealthLimits
from flashblocks.conductor.op_node_sync import STALL_S_MAX
from flashblocks.conductor.reorgs import FORCED_REORG_REASON, ORPHANED_ORIGIN_REASON
from flashblocks.replicated_state.commands import Accepted, Rewind
from flashblocks.replicated_state.standalone import StandaloneChain
from flashblocks.wire.engine import envelope_to_bytes
from flashblocks.wire.frames import LeadershipFrame
from tests.conductor.chain_builder import NODE, ChainBuilder
from tests.conductor.core_harness import OTHER, CoreHarness, rewind


def derived_chain() -> ChainBuilder:
    derived = ChainBuilder(epoch=3)
    derived.add_blocks(3)
    for _ in range(2):
        derived.add_fallback_block()
    return derived


DERIVED_HASH = derived_chain().state_machine.head[1]


class ReorgHarness(CoreHarness):
    """A core harness in which reorg recovery can be enabled."""

    standalone = False

    @property
    def raft_status(self) -> RaftStatus:
        chain = StandaloneChain(self.chain.state_machine.state, 0, None) if self.standalone else None
        return msgspec.structs.replace(super().raft_status, standalone_chain=chain)

    def __init__(self, enabled: bool) -> None:
        super().__init__(blocks=5)
        previous_core = self.core
        self.core = ConductorCore(
            NODE, [OTHER], self.raft_status, HealthLimits(), (0.2, 2.0), 0.25, lambda: 0.0, follows_reorgs=enabled
        )
        self.core.context.peers = previous_core.context.peers
        self._start()

    def report_safe_head(self, request: QueryOpNodeAction, number: int, block_hash: bytes, head: int = 5) -> None:
        status = OpNodeStatus(
            head_number=head,
            head_hash=DERIVED_HASH,
            head_timestamp=self.now,
            safe_timestamp=self.now,
            peers=4,
            active=True,
            safe_number=number,
            safe_hash=block_hash,
        )
        self.dispatch(OpNodeStatusEvent(request, status))


@pytest.mark.parametrize("follows", [True, False])
def test_leader_rewinds_to_common_ancestor_and_adopts_derived_blocks(follows: bool) -> None:
    harness = ReorgHarness(follows)
    harness.become_leader()
    request = harness.core.poller.op_node_query.request
    assert request is not None
    harness.report_safe_head(request, 4, DERIVED_HASH)
    if not follows:
        assert FindCommonAncestorAction not in harness.action_types()
        return
    search = harness.last_action(FindCommonAncestorAction)
    fork = harness.chain.state_machine.state.sealed_block(3)
    assert fork is not None
    harness.dispatch(CommonAncestorResultEvent(search, 3, fork.block_hash))
    proposed = harness.last_action(ProposeAction)
    assert isinstance(proposed.command, Rewind) and proposed.command.reason == FORCED_REORG_REASON
    result, changes = harness.chain.state_machine.apply(proposed.command)
    assert result == Accepted()
    harness.dispatch(StateChangedEvent(changes[0], False))
    query = harness.last_action(QueryOpNodeAction)
    harness.dispatch(ProposalResultEvent(proposed, result))
    harness.report_safe_head(query, 4, DERIVED_HASH)
    rewind = harness.last_action(RewindOpNodeAction)
    assert (rewind.number, rewind.block_hash) == (5, DERIVED_HASH), (
        "the op-node keeps its head and restarts its next block"
    )
    harness.dispatch(RewindOpNodeResultEvent(rewind, ok=True))
    harness.report_safe_head(harness.last_action(QueryOpNodeAction), 4, DERIVED_HASH)
    derived = derived_chain()
    for number in (4, 5):
        fetch = harness.last_action(FetchBlockAction)
        assert fetch.number == number
        harness.dispatch(BlockFetchedEvent(fetch, envelope_to_bytes(derived.envelopes[number])))
        seal = harness.last_action(ProposeAction)
        harness.dispatch(ProposalResultEvent(seal, harness.chain.state_machine.apply(seal.command)[0]))
    assert harness.chain.state_machine.head == derived.state_machine.head
    assert QueryOpNodeAction in harness.action_types()


def test_safe_head_ahead_of_log_is_followed_from_committed_head() -> None:
    harness = ReorgHarness(True)
    harness.become_leader()
    request = harness.core.poller.op_node_query.request
    assert request is not None
    harness.report_safe_head(request, 9, DERIVED_HASH, head=9)
    search = harness.last_action(FindCommonAncestorAction)
    assert search.number == 6
    harness.dispatch(CommonAncestorResultEvent(search, *harness.chain.state_machine.head))
    proposed = harness.last_action(ProposeAction)
    result, changes = harness.chain.state_machine.apply(proposed.command)
    harness.dispatch(StateChangedEvent(changes[0], False))
    query = harness.last_action(QueryOpNodeAction)
    harness.dispatch(ProposalResultEvent(proposed, result))
    harness.report_safe_head(query, 9, DERIVED_HASH, head=9)
    assert FindCommonAncestorAction not in harness.action_types(), (
        "after the rewind the blocks are adopted, not searched again"
    )


def test_standalone_blocks_do_not_trigger_reorg_recovery() -> None:
    harness = ReorgHarness(True)
    harness.become_leader()
    harness.standalone = True
    request = harness.core.poller.op_node_query.request
    assert request is not None
    harness.report_safe_head(request, 9, DERIVED_HASH, head=9)
    assert FindCommonAncestorAction not in harness.action_types()


@pytest.mark.parametrize("obstacle", [None, "no ancestor", "deposed"])
def test_one_search_runs_at_a_time_and_only_a_leader_rewinds_to_its_result(obstacle) -> None:
    harness = CoreHarness(blocks=5, follows_reorgs=True)
    hash_at = harness.chain.state_machine.state.hash_at

    def searches(safe_hash: bytes) -> list[FindCommonAncestorAction]:
        harness.poll_op_node(safe_number=4, safe_hash=safe_hash, active=harness.elected)
        return [each for each in harness.actions if isinstance(each, FindCommonAncestorAction)]

    assert searches(DERIVED_HASH) == []
    harness.become_leader()
    assert searches(hash_at(4)) == searches(b"") == []
    (search,) = searches(DERIVED_HASH)
    assert searches(DERIVED_HASH) == []
    if obstacle == "deposed":
        harness.elected = False
        harness.dispatch(LeadershipChangedEvent(False))
    harness.dispatch(CommonAncestorResultEvent(search, 3, None if obstacle == "no ancestor" else hash_at(3)))
    assert (ProposeAction in harness.action_types()) is (obstacle is None)


def report_and_align(harness: CoreHarness, query: QueryOpNodeAction, **status: Any) -> None:
    """Report the status of upstream's op-node, whose engine is on its branch."""
    harness.report_op_node_status(query, **status)
    harness.dispatch(AlignEngineResultEvent(harness.last_action(AlignEngineAction), ok=True))
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction), **status)


def test_recovery_ends_once_the_op_node_is_in_sync_so_that_the_next_reorg_is_noticed() -> None:
    harness = CoreHarness(blocks=5, follows_reorgs=True)
    harness.become_leader()
    rewind(harness, 2, FORCED_REORG_REASON)
    query = harness.last_action(QueryOpNodeAction)
    ahead = {"head": (4, DERIVED_HASH), "safe_number": 4, "safe_hash": DERIVED_HASH, "active": True}
    harness.poll_op_node(**ahead)
    assert FindCommonAncestorAction not in harness.action_types()
    report_and_align(harness, query, active=True, is_upstream=True)
    assert SendToRollupBoostAction(LeadershipFrame(5, True)) in harness.actions
    harness.poll_op_node(**ahead)
    assert FindCommonAncestorAction in harness.action_types()


def test_safe_head_that_a_rewind_has_just_discarded_is_no_reorg() -> None:
    harness = CoreHarness(blocks=5, follows_reorgs=True)
    harness.become_leader()
    discarded = harness.chain.state_machine.head
    rewind(harness, 2)
    for head, is_reorg in ((discarded, False), (harness.chain.state_machine.head, False), ((5, DERIVED_HASH), True)):
        harness.poll_op_node(head, safe_number=head[0], safe_hash=head[1], active=True)
        assert (FindCommonAncestorAction in harness.action_types()) is is_reorg


def test_discarded_blocks_that_l1_would_restore_are_adopted_again() -> None:
    harness = CoreHarness(blocks=5, follows_reorgs=True)
    harness.become_leader()
    head = harness.chain.state_machine.head
    derived = {"head": head, "safe_number": 5, "safe_hash": head[1], "is_upstream": True, "active": True}
    rewind(harness, 2)
    harness.poll_op_node(**derived)
    assert FindCommonAncestorAction in harness.action_types()
    rewind(harness, 0, FORCED_REORG_REASON)
    report_and_align(harness, harness.last_action(QueryOpNodeAction), **derived)
    assert FetchBlockAction(4, head) in harness.actions


def test_discarded_block_below_the_target_of_a_later_l1_reorg_is_adopted() -> None:
    harness = CoreHarness(blocks=5, follows_reorgs=True)
    harness.become_leader()
    number, block_hash = head = harness.chain.state_machine.head
    rewind(harness, 1)
    harness.chain.epoch = harness.chain.state_machine.state.epoch
    for _ in range(3):
        harness.chain.add_fallback_block()
    rewind(harness, 1, ORPHANED_ORIGIN_REASON)
    harness.poll_op_node(head, safe_number=number, safe_hash=block_hash, is_upstream=True)
    assert FindCommonAncestorAction(number, head) in harness.actions


def test_op_node_that_has_derived_another_block_is_not_rewound_because_of_an_earlier_rewind() -> None:
    harness = CoreHarness(blocks=5)
    rewind(harness, 2)
    query = harness.last_action(QueryOpNodeAction)
    derived = {"head": (4, DERIVED_HASH), "safe_number": 4, "safe_hash": DERIVED_HASH, "is_upstream": True}
    report_and_align(harness, query, **derived)
    harness.now += STALL_S_MAX
    harness.dispatch(TickEvent())
    report_and_align(harness, harness.last_action(QueryOpNodeAction), **derived)
    assert not {FindRewindTargetAction, RewindOpNodeAction} & set(harness.action_types())
