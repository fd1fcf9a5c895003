import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from msgspec.structs import replace

from flashblocks.websocket_proxy.actions import (
    AnnounceGapAction,
    AnnounceHeadAction,
    DeliverAction,
    RequestReplayAction,
    RewindAction,
)
from flashblocks.websocket_proxy.events import FlashblockEvent
from flashblocks.websocket_proxy.ordering import OrderSettings, StreamMerger
from flashblocks.wire.frames import RewindFrame, SealedFrame
from tests.support.state_machines import state_machine_test


def block_hash(number, index):
    return f"hash {number}.{index}".encode()


def arrival(number, index, *, upstream=0, epoch=1, digest=None, payload=None, parent=None, replay=False):
    """Build a flashblock of a chain whose blocks end at index 2, unless `parent` is given."""
    return FlashblockEvent(
        upstream=upstream,
        epoch=epoch,
        number=number,
        index=index,
        payload_id=payload or b"payload %d" % number,
        parent_hash=block_hash(number - 1, 2) if parent is None else parent,
        block_hash=block_hash(number, index),
        digest=digest or b"digest %d.%d" % (number, index),
        replay=replay,
    )


def new_merger(upstreams=1, resumable=True, **bounds):
    merger = StreamMerger(OrderSettings(**bounds))
    for upstream in range(upstreams):
        merger.on_upstream_up(upstream, resumable)
    return merger


def feed(merger, *arrivals, now=0.0):
    """Feed flashblocks to the merger, and return a summary of its actions."""
    seen = []
    for each in arrivals:
        seen += summarize(merger.on_flashblock(each, now))
        merger.check()
    return seen


def summarize(actions):
    short = []
    for action in actions:
        match action:
            case DeliverAction(arrival=a):
                short.append(a.key)
            case AnnounceGapAction(number=n, index_from=i, index_to=j):
                short.append(("gap", n, i, j))
            case RequestReplayAction(upstream=u, start=start):
                short.append(("ask", u, start))
    return short


def test_a_stream_in_order_passes_through_and_blocks_follow_by_hash():
    merger = new_merger()
    assert feed(merger, *(arrival(n, i) for n in (7, 8) for i in range(3))) == [
        (n, i) for n in (7, 8) for i in range(3)
    ]
    assert merger.next_position == (8, 3)


def test_one_unstreamed_block_is_skipped_and_a_run_of_them_is_announced():
    merger = new_merger()
    assert feed(merger, *(arrival(7, i) for i in range(3))) == [(7, 0), (7, 1), (7, 2)]
    assert feed(merger, replace(arrival(9, 0), previous=(7, 2))) == [(9, 0)]
    assert feed(merger, replace(arrival(12, 0), previous=(9, 0))) == [("gap", 10, 0, 0), (12, 0)]


def test_duplicates_of_several_upstreams_are_dropped():
    merger = new_merger(3)
    assert feed(merger, *(arrival(7, i, upstream=u) for i in range(3) for u in range(3))) == [(7, 0), (7, 1), (7, 2)]
    assert merger.counters.duplicates == 6


def test_the_order_of_upstreams_does_not_matter():
    merger = new_merger(2)
    assert feed(merger, arrival(7, 0), arrival(7, 2, upstream=1)) == [(7, 0), ("ask", 1, (7, 1))]
    assert feed(merger, arrival(7, 1)) == [(7, 1), (7, 2)]
    assert merger.counters.gaps == merger.counters.gaps_filled == 1


def test_new_epoch_republishes_and_only_new_flashblocks_are_delivered():
    merger = new_merger(2)
    feed(merger, arrival(7, 0), arrival(7, 1))
    again = [arrival(7, i, upstream=1, epoch=2) for i in range(3)]
    assert feed(merger, *again) == [(7, 2)]
    assert (merger.epoch, merger.counters.duplicates) == (2, 2)


def test_an_older_epoch_is_dropped_even_where_it_would_fit():
    merger = new_merger(2)
    feed(merger, arrival(7, 0, epoch=2))
    assert feed(merger, arrival(7, 1, epoch=1)) == []
    assert merger.counters.stale_epochs == 1
    assert feed(merger, arrival(7, 1, epoch=2)) == [(7, 1)]


def test_new_epoch_discards_buffered_flashblocks_of_old_epoch():
    merger = new_merger(2)
    feed(merger, arrival(7, 0), arrival(7, 2))
    assert merger.gap_open
    assert feed(merger, arrival(7, 0, upstream=1, epoch=2)) == []
    assert not merger.gap_open
    assert feed(merger, arrival(7, 1, upstream=1, epoch=2), arrival(7, 2, upstream=1, epoch=2)) == [(7, 1), (7, 2)]


def test_an_equivocation_is_counted_and_never_forwarded():
    merger = new_merger(2)
    feed(merger, arrival(7, 0), arrival(7, 1))
    assert feed(merger, arrival(7, 1, upstream=1, epoch=2, digest=b"other")) == []
    assert merger.counters.equivocations == 1


def test_another_payload_for_the_open_block_is_an_equivocation_not_a_continuation():
    merger = new_merger(2, resumable=False)
    feed(merger, arrival(7, 0, epoch=None))
    rival = [arrival(7, i, upstream=1, epoch=None, payload=b"rival", digest=b"rival %d" % i) for i in range(3)]
    assert feed(merger, *rival) == []
    assert merger.counters.equivocations == 3
    assert feed(merger, arrival(7, 1, epoch=None)) == [(7, 1)]


def test_unstreamed_block_is_no_gap_if_predecessor_matches():
    for last, expected in ((2, [(9, 0)]), (1, [("ask", 0, (7, 2))])):
        merger = new_merger()
        feed(merger, *(arrival(7, index) for index in range(last + 1)))
        assert feed(merger, replace(arrival(9, 0), previous=(7, 2))) == expected
    assert summarize(merger.tick(9.0)) == [("gap", 7, 2, 2), (9, 0)]


def test_parent_hash_reveals_missing_block_tail():
    merger = new_merger(2)
    assert feed(merger, arrival(7, 0), arrival(7, 1), arrival(8, 0)) == [(7, 0), (7, 1), ("ask", 0, (7, 2))]
    assert feed(merger, arrival(7, 2, replay=True), arrival(8, 0, replay=True)) == [(7, 2), (8, 0)]


def test_stream_without_hashes_skips_parent_check():
    merger = new_merger(resumable=False)
    blind = [FlashblockEvent(0, None, 7, i, b"p", b"", b"", b"%d" % i) for i in range(2)]
    assert feed(merger, *blind, FlashblockEvent(0, None, 8, 0, b"q", b"parent", b"", b"x")) == [(7, 0), (7, 1), (8, 0)]


def test_joining_mid_block_requests_replay_from_index_0():
    merger = new_merger()
    assert feed(merger, arrival(7, 2)) == [("ask", 0, (7, 0))]
    assert feed(merger, *(arrival(7, i, replay=True) for i in range(3))) == [(7, 0), (7, 1), (7, 2)]


def test_requests_replay_from_each_upstream_then_announces_gap():
    merger = new_merger(3, gap_wait_s=1.0, replay_interval_s=0.25)
    assert feed(merger, arrival(7, 0), arrival(7, 2, upstream=1), now=10.0) == [(7, 0), ("ask", 1, (7, 1))]
    assert merger.next_tick_at == 10.25
    assert summarize(merger.tick(10.0)) == []
    assert summarize(merger.tick(10.25)) == [("ask", 0, (7, 1))]
    assert summarize(merger.tick(10.5)) == [("ask", 2, (7, 1))]
    assert merger.next_tick_at == 11.0
    assert summarize(merger.tick(11.0)) == [("gap", 7, 1, 1), (7, 2)]
    assert merger.next_tick_at is None
    assert feed(merger, arrival(7, 1), now=11.0) == []
    assert merger.counters.late == merger.counters.gaps_announced == 1


def test_replay_that_skips_the_gap_exhausts_its_upstream():
    merger = new_merger(2)
    feed(merger, arrival(7, 2))
    feed(merger, *(arrival(7, i, replay=True) for i in range(3)))
    fallback_between = arrival(9, 0, parent=b"a block without flashblocks")
    assert feed(merger, fallback_between) == [("ask", 0, (7, 3))]
    assert feed(merger, arrival(9, 0, replay=True)) == [("ask", 1, (7, 3))]
    assert feed(merger, arrival(9, 0, upstream=1, replay=True)) == [("gap", 8, 0, 0), (9, 0)]


def test_replay_may_use_an_older_epoch():
    merger = new_merger(2)
    feed(merger, arrival(7, 0, epoch=1), arrival(8, 0, epoch=2, upstream=1))
    assert feed(merger, arrival(7, 1, epoch=1)) == []
    answer = [arrival(7, i, epoch=1, upstream=1, replay=True) for i in (1, 2)]
    assert feed(merger, *answer) == [(7, 1), (7, 2)]
    assert feed(merger, arrival(8, 0, epoch=1, upstream=1, replay=True)) == [(8, 0)]


def test_delivered_epochs_never_decrease():
    merger = new_merger(2)
    feed(merger, arrival(7, 0, epoch=2), arrival(7, 2, epoch=2))
    actions = merger.on_flashblock(arrival(7, 1, epoch=1, replay=True), 0.0)
    assert [(d.arrival.key, d.arrival.epoch) for d in actions] == [((7, 1), 2), ((7, 2), 2)]


def test_unfillable_gap_is_announced_immediately():
    merger = new_merger(1, resumable=False)
    assert feed(merger, arrival(7, 0), arrival(7, 2)) == [(7, 0), ("gap", 7, 1, 1), (7, 2)]
    merger = new_merger(2, resumable=False)
    assert feed(merger, arrival(7, 0), arrival(8, 1)) == [(7, 0)]
    assert summarize(merger.on_upstream_down(1, 0.0)) == [("gap", 7, 1, 1), ("gap", 8, 0, 0), (8, 1)]


def test_reconnected_upstream_can_fill_gap():
    merger = new_merger(2)
    feed(merger, arrival(7, 0), arrival(7, 2))
    for upstream in range(2):
        assert summarize(merger.on_upstream_down(upstream, 0.0)) == []
    assert summarize(merger.tick(0.9)) == []
    merger.on_upstream_up(1, True)
    assert summarize(merger.tick(0.95)) == [("ask", 1, (7, 1))]
    assert feed(merger, arrival(7, 1, upstream=1, replay=True), now=0.97) == [(7, 1), (7, 2)]


def test_disconnected_upstream_is_not_awaited_after_an_empty_replay():
    merger = new_merger(3)
    feed(merger, *(arrival(7, i) for i in range(3)))
    assert feed(merger, arrival(9, 0, parent=b"a block without flashblocks")) == [("ask", 0, (7, 3))]
    assert summarize(merger.on_upstream_down(1, 0.0)) == []
    assert feed(merger, arrival(9, 0, replay=True)) == [("ask", 2, (7, 3))]
    assert feed(merger, arrival(9, 0, upstream=2, replay=True)) == [("gap", 8, 0, 0), (9, 0)]


def test_skipped_blocks_announce_the_first_missing_one():
    merger = new_merger(1, resumable=False)
    feed(merger, *(arrival(7, i) for i in range(3)))
    assert feed(merger, arrival(10, 0)) == [("gap", 8, 0, 0), (10, 0)]
    assert feed(merger, arrival(14, 2)) == [("gap", 11, 0, 0), ("gap", 14, 0, 1), (14, 2)]


def test_buffer_behind_gap_is_bounded():
    merger = new_merger(2, buffered_max=3)
    feed(merger, arrival(7, 0))
    assert feed(merger, arrival(7, 2), arrival(7, 3), arrival(7, 4)) == [("ask", 0, (7, 1))]
    assert feed(merger, arrival(7, 5)) == [("gap", 7, 1, 1), (7, 2), (7, 3), (7, 4), (7, 5)]


def test_digests_are_remembered_for_a_bounded_number_of_blocks():
    merger = new_merger(window_blocks=2)
    for number in range(7, 20):
        feed(merger, *(arrival(number, i) for i in range(3)))
    feed(merger, arrival(17, 0, digest=b"other"))
    feed(merger, arrival(16, 0, digest=b"other"))
    assert (merger.counters.equivocations, merger.counters.late) == (1, 1)


def test_stream_begins_at_given_start():
    merger = StreamMerger(start=(7, 1))
    merger.on_upstream_up(0, False)
    assert merger.next_position == (7, 1)
    assert feed(merger, *(arrival(7, i) for i in range(3))) == [(7, 1), (7, 2)]
    assert merger.counters.late == 1
    merger = StreamMerger(start=(7, 1))
    merger.on_upstream_up(0, False)
    assert feed(merger, arrival(9, 0)) == [(9, 0)]


UPSTREAMS = 3


def test_empty_flashblocks_at_the_end_of_a_block_are_not_skipped_by_a_replay():
    """Empty flashblocks keep the block hash, so after the replayed 7.1 the buffered 8.0 appears to be next."""
    merger = new_merger()
    full = [arrival(7, 0), arrival(7, 1, replay=True)]
    empty = [replace(arrival(7, i, replay=True), block_hash=block_hash(7, 1)) for i in (2, 3)]
    first = arrival(8, 0, parent=block_hash(7, 1))
    assert feed(merger, full[0], first) == [(7, 0), ("ask", 0, (7, 1))]
    assert feed(merger, full[1], *empty) == [(7, 1), (7, 2), (7, 3)]
    assert feed(merger, replace(first, replay=True)) == [(8, 0)]


def test_interrupted_replay_delays_next_block_at_most_gap_wait():
    merger = new_merger(gap_wait_s=1.0)
    first = arrival(8, 0, parent=block_hash(7, 1))
    feed(merger, arrival(7, 0), first)
    assert feed(merger, arrival(7, 1, replay=True), now=0.1) == [(7, 1)]
    assert summarize(merger.tick(0.5)) == []
    assert summarize(merger.tick(1.0)) == [(8, 0)]


def test_next_tick_time_always_advances():
    for thousandth in range(1000):
        merger = new_merger()
        since = 3.0 + thousandth / 997
        feed(merger, arrival(7, 0), arrival(7, 2), now=since)
        for _ in range(3):  # request a replay, request from the next upstream, abandon the gap
            if merger.next_tick_at is None:
                break
            now = merger.next_tick_at
            merger.tick(now)
            assert merger.next_tick_at is None or merger.next_tick_at > now
        assert merger.next_tick_at is None


class UpstreamsModel(RuleBasedStateMachine):
    """Model of conductors that fail, lag, change leader and resume, over links that lose in-flight frames.

    `committed` is the reference: the flashblocks in commit order. The delivered stream must be a subsequence of it in
    which every jump was announced.
    """

    def __init__(self):
        super().__init__()
        self.now = 0.0
        self.merger = StreamMerger(
            OrderSettings(gap_wait_s=1.0, replay_interval_s=0.2, window_blocks=4, buffered_max=12)
        )
        self.committed = []
        self.epoch = 1
        self.leader = 0
        self.links = {}
        self.replays = []
        self.log = []
        for upstream in range(UPSTREAMS):
            self.connect(upstream)

    def execute_actions(self, actions):
        for action in actions:
            if isinstance(action, RequestReplayAction):
                assert action.upstream in self.links, "replays are requested only from live upstreams"
                self.replays.append((action.upstream, self.committed_since(action.start)))
            else:
                self.log.append(action)
        self.merger.check()

    def committed_since(self, start):
        return [entry for entry in self.committed if start is not None and entry[:2] >= start]

    def to_arrival(self, entry, upstream, epoch, replay=False):
        number, index, last_of_parent = entry
        return arrival(
            number, index, upstream=upstream, epoch=epoch, parent=block_hash(number - 1, last_of_parent), replay=replay
        )

    def connect(self, upstream):
        self.merger.on_upstream_up(upstream, True)
        self.links[upstream] = [(entry, self.epoch) for entry in self.committed_since(self.merger.next_position)]

    def open_block(self):
        return [entry for entry in self.committed if entry[0] == self.committed[-1][0]] if self.committed else []

    def publish(self, entry):
        if self.leader in self.links:
            self.links[self.leader].append((entry, self.epoch))

    @rule(new_block=st.integers(0, 3), fallback_before=st.integers(0, 9))
    def commit(self, new_block, fallback_before):
        if not self.committed:
            entry = (100, 0, 0)
        else:
            number, index, parent = self.committed[-1]
            if new_block == 0 and index > 0:
                entry = (number + 1, 0, index) if fallback_before else (number + 2, 0, -1)
            else:
                entry = (number, index + 1, parent)
        self.committed.append(entry)
        self.publish(entry)

    @rule(upstream=st.integers(0, UPSTREAMS - 1), count=st.integers(1, 4))
    def deliver_from_link(self, upstream, count):
        link = self.links.get(upstream, [])
        for _ in range(min(count, len(link))):
            entry, epoch = link.pop(0)
            self.execute_actions(self.merger.on_flashblock(self.to_arrival(entry, upstream, epoch), self.now))

    @rule(count=st.integers(1, 4))
    @precondition(lambda self: self.replays)
    def deliver_replay(self, count):
        upstream, entries = self.replays.pop(0)
        for entry in entries[:count]:
            arrived = self.to_arrival(entry, upstream, self.epoch - (self.epoch > 1), replay=True)
            self.execute_actions(self.merger.on_flashblock(arrived, self.now))
        if entries[count:]:
            self.replays.insert(0, (upstream, entries[count:]))

    @rule(upstream=st.integers(0, UPSTREAMS - 1))
    def disconnect(self, upstream):
        if self.links.pop(upstream, None) is not None:
            self.replays = [(u, entries) for u, entries in self.replays if u != upstream]
            self.execute_actions(self.merger.on_upstream_down(upstream, self.now))

    @rule(upstream=st.integers(0, UPSTREAMS - 1))
    def reconnect(self, upstream):
        if upstream not in self.links:
            self.connect(upstream)

    @rule(upstream=st.integers(0, UPSTREAMS - 1))
    def elect(self, upstream):
        self.epoch += 1
        self.leader = upstream
        for entry in self.open_block():
            self.publish(entry)

    @rule(upstream=st.integers(0, UPSTREAMS - 1), position=st.integers(0, 20))
    def equivocate(self, upstream, position):
        delivered = [d.arrival for d in self.log if isinstance(d, DeliverAction)]
        if delivered and upstream in self.links:
            victim = delivered[-1 - position % len(delivered)]
            lie = arrival(victim.number, victim.index, upstream=upstream, epoch=self.epoch, digest=b"lie")
            self.execute_actions(self.merger.on_flashblock(lie, self.now))

    @rule(ms=st.integers(1, 1500))
    def wait(self, ms):
        self.now += ms / 1000
        wakes_at = self.merger.next_tick_at
        if wakes_at is not None and wakes_at <= self.now:
            self.execute_actions(self.merger.tick(self.now))

    @invariant()
    def the_subscriber_sees_every_index_once_in_order_or_an_announced_gap(self):
        position = {entry[:2]: i for i, entry in enumerate(self.committed)}
        previous = None
        announced = []
        epoch = 0
        for action in self.log:
            if isinstance(action, AnnounceGapAction):
                announced.append((action.number, action.index_from))
                continue
            key = action.arrival.key
            assert action.arrival.epoch >= epoch
            epoch = action.arrival.epoch
            assert action.arrival.digest == b"digest %d.%d" % key
            if previous is not None:
                assert key > previous
                if position[key] != position[previous] + 1:
                    assert announced, f"silent gap {previous} -> {key}"
                assert all(previous < gap < key for gap in announced)
            previous = key
            announced = []
        assert not announced, "an announcement must be followed by a delivery"

    def teardown(self):
        for upstream in list(self.links):
            self.disconnect(upstream)
        self.now += 10
        self.execute_actions(self.merger.tick(self.now))
        for upstream in range(UPSTREAMS):
            self.connect(upstream)
        self.elect(0)
        for upstream in range(UPSTREAMS):
            self.deliver_from_link(upstream, len(self.links[upstream]))
        while self.replays:
            self.deliver_replay(1000)
        self.now += 10
        self.execute_actions(self.merger.tick(self.now))
        self.the_subscriber_sees_every_index_once_in_order_or_an_announced_gap()
        if self.committed:
            assert self.merger.last is not None
            assert self.merger.last.key == self.committed[-1][:2], "all commits are eventually delivered"


test_upstreams_model = state_machine_test(UpstreamsModel, examples=60, steps=40)


class TestRewind:
    def test_heights_repeat_after_rewind_and_duplicate_rewind_is_ignored(self):
        merger = new_merger(2)
        feed(merger, *(arrival(n, i) for n in (7, 8, 9) for i in range(3)))
        rewind = RewindFrame(2, 7, block_hash(7, 2), 1, "why")
        assert merger.on_rewind(rewind, 0.0) == [RewindAction(rewind)]
        assert merger.on_rewind(rewind, 0.0) == []
        merger.check()
        assert merger.next_position == (7, 3)
        assert feed(merger, arrival(9, 2, digest=b"late")) == [], "its epoch is stale"
        again = [arrival(8, i, epoch=2, payload=b"another", digest=b"new %d" % i) for i in range(3)]
        assert feed(merger, arrival(7, 2, epoch=2), *again) == [(8, 0), (8, 1), (8, 2)]

    def test_resuming_reader_gets_the_blocks_that_survived_replayed_rewinds(self):
        merger = StreamMerger(start=(6, 0))
        merger.on_upstream_up(0, True)
        merger.on_rewind(RewindFrame(2, 6, block_hash(6, 2), 1, "why"), 0.0)
        merger.on_rewind(RewindFrame(3, 7, block_hash(7, 2), 2, "why"), 0.0)
        assert feed(merger, *(arrival(6, i) for i in range(3))) == [(6, 0), (6, 1), (6, 2)]
        assert feed(merger, arrival(7, 0)) == [], "rewound"
        assert feed(merger, *(arrival(7, i, epoch=2) for i in range(3))) == [(7, 0), (7, 1), (7, 2)]
        assert feed(merger, arrival(8, 0, epoch=2)) == [], "rewound"
        assert feed(merger, arrival(8, 0, epoch=3)) == [(8, 0)]

    def test_rewind_beyond_window_resumes_with_next_block(self):
        merger = new_merger(window_blocks=1)
        feed(merger, *(arrival(n, i) for n in (7, 8, 9) for i in range(3)))
        merger.on_rewind(RewindFrame(2, 3, b"", 1, "why"), 0.0)
        merger.check()
        assert feed(merger, arrival(4, 0, epoch=2)) == [(4, 0)]

    def test_keeps_newer_epoch_flashblocks_received_before_rewind(self):
        merger = new_merger()
        feed(merger, *(arrival(7, i) for i in range(3)), arrival(8, 0))
        feed(merger, arrival(8, 2, epoch=3))
        merger.on_rewind(RewindFrame(2, 7, block_hash(7, 2), 1, "why"), 0.0)
        merger.check()
        assert merger.gap_open

    @pytest.mark.parametrize("epoch", [1, None])
    def test_discarded_flashblocks_behind_a_gap_are_never_delivered(self, epoch):
        merger = new_merger()
        feed(merger, *(arrival(*key, epoch=epoch) for key in [(7, 0), (8, 0), (7, 2), (7, 3), (8, 1)]))
        merger.on_rewind(RewindFrame(2, 7, block_hash(7, 3), 1, "why"), 0.0)
        assert feed(merger, arrival(7, 1, epoch=epoch)) == [(7, 1), (7, 2), (7, 3)]
        assert merger.tick(60.0) == []

    def test_gap_that_outlasts_a_rewind_is_requested_again(self):
        merger = new_merger()
        feed(merger, arrival(7, 0), arrival(7, 2))
        assert summarize(merger.on_rewind(RewindFrame(2, 7, block_hash(7, 2), 1, "why"), 0.9)) == [("ask", 0, (7, 1))]

    def test_rewind_fences_the_old_leader_also_in_the_target_block(self):
        merger = new_merger()
        feed(merger, *(arrival(7, i) for i in range(3)), arrival(8, 0))
        merger.on_rewind(RewindFrame(2, 7, block_hash(7, 2), 1, "why"), 0.0)
        assert feed(merger, arrival(7, 3)) == []

    @pytest.mark.parametrize(
        ("key", "previous", "gaps"),
        [
            ((8, 1), None, [(8, 0, 0)]),
            ((9, 0), (7, 2), []),
            ((9, 0), (8, 2), [(8, 0, 0)]),
            ((9, 1), (7, 2), [(8, 0, 0), (9, 0, 0)]),
        ],
    )
    def test_stream_continues_after_the_target_of_a_rewind_below_its_start(self, key, previous, gaps):
        merger = StreamMerger(start=(9, 1))
        feed(merger, arrival(9, 1))
        merger.on_rewind(RewindFrame(2, 7, block_hash(7, 2), 1, "why"), 0.0)
        rebuilt = replace(arrival(*key, epoch=2), previous=previous)
        assert feed(merger, rebuilt) == [*(("gap", *gap) for gap in gaps), key]

    def test_head_is_announced_once_and_never_from_a_discarded_chain(self):
        merger = new_merger()
        head = SealedFrame(8, block_hash(8, 2), 1)
        assert [merger.on_head(head), merger.on_head(head)] == [[AnnounceHeadAction(head)], []]
        merger.on_rewind(RewindFrame(2, 7, block_hash(7, 2), 1, "why"), 0.0)
        assert merger.on_head(SealedFrame(9, block_hash(9, 2), 1)) == []


@pytest.mark.parametrize("field", ["payload_id", "block_hash", "digest"])
def test_buffered_flashblock_is_not_replaced_by_one_that_differs_in_any_field(field):
    merger = new_merger()
    feed(merger, arrival(7, 1), replace(arrival(7, 1), **{field: b"other"}))
    assert merger.on_flashblock(arrival(7, 0), 0.0) == [DeliverAction(arrival(7, 0)), DeliverAction(arrival(7, 1))]
    assert merger.counters.equivocations == 1


def test_buffered_flashblocks_of_another_payload_do_not_continue_the_block():
    merger = new_merger()
    feed(merger, arrival(7, 1, payload=b"other"), arrival(7, 2, payload=b"other"))
    assert feed(merger, arrival(7, 0)) == [(7, 0)]
    assert not merger.gap_open


def test_another_payload_does_not_take_a_position_behind_a_gap():
    merger = new_merger()
    feed(merger, arrival(7, 0), arrival(7, 2), arrival(7, 3, payload=b"other"), arrival(7, 3))
    assert feed(merger, arrival(7, 1)) == [(7, 1), (7, 2), (7, 3)]


def test_replay_of_an_older_epoch_counts_only_inside_the_gap():
    merger = new_merger(2)
    feed(merger, arrival(7, 0, epoch=2), arrival(7, 2, epoch=2), arrival(7, 3, replay=True))
    assert feed(merger, arrival(7, 1, replay=True)) == [(7, 1), (7, 2)]


@pytest.mark.parametrize("is_filled", [False, True])
def test_second_gap_gets_its_own_replay_and_timeout(is_filled):
    merger = new_merger()
    feed(merger, arrival(7, 0), arrival(7, 2), arrival(7, 4))
    actions = merger.on_flashblock(arrival(7, 1), 1.0) if is_filled else merger.tick(1.0)
    assert summarize(actions)[1:] == [(7, 2), ("ask", 0, (7, 3))]
    assert summarize(merger.tick(2.0)) == [("gap", 7, 3, 3), (7, 4)]


def test_replay_is_not_requested_from_a_disconnected_upstream():
    merger = new_merger(3)
    feed(merger, arrival(7, 0), arrival(7, 2), arrival(7, 3, upstream=1))
    assert summarize(merger.on_upstream_down(1, 0.5)) == [("ask", 2, (7, 1))]


@pytest.mark.parametrize(
    ("number", "previous", "gap"),
    [(8, (7, 0), (7, 1, 1)), (8, (7, 5), (7, 1, 5)), (9, (7, 9), (7, 1, 9)), (9, (8, 2), (8, 0, 0))],
)
def test_announced_gap_follows_from_the_named_predecessor(number, previous, gap):
    merger = new_merger(resumable=False)
    feed(merger, arrival(7, 0))
    assert feed(merger, replace(arrival(number, 0), previous=previous)) == [("gap", *gap), (number, 0)]


def test_upstreams_with_and_without_epochs_and_parent_hashes_form_one_stream():
    merger = new_merger()
    assert feed(merger, arrival(7, 0), arrival(8, 0, epoch=None, parent=b""), arrival(8, 1)) == [(7, 0), (8, 0), (8, 1)]


def test_progress_of_a_replay_restarts_the_timeouts_of_its_gap():
    merger = new_merger(upstreams=2)
    feed(merger, arrival(7, 0), arrival(8, 0))
    assert merger.on_replay_progress(0, 0.15) == []
    assert merger.next_tick_at == pytest.approx(0.35)
    assert merger.on_replay_progress(1, 0.3) == [], "this upstream was not asked"
    assert merger.tick(0.36) == [RequestReplayAction(1, (7, 1))]
    assert merger.next_tick_at == pytest.approx(1.15)


def test_replay_that_has_passed_a_gap_does_not_prolong_it():
    merger = new_merger(upstreams=2)
    feed(merger, arrival(7, 0), arrival(7, 2), arrival(7, 2, replay=True))
    merger.on_replay_progress(0, 0.9)
    assert merger.next_tick_at == pytest.approx(1.0)
