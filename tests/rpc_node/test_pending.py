"""Scenario tests of the pending state machine: each feeds it a sequence of inputs and checks the actions."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from flashblocks.rpc_node.actions import (
    BackfillAction,
    ExecuteAction,
    InvalidateAction,
    RequestResendAction,
    SealAction,
)
from flashblocks.rpc_node.events import BlockRef, CanonicalBlockEvent
from flashblocks.rpc_node.reorder_buffer import MAX_BUFFERED_PER_BLOCK
from flashblocks.wire.lineage import HEAD_SILENCE_S
from tests.rpc_node.harness import HEAD, PendingHarness, block_flashblocks, fake_hash, flashblock


def flashblocks_in_order(harness: PendingHarness) -> None:
    """The flashblocks of one block are executed and published in index order."""
    harness.stream(*block_flashblocks(3))
    assert harness.appended == [(101, 0), (101, 1), (101, 2)]
    assert harness.machine.view(harness.now).source == "flashblocks"
    assert harness.machine.view(harness.now).index == 2
    assert harness.machine.next_position() == (101, 3)
    assert all(harness.machine.has_flashblock(101, a.index, a.digest) for a in block_flashblocks(3))
    assert not harness.machine.has_flashblock(101, 2, fake_hash("other"))
    assert not harness.machine.has_flashblock(101, 3, fake_hash("other"))


def child_seals_parent(harness: PendingHarness) -> None:
    """A child block that names the open block as its parent seals it, without querying an execution client."""
    first = block_flashblocks(3)
    harness.stream(*first, flashblock(102, 0, parent=first[-1].block_hash))
    assert SealAction(BlockRef(101, first[-1].block_hash), first[0].payload_id, 2) in harness.log
    assert harness.machine.head == BlockRef(101, first[-1].block_hash)
    assert harness.appended[-1] == (102, 0)
    assert not harness.invalidated


def duplicate(harness: PendingHarness) -> None:
    """The same flashblock from a second proxy is neither executed nor published again."""
    harness.stream(*block_flashblocks(2), *block_flashblocks(2))
    assert harness.appended == [(101, 0), (101, 1)]
    assert harness.dropped == ["duplicate", "duplicate"]


def duplicate_of_sealed(harness: PendingHarness) -> None:
    """A late duplicate from the previous block changes nothing; the upstream node clears `pending` in this case."""
    first = block_flashblocks(2)
    harness.stream(*first, flashblock(102, 0, parent=first[-1].block_hash), *first)
    assert harness.dropped == ["duplicate", "duplicate"]
    assert harness.machine.view(harness.now).source == "flashblocks"


def equivocation(harness: PendingHarness) -> None:
    """A different body for a preconfirmed (block, index) of the same payload is dropped and counted."""
    harness.stream(*block_flashblocks(2), flashblock(101, 1, parent=HEAD.hash, body="other"))
    assert harness.dropped == ["equivocation"]
    assert harness.appended == [(101, 0), (101, 1)]


def gap_filled_by_another_proxy(harness: PendingHarness) -> None:
    """An early flashblock is buffered. When the missing one arrives, both are executed in order."""
    zero, one, two = block_flashblocks(3)
    harness.stream(zero, two)
    assert harness.appended == [(101, 0)]
    harness.stream(one)
    assert harness.appended == [(101, 0), (101, 1), (101, 2)]
    assert not any(isinstance(d, RequestResendAction) for d in harness.log)


def gap_triggers_resend_request(harness: PendingHarness) -> None:
    """A missing index is requested after a grace period and then repeatedly, and the preconfirmed prefix is kept."""
    zero, _, two = block_flashblocks(3)
    harness.stream(zero, two)
    assert harness.wait(0.005) == []
    assert harness.wait(0.02) == [RequestResendAction(101, 1)]
    assert harness.wait(0.01) == []
    assert harness.wait(0.15) == [RequestResendAction(101, 1)]
    assert harness.machine.view(harness.now).index == 0


def gap_announced(harness: PendingHarness) -> None:
    """A gap that the proxies cannot fill is not requested again; the sealed block closes it."""
    zero, one, two = block_flashblocks(3)
    harness.stream(zero, two)
    harness.execute_actions(harness.machine.on_gap_announced(harness.now, 101, 1))
    assert harness.wait(0.1) == []
    sealed = zero.transactions + one.transactions + two.transactions
    harness.import_canonical_block(101, HEAD.hash, sealed, "sealed")
    assert harness.machine.head == BlockRef(101, fake_hash("sealed"))
    assert not harness.invalidated


def joined_mid_block(harness: PendingHarness) -> None:
    """A node that first sees index 4 requests index 0 and then executes the entire block."""
    flashblocks = block_flashblocks(5)
    harness.stream(flashblocks[4])
    assert harness.machine.view(harness.now).source == "latest"
    assert RequestResendAction(101, 0) in harness.wait(0.03)
    harness.stream(*flashblocks[:4])
    assert harness.appended == [(101, index) for index in range(5)]


def behind_by_blocks(harness: PendingHarness) -> None:
    """A node far behind the stream backfills up to the streamed parent hash and continues without a restart."""
    later = block_flashblocks(2, number=104, parent=fake_hash("103"))
    harness.stream(*later)
    assert BackfillAction(101, 103, fake_hash("103")) in harness.wait(0.03)
    for number in (101, 102, 103):
        harness.import_canonical_block(number, fake_hash(str(number - 1)), (), str(number))
    assert harness.appended == [(104, 0), (104, 1)]


def missing_tail(harness: PendingHarness) -> None:
    """If the next block's parent hash does not match the open block, the missing last flashblock is requested."""
    zero, one, two = block_flashblocks(3)
    child = flashblock(102, 0, parent=two.block_hash)
    harness.stream(zero, one, child)
    assert harness.wait(0.03) == [RequestResendAction(101, 2), BackfillAction(101, 101, two.block_hash)]
    harness.stream(two)
    assert harness.appended == [(101, 0), (101, 1), (101, 2), (102, 0)]


def tail_from_sealed_block(harness: PendingHarness) -> None:
    """The missing tail arrives in the sealed block. The preconfirmed part is its prefix, so nothing is invalidated."""
    zero, one, two = block_flashblocks(3)
    harness.stream(zero, one, flashblock(102, 0, parent=fake_hash("sealed101")))
    harness.import_canonical_block(101, HEAD.hash, zero.transactions + one.transactions + two.transactions, "sealed101")
    assert harness.appended == [(101, 0), (101, 1), (102, 0)]
    assert not harness.invalidated


def new_epoch_republishes(harness: PendingHarness) -> None:
    """A new leader republishes and continues the open block under its epoch; nothing is published twice."""
    old = block_flashblocks(3)
    new = block_flashblocks(5, epoch=8)
    harness.stream(*old, *new)
    assert harness.appended == [(101, index) for index in range(5)]
    assert harness.dropped == ["duplicate"] * 3
    assert not harness.invalidated


def stale_epoch(harness: PendingHarness) -> None:
    """After a flashblock of epoch 8, flashblocks of epoch 7 at the same heights are dropped."""
    harness.stream(*block_flashblocks(1, epoch=8), flashblock(101, 1, parent=HEAD.hash, epoch=7))
    assert harness.dropped == ["stale_epoch"]
    assert harness.appended == [(101, 0)]


def old_epoch_continued_by_newer_epoch(harness: PendingHarness) -> None:
    """A replayed start of the open block is accepted under its old epoch if a newer epoch continues that payload."""
    zero, one, two, three = block_flashblocks(4)
    other = flashblock(101, 1, parent=HEAD.hash, payload="other")
    harness.stream(zero, replace(three, epoch=8), other, one, two)
    assert harness.dropped == ["stale_epoch"], "no newer epoch continues the other payload"
    assert harness.appended == [(101, 0), (101, 1), (101, 2), (101, 3)]
    assert harness.machine.epoch == 8


def block_larger_than_buffer(harness: PendingHarness) -> None:
    """Any index is executed when it is next. A full buffer evicts the flashblock that is needed last."""
    many = block_flashblocks(2 * MAX_BUFFERED_PER_BLOCK + 1)
    harness.stream(*many)
    assert harness.appended == [(101, index) for index in range(len(many))]
    harness.stream(*reversed(block_flashblocks(MAX_BUFFERED_PER_BLOCK + 2, number=102, parent=many[-1].block_hash)))
    assert harness.dropped == []
    assert harness.appended[-1] == (102, MAX_BUFFERED_PER_BLOCK - 1)
    assert harness.wait(0.05) == [], "nothing is buffered behind the gap"
    harness.stream(flashblock(102, MAX_BUFFERED_PER_BLOCK + 2, parent=many[-1].block_hash))
    assert RequestResendAction(102, MAX_BUFFERED_PER_BLOCK) in harness.wait(0.05)


def epoch_counter_reset(harness: PendingHarness) -> None:
    """After a wiped Raft log restarts at epoch 1, that epoch is dropped until it alone has advanced for a while."""
    zero, *later = block_flashblocks(5)
    one, two, three, four = (replace(each, epoch=1) for each in later)
    harness.stream(zero)
    harness.now += 2 * HEAD_SILENCE_S
    for each in (one, two, three):
        harness.stream(each)
        harness.now += 0.4 * HEAD_SILENCE_S
    assert harness.dropped == ["stale_epoch"] * 3
    harness.stream(four)
    assert harness.machine.epoch == 1
    assert RequestResendAction(101, 1) in harness.wait(0.05)
    harness.stream(one, two, three)
    assert harness.appended == [(101, index) for index in range(5)]
    harness.stream(flashblock(102, 0, parent=four.block_hash, epoch=2))
    assert (harness.machine.epoch, harness.appended[-1]) == (2, (102, 0))


def old_epoch_of_an_older_block(harness: PendingHarness) -> None:
    """The replayed tail of a block before the new epoch's first block is accepted under its old epoch."""
    zero, one, two = block_flashblocks(3)
    harness.stream(zero, one, flashblock(102, 0, parent=two.block_hash, epoch=8), two)
    assert harness.appended == [(101, 0), (101, 1), (101, 2), (102, 0)]


def another_payload_of_the_same_height(harness: PendingHarness) -> None:
    """A third-party stream fails over to a new payload, which replaces the old one with an invalidation."""
    old = block_flashblocks(2, epoch=0)
    new = block_flashblocks(3, epoch=0, payload="other")
    harness.stream(*old, *new)
    assert harness.appended == [(101, 0), (101, 1), (101, 0), (101, 1), (101, 2)]
    (invalidation,) = harness.invalidated
    assert invalidation.lost == old[0].transactions + old[1].transactions
    assert invalidation.sealed_hash is None


def replay_of_an_old_height(harness: PendingHarness) -> None:
    """Index 0 of a block at or below the head is dropped, whatever its content."""
    harness.stream(flashblock(100, 0, parent=fake_hash("99")), flashblock(60, 0, parent=fake_hash("59")))
    assert harness.dropped == ["stale_block", "stale_block"]
    assert harness.machine.view(harness.now).source == "latest"


def index_0_on_another_parent(harness: PendingHarness) -> None:
    """An index 0 whose parent is not the head is buffered, not executed on the wrong state; the head is refetched."""
    harness.stream(flashblock(101, 0, parent=fake_hash("100b")))
    assert not any(isinstance(d, ExecuteAction) for d in harness.log)
    harness.wait(0.03)
    assert BackfillAction(100, 100, fake_hash("100b")) in harness.log
    harness.import_canonical_block(100, fake_hash("99"), (), "100b")
    assert harness.appended == [(101, 0)]
    assert harness.invalidated == [
        InvalidateAction(100, HEAD.hash, fake_hash("100b"), divergent=False, reorg=True, lost=())
    ]


def invalid_flashblock(harness: PendingHarness) -> None:
    """A flashblock with wrong roots is dropped with its successors; the earlier ones are kept."""
    zero, one, two = block_flashblocks(3)
    harness.invalid.add(one.digest)
    harness.stream(zero, one, two)
    assert harness.dropped == ["invalid", "after_invalid"]
    assert harness.machine.view(harness.now).index == 0
    harness.stream(flashblock(102, 0, parent=fake_hash("good101")))
    harness.wait(0.03)
    assert BackfillAction(101, 101, fake_hash("good101")) in harness.log
    harness.import_canonical_block(101, HEAD.hash, zero.transactions, "good101")
    assert harness.appended == [(101, 0), (102, 0)]


def executor_reports_gap(harness: PendingHarness) -> None:
    """When the executor reports GAP, the entire block is requested and published again."""
    zero, one, two = block_flashblocks(3)
    harness.gap_digests.add(one.digest)
    harness.stream(zero, one, two)
    harness.wait(0.03)
    assert RequestResendAction(101, 0) in harness.log
    harness.stream(zero, one)
    assert harness.appended == [(101, 0), (101, 0), (101, 1), (101, 2)]


def canonical_block_equals_streamed(harness: PendingHarness) -> None:
    """If the sealed block equals the streamed one, the head advances and nothing is invalidated."""
    flashblocks = block_flashblocks(2)
    harness.stream(*flashblocks)
    block = CanonicalBlockEvent(
        101, flashblocks[-1].block_hash, HEAD.hash, sum((f.transactions for f in flashblocks), ())
    )
    harness.execute_actions(harness.machine.on_canonical_block(harness.now, block))
    assert harness.machine.head == BlockRef(101, flashblocks[-1].block_hash)
    assert harness.machine.view(harness.now).source == "latest"
    assert not harness.invalidated


def divergence(harness: PendingHarness) -> None:
    """If the sealed block lacks a preconfirmed transaction, exactly that transaction is reported as lost."""
    zero, one = block_flashblocks(2)
    harness.stream(zero, one)
    harness.import_canonical_block(101, HEAD.hash, zero.transactions, "short")
    (broken,) = harness.invalidated
    assert broken == InvalidateAction(
        101, one.block_hash, fake_hash("short"), divergent=True, reorg=False, lost=one.transactions
    )


def divergence_by_reordering(harness: PendingHarness) -> None:
    """If the sealed block reorders the transactions, none is lost, but the block is still divergent."""
    zero, one = block_flashblocks(2)
    harness.stream(zero, one)
    harness.import_canonical_block(101, HEAD.hash, one.transactions + zero.transactions, "swapped")
    (broken,) = harness.invalidated
    assert broken.divergent
    assert broken.lost == ()


def reorg_of_a_followed_block(harness: PendingHarness) -> None:
    """Replacing a block that was sealed from the stream reports a reorg, and the machine continues on the new one."""
    first = block_flashblocks(2)
    harness.stream(*first, flashblock(102, 0, parent=first[-1].block_hash))
    harness.import_canonical_block(101, HEAD.hash, first[0].transactions, "101b")
    kinds = [(invalidation.number, invalidation.reorg, invalidation.divergent) for invalidation in harness.invalidated]
    assert (101, True, True) in kinds
    assert (102, False, True) in kinds
    assert harness.machine.head == BlockRef(101, fake_hash("101b"))
    harness.stream(flashblock(102, 0, parent=fake_hash("101b"), payload="b", epoch=8))
    assert harness.appended[-1] == (102, 0)


def deep_reorg_finds_the_fork(harness: PendingHarness) -> None:
    """For a block whose parent is not the canonical one, the parent is fetched first."""
    first = block_flashblocks(1)
    harness.stream(*first, flashblock(102, 0, parent=first[-1].block_hash))
    actions = harness.import_canonical_block(102, fake_hash("101b"), (), "102b")
    assert actions == [BackfillAction(101, 101, fake_hash("101b"))]
    assert harness.machine.head.number == 101


def stale_stream(harness: PendingHarness) -> None:
    """After three flashblock intervals of silence, the view reports a stale stream and the clients are polled."""
    zero, one = block_flashblocks(2)
    harness.stream(zero)
    harness.wait(0.5)
    assert harness.machine.view(harness.now).source == "flashblocks"
    assert BackfillAction(101, None, None) in harness.wait(0.2)
    assert harness.machine.view(harness.now).reason == "stream is stale"
    assert harness.wait(0.1) == []
    assert BackfillAction(101, None, None) in harness.wait(0.5)
    harness.stream(one)
    assert harness.machine.view(harness.now).index == 1


def before_first_flashblock(harness: PendingHarness) -> None:
    """Before the first flashblock, `pending` is `latest`, never null."""
    view = harness.machine.view(harness.now)
    assert (view.source, view.reason) == ("latest", "no flashblock yet")
    assert harness.machine.stream_age_s(harness.now) is None


def unconfirmed_depth_limit(harness: PendingHarness) -> None:
    """The machine stops at the limit of unconfirmed blocks, and resumes when one execution client confirms the head."""
    parent = HEAD.hash
    numbers = range(101, 115)
    for number in numbers:
        arrival = flashblock(number, 0, parent=parent)
        harness.stream(arrival)
        parent = arrival.block_hash
    assert harness.machine.unconfirmed_blocks == 8
    assert harness.machine.head.number == 108
    head = harness.machine.head
    harness.execute_actions(harness.machine.on_client_block(harness.now, "el-0", head))
    assert harness.machine.unconfirmed_blocks < 8
    assert harness.appended[-1] == (114, 0)


def one_client_disagrees(harness: PendingHarness) -> None:
    """One disagreeing execution client does not replace a block; two that report the same hash do."""
    first = block_flashblocks(1)
    harness.stream(*first, flashblock(102, 0, parent=first[0].block_hash))
    other = BlockRef(101, fake_hash("fork"))
    assert harness.execute_actions(harness.machine.on_client_block(harness.now, "el-0", other)) == []
    assert harness.execute_actions(harness.machine.on_client_block(harness.now, "el-0", other)) == []
    assert harness.execute_actions(harness.machine.on_client_block(harness.now, "el-1", other)) == [
        BackfillAction(101, 101, fake_hash("fork"))
    ]


def lagging_clients_are_ignored(harness: PendingHarness) -> None:
    """Clients whose head is below the remembered blocks (after a restart, below the head) dispute nothing."""
    harness.stream(*block_flashblocks(2))
    behind = BlockRef(HEAD.number - 1, fake_hash("99"))
    for client in ("el-0", "el-1", "el-2"):
        assert harness.execute_actions(harness.machine.on_client_block(harness.now, client, behind)) == []
    assert harness.machine.head == HEAD
    assert not harness.invalidated


def sealed_by_the_stream(harness: PendingHarness) -> None:
    """A seal announcement makes the open block the head before its child arrives."""
    first = block_flashblocks(2)
    harness.stream(*first)
    harness.execute_actions(harness.machine.on_sealed(harness.now, BlockRef(101, first[-1].block_hash)))
    assert harness.machine.head == BlockRef(101, first[-1].block_hash)


def canonical_before_the_tail(harness: PendingHarness) -> None:
    """If the sealed block arrives before its last flashblocks, those are dropped as stale, with no invalidation."""
    zero, one, two = block_flashblocks(3)
    harness.stream(zero)
    harness.import_canonical_block(101, HEAD.hash, zero.transactions + one.transactions + two.transactions, "sealed")
    harness.stream(one, two)
    assert harness.dropped == ["stale_block", "stale_block"]
    assert not harness.invalidated


CASES: list[Callable[[PendingHarness], None]] = [
    flashblocks_in_order,
    child_seals_parent,
    duplicate,
    duplicate_of_sealed,
    equivocation,
    gap_filled_by_another_proxy,
    gap_triggers_resend_request,
    gap_announced,
    joined_mid_block,
    behind_by_blocks,
    missing_tail,
    tail_from_sealed_block,
    new_epoch_republishes,
    stale_epoch,
    old_epoch_continued_by_newer_epoch,
    block_larger_than_buffer,
    epoch_counter_reset,
    old_epoch_of_an_older_block,
    another_payload_of_the_same_height,
    replay_of_an_old_height,
    index_0_on_another_parent,
    invalid_flashblock,
    executor_reports_gap,
    canonical_block_equals_streamed,
    divergence,
    divergence_by_reordering,
    reorg_of_a_followed_block,
    deep_reorg_finds_the_fork,
    stale_stream,
    before_first_flashblock,
    unconfirmed_depth_limit,
    one_client_disagrees,
    lagging_clients_are_ignored,
    sealed_by_the_stream,
    canonical_before_the_tail,
]


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.__name__)
def test_pending_scenario(case: Callable[[PendingHarness], None]) -> None:
    case(PendingHarness())


def test_single_flashblock_block_is_latest_once_executed() -> None:
    harness = PendingHarness()
    parent = HEAD.hash
    for number in range(101, 121):
        block = replace(flashblock(number, 0, parent=parent), is_single_flashblock=True)
        actions = harness.stream(block)
        assert actions[-1] == SealAction(BlockRef(number, block.block_hash), block.payload_id, 0)
        assert harness.machine.head == BlockRef(number, block.block_hash)
        assert harness.machine.view(harness.now).source == "latest"
        parent = block.block_hash
    assert harness.dropped == [], "twenty such blocks take four seconds, within the unconfirmed limit"
