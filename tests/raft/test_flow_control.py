"""What a leader sends to a follower that lags, message by message. The `member` fixture describes its log."""

import pytest

from flashblocks.raft.snapshot_format import SnapshotDecoder
from flashblocks.raft.window import MESSAGES_PER_WINDOW, QUEUE_S, WINDOW_BYTES_MAX, WINDOW_BYTES_MIN, Window
from flashblocks.replicated_state.state_machine import Claim, encode_command
from tests.raft.member import next_append

BODY_BYTES = 10_000


def commit_flashblocks(member, count):
    """Commit them with the acknowledgements of `a` alone."""
    for _ in range(count):
        state = member.consensus.state_machine.state
        command = next_append(state, 100, "b", BODY_BYTES) if state.epoch == 100 else Claim(100, "b")
        member.consensus.submit(encode_command(command), lambda result, reason: None)
        member.tick()
        member.acknowledge("a")
        member.tick()
        member.consensus._restorer.snapshots.wait_for_write()


def sent_to_c(member, field):
    return [message[field] for name, message in member.take("append_entries") if name == "c" and message.get(field)]


def indices_sent_to_c(member):
    return [[index for _, index, _ in entries] for entries in sent_to_c(member, "entries")]


def reject(member, next_index):
    member.acknowledge("c", next_index - 1, success=False, reset=True)
    member.tick()


def test_silent_follower_gets_one_window_and_each_entry_once(member):
    member.lead()
    commit_flashblocks(member, 20)
    assert indices_sent_to_c(member) == [[index] for index in range(5, 14)]
    member.acknowledge("c", 10)
    member.tick()
    assert indices_sent_to_c(member) == [[14, 15, 16], [17, 18, 19]]


def test_rejections_of_messages_in_flight_start_one_probe(member):
    member.lead()
    commit_flashblocks(member, 10)
    member.outbox.clear()
    for next_index in 5, 5, 9, 5:
        reject(member, next_index)
    assert indices_sent_to_c(member) == [[5, 6, 7, 8, 9]]
    reject(member, 4)
    assert indices_sent_to_c(member) == [[4, 5, 6, 7, 8, 9]]
    member.acknowledge("c", 9)
    member.tick()
    assert indices_sent_to_c(member) == [[10, 11, 12], [13, 14, 15]]


def test_heartbeat_follows_the_probe(member):
    """PySyncObj would take one that precedes applied entries for a truncation, and log that states have diverged."""
    member.lead()
    commit_flashblocks(member, 10)
    reject(member, 5)
    member.run_until_sent("append_entries")
    assert sent_to_c(member, "prevLogIdx") == [9]


@pytest.fixture
def compacted(make_member):
    """Return a leader whose log begins after all that `c` has."""
    member = make_member(compaction_entries=20, trailing_entries=2)
    member.store(1)
    member.start()
    member.lead()
    commit_flashblocks(member, 30)
    assert member.journal[0][1] > 15 and not sent_to_c(member, "serialized"), "it has not responded yet"
    return member


def acknowledge_chunk(member, **fields):
    member.acknowledge("c", 1, success=False, **fields)
    member.tick()
    return sent_to_c(member, "serialized")


def test_snapshot_is_paced_by_its_acknowledgements_and_outlasts_a_compaction(compacted):
    member = compacted
    state, first_index = member.consensus.state_machine.state, member.journal[0][1]
    reject(member, 2)
    chunks = sent_to_c(member, "serialized")
    assert sum(len(chunk) for chunk, _, _ in chunks) == WINDOW_BYTES_MIN
    assert acknowledge_chunk(member, partial=True) == []
    commit_flashblocks(member, 30)
    assert member.journal[0][1] > first_index
    decoder = SnapshotDecoder("sent")
    for position, (chunk, is_first, is_last) in enumerate(chunks):  # the list grows
        assert (is_first, is_last) == (position == 0, not chunk)
        decoder.feed(chunk)
        if not is_last:
            chunks += acknowledge_chunk(member)
    assert decoder.finish().state == state


def test_snapshot_is_sent_again_if_the_follower_has_not_installed_it(compacted):
    member = compacted
    reject(member, 2)
    unacknowledged = sent_to_c(member, "serialized")
    while unacknowledged:
        unacknowledged = unacknowledged[1:] + acknowledge_chunk(member)
    reject(member, 2)
    assert sent_to_c(member, "serialized")[0][1:] == [True, False]


def transfer(bytes_per_s, round_trip_s, seconds=10.0):
    """Send without end over one link. Return the share of its rate that was used, and the longest wait in its queue."""
    window, acknowledgements = Window(), []
    now = free_at = longest_wait_s = 0.0
    position = 0
    while now < seconds:
        while size := window.next_message_bytes(now):
            position += size
            window.on_sent(position, size, now)
            longest_wait_s = max(longest_wait_s, free_at - now)
            free_at = max(free_at, now) + size / bytes_per_s
            acknowledgements.append((position, free_at + round_trip_s))
        acknowledged, now = acknowledgements.pop(0)
        window.on_acknowledged(acknowledged, now)
    return acknowledged / now / bytes_per_s, longest_wait_s


@pytest.mark.parametrize("round_trip_s", [0.001, 0.08])
@pytest.mark.parametrize("mbit", [3, 25, 300])
def test_window_fills_the_link_but_not_its_queue(mbit, round_trip_s):
    share, longest_wait_s = transfer(mbit * 125_000, round_trip_s)
    assert share > 0.85
    assert longest_wait_s < 2 * WINDOW_BYTES_MIN / (mbit * 125_000) + 2 * (QUEUE_S + round_trip_s)


def test_window_has_a_limit():
    window = Window()
    window.on_sent(1, 10 * WINDOW_BYTES_MAX, 0.0)
    window.on_acknowledged(1, 0.1)
    assert window.next_message_bytes(0.1) == WINDOW_BYTES_MAX // MESSAGES_PER_WINDOW
    assert window.next_message_bytes(1.0) == WINDOW_BYTES_MIN // MESSAGES_PER_WINDOW
