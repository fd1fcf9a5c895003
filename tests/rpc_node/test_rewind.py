"""Tests that the pending state machine applies a rewind, reports lost transactions and ignores lagging clients."""

import pytest

from flashblocks.rpc_node.actions import BackfillAction, InvalidateAction, RewindAction
from flashblocks.rpc_node.discarded_blocks import REWOUND_HASHES_S_MAX, SLOW_REWIND_S_MAX
from flashblocks.rpc_node.events import BlockRef, CanonicalBlockEvent
from flashblocks.rpc_node.pending import REMEMBERED_BLOCKS, PendingStateMachine
from flashblocks.wire.frames import RewindFrame
from tests.rpc_node.harness import HEAD, PendingHarness, block_flashblocks, fake_hash, flashblock


def stream_three_blocks(harness: PendingHarness) -> tuple[list, BlockRef, BlockRef]:
    """Stream two sealed blocks and an open one. Return the sealed blocks' flashblocks and their two references."""
    first = block_flashblocks(2)
    second = block_flashblocks(2, 102, first[-1].block_hash)
    harness.stream(*first, *second, *block_flashblocks(2, 103, second[-1].block_hash))
    sealed = [BlockRef(block[-1].number, block[-1].block_hash) for block in (first, second)]
    assert harness.machine.head == sealed[1]
    return [*first, *second], sealed[0], sealed[1]


def test_rewind_resets_head_and_reports_lost_transactions() -> None:
    harness = PendingHarness()
    _, target, rewound = stream_three_blocks(harness)
    rewind = RewindFrame(8, target.number, target.hash, 1, "why")
    actions = harness.execute_actions(harness.machine.on_rewind(harness.now, rewind))
    assert RewindAction(target) in actions and harness.machine.head == target
    assert [(one.number, one.reorg, len(one.lost)) for one in actions if isinstance(one, InvalidateAction)] == [
        (103, False, 2),
        (102, True, 2),
    ]
    assert harness.machine.on_rewind(harness.now, rewind) == []
    for client in "abc":
        assert harness.machine.on_client_block(harness.now, client, rewound) == [], "a lagging client is ignored"
    harness.import_canonical_block(103, rewound.hash, (), "child of a rewound block")
    harness.import_canonical_block(104, fake_hash("child of a rewound block"), (), "grandchild")
    assert harness.machine.head == target
    again = flashblock(102, 0, parent=target.hash, payload="new era", epoch=8)
    harness.stream(again)
    assert harness.appended[-1] == (102, 0) and harness.machine.open_block.first is again


def test_ignores_rewound_branch_older_than_remembered_blocks() -> None:
    blocks = [HEAD.hash]
    harness = PendingHarness(PendingStateMachine(HEAD, stored_hash=lambda number: blocks[number - HEAD.number]))
    for number in range(HEAD.number + 1, HEAD.number + REMEMBERED_BLOCKS + 9):
        harness.import_canonical_block(number, blocks[-1], (), f"block {number}")
        blocks.append(fake_hash(f"block {number}"))
    harness.stream(flashblock(HEAD.number + len(blocks), 0, parent=blocks[-1]))
    rewind = RewindFrame(8, HEAD.number, HEAD.hash, 1, "why")
    harness.execute_actions(harness.machine.on_rewind(harness.now, rewind))
    assert harness.machine.head == HEAD
    for number, parent in enumerate(blocks[:-1], HEAD.number + 1):
        harness.import_canonical_block(number, parent, (), f"block {number}")
        assert harness.machine.head == HEAD


def test_identical_blocks_are_accepted_again_after_timeout() -> None:
    harness = PendingHarness()
    _, target, rewound = stream_three_blocks(harness)
    harness.execute_actions(
        harness.machine.on_rewind(harness.now, RewindFrame(8, target.number, target.hash, 1, "why"))
    )
    harness.wait(REWOUND_HASHES_S_MAX + 1)
    block = CanonicalBlockEvent(rewound.number, rewound.hash, target.hash, ())
    harness.execute_actions(harness.machine.on_canonical_block(harness.now, block))
    assert harness.machine.head == target, "the client may still be rewinding"
    harness.wait(SLOW_REWIND_S_MAX)
    harness.execute_actions(harness.machine.on_canonical_block(harness.now, block))
    assert harness.machine.head == rewound


def test_identical_block_is_accepted_when_the_stream_builds_on_it() -> None:
    harness = PendingHarness()
    _, target, rewound = stream_three_blocks(harness)
    rewind = RewindFrame(8, target.number, target.hash, 1, "why")
    harness.execute_actions(harness.machine.on_rewind(harness.now, rewind))
    for _ in range(2):  # the same block was built again, but this node missed it and its child in the stream
        harness.execute_actions(
            harness.machine.on_canonical_block(harness.now, CanonicalBlockEvent(102, rewound.hash, target.hash, ()))
        )
        harness.import_canonical_block(103, rewound.hash, (), "new child")
        harness.stream(flashblock(104, 0, parent=fake_hash("new child"), payload="new era", epoch=8))
    assert harness.machine.head == BlockRef(103, fake_hash("new child"))


def test_rewind_of_only_the_open_block() -> None:
    harness = PendingHarness()
    harness.stream(*block_flashblocks(3))
    (invalidation,) = harness.execute_actions(
        harness.machine.on_rewind(harness.now, RewindFrame(8, HEAD.number, HEAD.hash, 1, "why"))
    )
    assert isinstance(invalidation, InvalidateAction) and len(invalidation.lost) == 3
    assert (harness.machine.head, harness.machine.open_block) == (HEAD, None)


def test_unknown_rewind_target_is_backfilled() -> None:
    harness = PendingHarness()
    stream_three_blocks(harness)
    actions = harness.machine.on_rewind(harness.now, RewindFrame(8, 101, fake_hash("another"), 1, "why"))
    assert actions[-1] == BackfillAction(101, 101, fake_hash("another"))


def stored(number: int) -> bytes:
    """Return the hash of a block on the disk of a restarted node."""
    return fake_hash(str(number))


def restarted_node(*rewinds: tuple[int, int]) -> PendingHarness:
    """Start a node at HEAD and replay rewinds, given as (epoch, target number), to blocks that it has on disk."""
    harness = PendingHarness(PendingStateMachine(HEAD, stored_hash=stored))
    for epoch, number in rewinds:
        rewind = RewindFrame(epoch, number, stored(number), 1, "why")
        assert harness.execute_actions(harness.machine.on_rewind(harness.now, rewind)) == []
    assert harness.machine.head == HEAD and harness.machine.settled_rewind_epoch == 0
    return harness


def test_replayed_rewinds_leave_a_chain_that_the_stream_builds_on() -> None:
    harness = restarted_node((3, 0), (5, 40))
    harness.stream(flashblock(HEAD.number, 2, parent=stored(HEAD.number - 1)))  # from a lagging proxy
    harness.stream(*block_flashblocks(2))
    assert harness.appended == [(101, 0), (101, 1)]
    assert (harness.machine.settled_rewind_epoch, harness.machine.disputable_number) == (5, None)
    assert not any(isinstance(action, RewindAction) for action in harness.log)


def test_missed_rewind_is_applied_when_the_stream_contradicts_the_stored_blocks() -> None:
    harness = restarted_node((3, 0), (5, 40))
    harness.stream(flashblock(60, 0, parent=fake_hash("of the rewound chain"), epoch=4))
    harness.stream(flashblock(42, 0, parent=stored(41)))  # block 41 was rebuilt identically
    assert harness.machine.head == HEAD
    actions = harness.stream(flashblock(43, 0, parent=fake_hash("the new 42")))
    assert actions == [RewindAction(BlockRef(40, stored(40)))] and harness.machine.settled_rewind_epoch == 5
    assert BackfillAction(41, 42, fake_hash("the new 42")) in harness.wait(0.1)
    harness.import_canonical_block(41, stored(40), (), "41")
    harness.import_canonical_block(42, stored(41), (), "the new 42")
    assert harness.appended == [(43, 0)]


def test_missed_rewind_is_applied_when_a_flashblock_has_a_transaction_that_the_stored_block_lacks() -> None:
    first, second = block_flashblocks(2, 41, stored(40))
    transactions = {stored(41): [*first.transactions, fake_hash("discarded")]}
    harness = PendingHarness(PendingStateMachine(HEAD, stored_hash=stored, stored_transactions=transactions.get))
    harness.execute_actions(harness.machine.on_rewind(harness.now, RewindFrame(5, 40, stored(40), 1, "why")))
    harness.stream(first, flashblock(41, 1, parent=stored(40), body="discarded", epoch=4))
    assert harness.machine.head == HEAD, "the stored blocks may be the new ones, and the proxy may lag"
    assert harness.stream(second) == [RewindAction(BlockRef(40, stored(40)))]
    harness.stream(first)  # sent again on request
    assert harness.appended == [(41, 0), (41, 1)]


def test_missed_rewind_is_applied_when_two_clients_dispute_the_stored_head() -> None:
    harness = restarted_node((5, 10))
    theirs = BlockRef(harness.machine.disputable_number, fake_hash("the new 100"))
    assert harness.machine.on_client_block(harness.now, "a", theirs) == []
    assert harness.machine.on_client_block(harness.now, "b", theirs) == [RewindAction(BlockRef(10, stored(10)))]


def test_missed_rewind_is_applied_when_a_later_target_is_not_on_the_stored_chain() -> None:
    harness = restarted_node((3, 10))
    actions = harness.machine.on_rewind(harness.now, RewindFrame(5, 40, fake_hash("the new 40"), 2, "why"))
    assert actions == [RewindAction(BlockRef(10, stored(10))), BackfillAction(40, 40, fake_hash("the new 40"))]


def node_without_discarded_blocks(target: BlockRef = HEAD) -> PendingHarness:
    """Start a node at HEAD, and replay a rewind of blocks that it has never seen or has already dropped."""
    harness = PendingHarness()
    harness.execute_actions(harness.machine.on_rewind(harness.now, RewindFrame(8, target.number, target.hash, 1, "")))
    return harness


def test_node_that_restarts_after_a_rewind_does_not_import_the_discarded_blocks() -> None:
    harness = node_without_discarded_blocks()
    assert harness.machine.settled_rewind_epoch == 8
    for client in "abab":
        harness.machine.on_client_block(harness.now, client, BlockRef(101, fake_hash("discarded")))
        harness.import_canonical_block(101, HEAD.hash, (), "discarded")
        harness.wait(REWOUND_HASHES_S_MAX)
    assert harness.machine.head == HEAD
    harness.stream(flashblock(102, 0, parent=fake_hash("discarded"), epoch=7))  # from a lagging proxy
    harness.stream(flashblock(101, 0, parent=HEAD.hash, epoch=8))
    harness.import_canonical_block(101, HEAD.hash, (), "discarded")
    assert (harness.machine.head, harness.appended, harness.invalidated) == (HEAD, [(101, 0)], [])


@pytest.mark.parametrize("target_number", [HEAD.number, HEAD.number + 1], ids=["diverged", "behind"])
def test_node_that_lacks_the_target_imports_only_up_to_it(target_number: int) -> None:
    target = BlockRef(target_number, fake_hash("target"))
    harness = node_without_discarded_blocks(target)
    harness.import_canonical_block(target.number, stored(target.number - 1), (), "target")
    harness.import_canonical_block(target.number + 1, target.hash, (), "discarded")
    assert harness.machine.head == target


@pytest.mark.parametrize("evidence", ["flashblock", "growing client", "timeout"])
def test_imports_resume_once_the_new_chain_has_a_sealed_block(evidence: str) -> None:
    harness = node_without_discarded_blocks()
    if evidence == "flashblock":
        harness.stream(flashblock(102, 0, parent=fake_hash("new"), epoch=8))
    elif evidence == "growing client":
        for block in (BlockRef(105, fake_hash("discarded")), HEAD, BlockRef(101, fake_hash("new"))):
            harness.machine.on_client_block(harness.now, "a", block)
    else:
        harness.wait(SLOW_REWIND_S_MAX)
    harness.import_canonical_block(101, HEAD.hash, (), "new")
    assert harness.machine.head == BlockRef(101, fake_hash("new"))


def test_rewind_that_arrives_after_its_own_epoch_changes_nothing() -> None:
    harness = PendingHarness()
    _, _, head = stream_three_blocks(harness)
    assert harness.machine.on_rewind(harness.now, RewindFrame(7, HEAD.number, HEAD.hash, 1, "why")) == []
    assert (harness.machine.head, harness.machine.next_position()) == (head, (103, 2))
