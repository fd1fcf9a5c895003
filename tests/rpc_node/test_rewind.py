"""Tests that the pending state machine applies a rewind, reports lost transactions and ignores lagging clients."""

import pytest
from msgspec.structs import replace

from flashblocks.rpc_node.actions import BackfillAction, InvalidateAction, RewindAction
from flashblocks.rpc_node.events import BlockRef, CanonicalBlockEvent
from flashblocks.rpc_node.pending import REMEMBERED_BLOCKS, PendingStateMachine
from flashblocks.wire.frames import RewindFrame, SealedFrame
from flashblocks.wire.lineage import HEAD_SILENCE_S, Lineage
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


def import_after_rewind(harness: PendingHarness, number: int, parent: bytes, block_hash: bytes) -> None:
    """Import a block that was requested after the rewind of epoch 8."""
    block = CanonicalBlockEvent(number, block_hash, parent, (), rewind_epoch=8)
    harness.execute_actions(harness.machine.on_canonical_block(harness.now, block))


@pytest.mark.parametrize("announcement", ["head", "flashblock"])
def test_identical_block_is_fetched_again_once_the_stream_names_it(announcement: str) -> None:
    harness = PendingHarness()
    _, target, rewound = stream_three_blocks(harness)
    harness.execute_actions(harness.machine.on_rewind(harness.now, RewindFrame(8, target.number, target.hash, 1, "")))
    assert harness.wait(600) == [], "nothing is fetched by height, however long the stream is silent"
    if announcement == "head":
        harness.machine.on_head(harness.now, SealedFrame(102, rewound.hash, 8))
    else:
        harness.stream(flashblock(103, 0, parent=rewound.hash, payload="new era", epoch=8))
    assert BackfillAction(102, 102, rewound.hash, 8) in harness.wait(0.1)
    import_after_rewind(harness, 102, target.hash, rewound.hash)
    assert harness.machine.head == rewound


@pytest.mark.parametrize("has_followed", [False, True])
def test_rewind_that_arrives_after_the_head_of_its_epoch(has_followed: bool) -> None:
    harness = PendingHarness()
    _, target, rewound = stream_three_blocks(harness)
    replacement = BlockRef(102, fake_hash("replacement"))
    harness.machine.on_head(harness.now, SealedFrame(rewound.number, rewound.hash, 7))
    harness.machine.on_head(harness.now, SealedFrame(replacement.number, replacement.hash, 8))
    if has_followed:
        harness.import_canonical_block(102, target.hash, (), "replacement")
    harness.machine.on_rewind(harness.now, RewindFrame(8, target.number, target.hash, 1, "why"))
    assert harness.machine.head == (replacement if has_followed else target)


@pytest.mark.parametrize("new_blocks", [0, 1, 2])
def test_late_rewind_keeps_an_identical_block_of_its_epoch(new_blocks: int) -> None:
    harness = PendingHarness()
    _, target, same = stream_three_blocks(harness)
    for epoch in (7, 8):
        harness.machine.on_head(harness.now, SealedFrame(same.number, same.hash, epoch))
    parent = same.hash
    for number in range(103, 103 + new_blocks):
        first = flashblock(number, 0, parent=parent, payload=f"new era {number}", epoch=8)
        harness.stream(first)
        harness.machine.on_head(harness.now, SealedFrame(number, first.block_hash, 8))
        parent = first.block_hash
    head = harness.machine.head
    actions = harness.machine.on_rewind(harness.now, RewindFrame(8, target.number, target.hash, 1, "why"))
    assert harness.machine.head == head and not any(isinstance(each, InvalidateAction) for each in actions)


@pytest.mark.parametrize("announced", [None, 101, 102, 104])
@pytest.mark.parametrize("quorum_epoch", [7, 8])
def test_late_rewind_drops_or_withholds_an_overrides_blocks(quorum_epoch, announced) -> None:
    harness = PendingHarness()
    base = (HEAD.number, HEAD.hash)
    harness.import_canonical_block(101, HEAD.hash, (), "101")
    harness.import_canonical_block(102, stored(101), (), "102")
    if announced:
        harness.machine.on_head(harness.now, SealedFrame(announced, stored(announced), 7, base))
    harness.machine.on_head(harness.now, SealedFrame(110, fake_hash("the quorum's"), quorum_epoch))
    actions = harness.machine.on_rewind(harness.now, RewindFrame(quorum_epoch, *base, 0, "why"))
    # Blocks that no head has named may be the quorum's, so calls wait until a backfill has shown that.
    is_named = announced in (101, 102)
    assert (RewindAction(HEAD) in actions, harness.machine.may_be_discarded) == (is_named, not is_named)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_late_rewind_keeps_the_quorums_blocks_beside_an_overrides_head(is_restarted) -> None:
    harness = PendingHarness()
    base = (HEAD.number - 50, stored(HEAD.number - 50))
    quorums = SealedFrame(HEAD.number, HEAD.hash, 7)
    machine = PendingStateMachine(HEAD, stored_lineage=Lineage(head=quorums if is_restarted else None))
    if not is_restarted:
        machine.on_head(harness.now, quorums)
    machine.on_head(harness.now, SealedFrame(HEAD.number, fake_hash("the override's"), 7, base))
    machine.on_rewind(harness.now, RewindFrame(7, *base, 0, "why"))
    assert (machine.head, machine.may_be_discarded) == (HEAD, False)


def test_rewind_drops_replayed_flashblocks_of_an_override_in_its_own_epoch() -> None:
    harness = PendingHarness()
    base = (HEAD.number, HEAD.hash)
    first = flashblock(101, 0, parent=HEAD.hash)
    harness.machine.on_head(harness.now, SealedFrame(110, fake_hash("the quorum's"), 7))
    harness.stream(
        *(replace(each, override_base=base) for each in (first, flashblock(102, 0, parent=first.block_hash)))
    )
    assert RewindAction(HEAD) in harness.machine.on_rewind(harness.now, RewindFrame(7, *base, 0, "why"))


def test_late_rewind_drops_only_the_blocks_above_those_that_its_epoch_has_named() -> None:
    harness = PendingHarness()
    _, same, _ = stream_three_blocks(harness)
    harness.machine.on_head(harness.now, SealedFrame(same.number, same.hash, 8))
    harness.machine.on_rewind(harness.now, RewindFrame(8, HEAD.number, HEAD.hash, 1, "why"))
    assert (harness.machine.head, harness.machine.open_block) == (same, None)


def test_late_rewind_keeps_a_block_that_its_epoch_continues_while_the_node_catches_up() -> None:
    harness = PendingHarness()
    _, target, same = stream_three_blocks(harness)
    harness.machine.on_head(harness.now, SealedFrame(110, fake_hash("far ahead"), 8))
    child = flashblock(103, 0, parent=same.hash, payload="new era", epoch=8)
    harness.stream(child)
    harness.machine.on_rewind(harness.now, RewindFrame(8, target.number, target.hash, 1, "why"))
    assert harness.machine.head == same and harness.machine.open_block.first is child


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
    harness.machine.on_rewind(harness.now, RewindFrame(8, 101, fake_hash("another"), 1, "why"))
    assert harness.wait(0.1) == [BackfillAction(101, 101, fake_hash("another"), 8)]


def stored(number: int) -> bytes:
    """Return the hash of a block on the disk of a restarted node."""
    return HEAD.hash if number == HEAD.number else fake_hash(str(number))


def test_late_backfill_of_an_ancestor_older_than_the_remembered_blocks_keeps_the_head() -> None:
    harness = restarted_node(Lineage())
    harness.import_canonical_block(90, stored(89), (), "90")
    assert harness.machine.head == HEAD


def rewind_to(number: int, epoch: int) -> RewindFrame:
    return RewindFrame(epoch, number, stored(number), 1, "why")


def restarted_node(lineage: Lineage | None, *replayed: RewindFrame) -> PendingHarness:
    harness = PendingHarness(PendingStateMachine(HEAD, stored_hash=stored, stored_lineage=lineage))
    for rewind in replayed:
        harness.execute_actions(harness.machine.on_rewind(harness.now, rewind))
    return harness


def test_restarted_node_applies_only_the_rewinds_that_it_has_missed() -> None:
    applied, missed = rewind_to(10, 3), rewind_to(40, 5)
    harness = restarted_node(Lineage().after(applied), applied, missed)
    assert harness.log == [RewindAction(BlockRef(40, stored(40)))]


def test_chain_of_an_earlier_release_keeps_its_blocks_if_the_chain_has_grown_since_the_last_rewind() -> None:
    harness = restarted_node(None, rewind_to(0, 3), rewind_to(40, 5))
    assert not harness.machine.knows_last_rewind
    harness.stream(*block_flashblocks(2))
    assert harness.appended == [(101, 0), (101, 1)] and harness.machine.knows_last_rewind
    assert not any(isinstance(action, RewindAction) for action in harness.log)


def test_chain_of_an_earlier_release_is_repaired_by_the_head() -> None:
    harness = restarted_node(None, rewind_to(40, 5))
    assert harness.machine.on_head(harness.now, SealedFrame(40, stored(40), 5)) == [
        RewindAction(BlockRef(40, stored(40)))
    ]
    harness = restarted_node(None, rewind_to(40, 5))
    harness.machine.on_head(harness.now, SealedFrame(42, fake_hash("the new 42"), 5))
    assert harness.wait(0.1) == [BackfillAction(41, 42, fake_hash("the new 42"), 5)]


def test_node_that_restarts_after_a_rewind_takes_nothing_from_lagging_clients_and_proxies() -> None:
    harness = restarted_node(Lineage().after(rewind_to(HEAD.number, 8)))
    for client in "abab":
        assert harness.machine.on_client_block(harness.now, client, BlockRef(101, fake_hash("discarded"))) == []
        harness.stream(flashblock(101, 0, parent=HEAD.hash, epoch=7))
        harness.wait(60)
    assert (harness.machine.head, harness.appended) == (HEAD, [])
    assert not any(isinstance(action, BackfillAction) for action in harness.log)


def test_blocks_of_a_fetch_that_began_before_a_rewind_count_only_up_to_its_target() -> None:
    target = BlockRef(101, fake_hash("target"))
    harness = restarted_node(Lineage(), RewindFrame(8, target.number, target.hash, 1, ""))
    harness.import_canonical_block(101, HEAD.hash, (), "target")
    harness.import_canonical_block(102, target.hash, (), "discarded")
    assert harness.machine.head == target


def test_growing_client_is_followed_while_no_head_is_announced() -> None:
    harness = restarted_node(Lineage(), rewind_to(HEAD.number, 8))
    for number in (105, 100, 101):
        assert harness.machine.on_client_block(harness.now, "a", BlockRef(number, stored(number))) == []
    harness.wait(HEAD_SILENCE_S + 1)
    actions = harness.machine.on_client_block(harness.now, "a", BlockRef(102, stored(102)))
    assert actions == [BackfillAction(101, 102, stored(102), 8)]


def test_rewind_that_arrives_after_its_own_epoch_changes_nothing() -> None:
    harness = PendingHarness()
    _, _, head = stream_three_blocks(harness)
    assert harness.machine.on_rewind(harness.now, RewindFrame(7, HEAD.number, HEAD.hash, 1, "why")) == []
    assert (harness.machine.head, harness.machine.next_position()) == (head, (103, 2))


def test_short_block_that_its_commit_has_not_sealed_waits_for_the_head() -> None:
    harness = PendingHarness()
    first, second = block_flashblocks(2)
    harness.stream(replace(first, is_single_flashblock=True, may_continue=True), second)
    assert (harness.machine.head, harness.appended) == (HEAD, [(101, 0), (101, 1)])
    harness.machine.on_head(harness.now, SealedFrame(101, second.block_hash, second.epoch))
    assert harness.machine.head == BlockRef(101, second.block_hash)
