from flashblocks.op_node.actions import (
    FetchPayloadAction,
    ImportPayloadAction,
    RefreshHeadAction,
    RespondAction,
    SyncEngineAction,
)
from flashblocks.op_node.engine_sync import STALL_S_MAX
from flashblocks.op_node.events import (
    DepositsForcedEvent,
    HeadInvalidatedEvent,
    PayloadReceivedEvent,
    RequestFailedEvent,
    RequestSucceededEvent,
)
from flashblocks.op_node.payload_queue import PayloadDisposition
from flashblocks.op_node.references import block_ref_from_payload
from flashblocks.wire.engine import ENGINE_SYNC_GAP_BLOCKS
from tests.op_node.chain import GENESIS, deposit
from tests.op_node.core_harness import NOW, blocks, following_harness

CHAIN = blocks(ENGINE_SYNC_GAP_BLOCKS + 8)
REFS = [block_ref_from_payload(each.payload) for each in CHAIN]


def syncing_harness():
    """Return a harness that has offered the last block to an engine, which has started to sync."""
    harness = following_harness()
    harness.core.engine_sync.enabled = True
    (sync,) = harness.dispatch(PayloadReceivedEvent(CHAIN[-1], 1))
    assert isinstance(sync, SyncEngineAction)
    response, refresh = harness.dispatch(RequestSucceededEvent(sync, "started"))
    assert response == RespondAction(1, disposition=PayloadDisposition.SYNC_TARGET)
    assert harness.dispatch(RequestSucceededEvent(refresh, (GENESIS, None, None))) == []
    return harness


def retry(harness, progress, head=GENESIS):
    (sync,) = harness.wait()
    (refresh,) = harness.dispatch(RequestSucceededEvent(sync, progress))
    return harness.dispatch(RequestSucceededEvent(refresh, (head, None, None)))


def test_nothing_is_fetched_while_the_engine_makes_progress():
    harness = syncing_harness()
    harness.dispatch(DepositsForcedEvent(2, (deposit(1),)))
    while harness.now < NOW + 3 * STALL_S_MAX:
        assert retry(harness, str(harness.now)) == []
    (sync,) = harness.wait()
    assert harness.dispatch(RequestSucceededEvent(sync, REFS[-1])) == []
    assert harness.core.head == REFS[-1] and harness.wake_at is None
    assert harness.core.driver.forced.for_next_block() == (), "a block that op-node never saw may have included it"


def test_engine_may_jump_past_the_target():
    harness = following_harness()
    harness.core.engine_sync.enabled = True
    (sync,) = harness.dispatch(PayloadReceivedEvent(CHAIN[-3]))
    (refresh,) = harness.dispatch(RequestSucceededEvent(sync, "started"))
    assert harness.dispatch(RequestSucceededEvent(refresh, (REFS[-1], None, None))) == []
    assert harness.core.head == REFS[-1] and harness.wake_at is None


def test_op_node_fetches_the_gap_after_a_stall_and_still_jumps():
    harness = syncing_harness()
    while not (actions := retry(harness, "started")):
        pass
    assert actions == [FetchPayloadAction(1)] and harness.now == NOW + STALL_S_MAX
    (sync,) = harness.dispatch(PayloadReceivedEvent(CHAIN[-1]))
    harness.dispatch(RequestSucceededEvent(sync, REFS[-1]))
    assert harness.core.head == REFS[-1] and len(harness.core.queue) == 0


def test_target_is_dropped_when_the_chain_continues_below_it():
    harness = syncing_harness()
    (first,) = harness.dispatch(PayloadReceivedEvent(CHAIN[0]))
    assert isinstance(first, ImportPayloadAction)
    assert harness.complete_insert(first) == [] and harness.wake_at is None


def test_labels_that_the_engine_lacks_are_dropped():
    harness = following_harness()
    (refresh,) = harness.dispatch(HeadInvalidatedEvent())
    harness.dispatch(RequestSucceededEvent(refresh, (REFS[5], REFS[2], REFS[1])))
    (insert,) = harness.dispatch(PayloadReceivedEvent(CHAIN[6]))
    error = "engine_forkchoiceUpdatedV3: Invalid forkchoice state (-38002)"
    assert harness.dispatch(RequestFailedEvent(insert, error, rejected=True)) == [RefreshHeadAction()]
    forkchoice = harness.core.forkchoice(REFS[6])
    assert forkchoice.safe == forkchoice.finalized == GENESIS.hash
