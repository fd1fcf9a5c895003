"""Tests that the recording tracks a growing history."""

import asyncio
import math
import random
import time
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest

from flashblocks.actors.cluster.status import Failover, Status
from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.chaos.checking.checker import CHANGED_RESULT, check
from flashblocks.chaos.checking.failover_causes import measured_failovers
from flashblocks.chaos.clients.subscribers import to_seen_event
from flashblocks.chaos.history import (
    RecordingEnded,
    RewindAnnounced,
    SealAnnounced,
    TransactionAcknowledged,
    TransactionSent,
)
from flashblocks.chaos.recorder import LEADER_RETAINED_S, STAKE_INDEX_MIN, Recorder, StreamProgress, wait_for_backlog
from flashblocks.chaos.target import DrillTarget
from tests.actors.op_node.single_sequencer import SingleSequencer
from tests.chaos.histories import drill_started, seen
from tests.support.stubs import responding
from tests.support.waiting import until


def test_stream_progress_tracks_newest_flashblock_and_epoch():
    history = []
    stream = StreamProgress(history)
    stream.update()
    assert (stream.newest_seen_at, stream.epoch) == (0.0, 0)
    history += [seen(1.0, 1, 0, "text", 0), seen(1.1, 1, 0, "frames", 3), seen(1.2, 9, 9, "conductor", 7, edge=False)]
    stream.update()
    assert (stream.newest_seen_at, stream.epoch, stream.epoch_at) == (1.0, 3, 1.1)
    history += [seen(2.0, 1, 1, "frames", 4), seen(2.1, 1, 0, "late", 3)]
    stream.update()
    stream.update()
    assert (stream.newest_seen_at, stream.epoch, stream.epoch_at) == (2.0, 4, 2.0)
    assert stream.counts == {"text": 1, "frames": 2, "late": 1}


async def test_flashblock_in_flight_at_a_fault_does_not_show_that_the_leader_still_serves():
    recorder = Recorder(SimpleNamespace(active_leader=responding("sequencer-0")), header=None)
    recorder.history.append(seen(1.05, 1, 0, "frames", 1))
    waiting = asyncio.create_task(recorder.wait_for_next_flashblock(since=1.0, epoch_before=1))
    await asyncio.sleep(0)
    assert not waiting.done()
    recorder.history.append(seen(1.05 + LEADER_RETAINED_S, 1, 1, "frames", 1))
    await waiting


@pytest.mark.extended
@pytest.mark.parametrize(
    "events",
    [
        [TransactionAcknowledged(at=1.0, transaction="0x01")],
        [TransactionSent(1.0, "0x01", 1.0), RecordingEnded(1.5), TransactionSent(1.6, "0x02", 1.6)],
    ],
    ids=["accepted", "sent during the run"],
)
async def test_recording_waits_for_a_backlog_until_it_is_streamed_or_stalls(events):
    history = list(events)
    await wait_for_backlog(history, stall_s=0.01)
    waiting = asyncio.create_task(wait_for_backlog(history, stall_s=600))
    await asyncio.sleep(0)
    assert not waiting.done()
    history.append(msgspec.structs.replace(seen(2.0, 1, 0, "text", 0), transactions=("0x01",)))
    await waiting


async def test_failover_during_a_users_code_is_recorded_beside_a_hung_conductor():
    def status(epoch):
        cause = {"cause": "leader lost", "failed_component": "conductor", "reason": "no heartbeat"}
        failover = Failover(epoch=epoch, to="new", took_ms=100.0 * epoch, steps_ms={}, trace_id="", **cause)
        return Status(owner="new", last_failover=failover)

    answers = {"follower": [status(2)], "new": [status(1), status(4)]}

    async def conductor_status(group):
        return await asyncio.Future() if group.name == "hung" else answers[group.name].pop(0)

    groups = [SimpleNamespace(name=name) for name in ("hung", *answers)]
    recorder = Recorder(
        SimpleNamespace(groups=lambda: groups, conductor_status=conductor_status), drill_started(count=0)
    )
    recorder.history.append(seen(1.0, 1, 0, "frames", 3))
    recorder._background.append(asyncio.create_task(recorder._record_failovers()))
    await asyncio.sleep(0)
    recorder.history.append(seen(1.4, 1, 1, "frames", 4))
    await until(lambda: not any(answers.values()), "the conductors were asked")
    await recorder.stop()
    assert [each.took_ms for each in measured_failovers(recorder.history)] == [400.0]


async def test_leader_without_a_summary_is_asked_only_until_it_has_committed():
    answers = [Status(owner="new", publishing=True, epoch=2, number=1, index=index) for index in range(3)]
    recorder = Recorder(SimpleNamespace(conductor_status=AsyncMock(side_effect=answers)), drill_started())
    await recorder._record_failover(SimpleNamespace(name="new"), range(2, 3))
    assert recorder._target.conductor_status.await_count == 2
    assert recorder.history == [recorder.header]


@pytest.mark.parametrize(
    ("events", "has_stake"),
    [
        ([], False),
        ([seen(0, 1, 0, "frames", 1)], False),
        ([seen(0, 1, 1, "frames", 1)], True),
        ([seen(0, 1, 1, "conductor", 1, edge=False)], False),
        ([seen(0, 1, 1, "frames", 1), SealAnnounced(0, "frames", 1, 1)], False),
        ([seen(0, 1, 1, "frames", 1), seen(0, 2, 0, "frames", 1)], False),
        ([seen(0, 1, 990, "frames", 1)], False),
    ],
    ids=["nothing", "a deposit", "a transaction", "not public", "sealed", "an earlier block", "a block's end"],
)
async def test_a_stake_is_a_public_transaction_in_a_block_with_time_left(events, has_stake, monkeypatch):
    monkeypatch.setattr("flashblocks.chaos.recorder.STAKE_S_MAX", math.inf)
    endpoints = SimpleNamespace(block_time_s=198.5, interval_ms=200)
    recorder = Recorder(SimpleNamespace(endpoints=lambda: endpoints), drill_started())
    recorder.history += [msgspec.structs.replace(each, at=time.time()) for each in events]
    waiting = asyncio.create_task(recorder.wait_for_stake(SimpleNamespace(uniform=min)))
    for _ in range(3):
        await asyncio.sleep(0)
    assert waiting.done() == has_stake
    recorder.history.append(seen(time.time(), 3, 1, "frames", 1))
    await waiting


@pytest.mark.parametrize(("late_s", "is_rewound", "has_stake"), [(0, 0, True), (999.5, 0, False), (999.5, 1, True)])
async def test_a_block_that_began_late_has_less_time_left(late_s, is_rewound, has_stake, monkeypatch):
    monkeypatch.setattr("flashblocks.chaos.recorder.STAKE_S_MAX", math.inf)
    endpoints = SimpleNamespace(block_time_s=1000, interval_ms=200)
    recorder = Recorder(SimpleNamespace(endpoints=lambda: endpoints), drill_started())
    now = time.time()
    recorder.history += [
        msgspec.structs.replace(seen(now - 1000 - late_s, 1, 0, "frames", 1), timestamp=5000),
        *[RewindAnnounced(now, "frames", 1, 1)] * is_rewound,
        msgspec.structs.replace(seen(now, 2, 0, "frames", 1), timestamp=6000),
        seen(now, 2, 1, "frames", 1),
    ]
    waiting = asyncio.create_task(recorder.wait_for_stake(SimpleNamespace(uniform=min)))
    for _ in range(3):
        await asyncio.sleep(0)
    assert waiting.done() == has_stake
    waiting.cancel()


async def test_a_checked_block_begins_with_a_stake_that_a_restarted_block_would_change(monkeypatch):
    monkeypatch.setattr("flashblocks.chaos.recorder.STAKE_S_MAX", math.inf)
    endpoints = SimpleNamespace(block_time_s=1e6, interval_ms=200)
    recorder = Recorder(SimpleNamespace(endpoints=lambda: endpoints), drill_started())
    recorder.history += [seen(0, 0, 9, "frames", 1), seen(time.time(), 1, 1, "frames", 1)]
    waiting = asyncio.create_task(recorder.wait_for_stake(SimpleNamespace(uniform=min), STAKE_INDEX_MIN))
    assert not (await asyncio.wait([waiting], timeout=0.03))[0]
    recorder.history.append(seen(time.time(), 1, 2, "frames", 1))
    await waiting


@pytest.mark.parametrize(("tps", "block_time_s"), [(0, 2), (10, 0.2)])
async def test_no_stake_is_awaited_where_there_can_be_none(tps, block_time_s, monkeypatch):
    monkeypatch.setattr("flashblocks.chaos.recorder.STAKE_S_MAX", math.inf)
    endpoints = SimpleNamespace(block_time_s=block_time_s, interval_ms=200)
    recorder = Recorder(SimpleNamespace(endpoints=lambda: endpoints), drill_started(tps=tps))
    await asyncio.wait_for(recorder.wait_for_stake(random.Random(0)), 60)


@pytest.mark.parametrize(
    ("is_wrong", "serves_receipts", "verdict"),
    [(False, True, "pass"), (True, True, "fail"), (False, False, "inconclusive")],
)
async def test_published_receipts_are_compared_with_a_nodes(tmp_path, is_wrong, serves_receipts, verdict):
    sequencer = SingleSequencer(tmp_path)
    await sequencer.start()
    client = RpcClient(sequencer.rpc_url)
    try:
        sequencer.start_block()
        sequencer.publish_flashblock(sequencer.forge.transfer(0, 0))
        await sequencer.seal()
        if not serves_receipts:
            del sequencer.el.client.rpc_server.methods["eth_getBlockReceipts"]
        target = SimpleNamespace(client=lambda url: client)
        target.read_blocks = partial(DrillTarget.read_blocks, target)
        recorder = Recorder(target, drill_started())
        recorder._wait_until_sealed = responding((1, 1))
        recorder._nodes = lambda: [("node", sequencer.rpc_url)]
        first, second = (to_seen_event(0.0, "proxy", frame, True) for frame in sequencer.frames)
        wrong = msgspec.structs.replace(second, receipts=(second.receipts[0].replace("status 1", "status 0"),))
        recorder.history += [first, wrong if is_wrong else second]
        await recorder.finish()
    finally:
        await client.close()
        await sequencer.close()
    report = check(recorder.history)
    assert (report.verdict, report.count(CHANGED_RESULT)) == (verdict, is_wrong)
