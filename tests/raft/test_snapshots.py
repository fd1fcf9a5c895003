"""Tests of snapshots: written in the background, transferred in chunks, and loaded only if intact."""

import os
import threading
from types import SimpleNamespace

import pytest

from flashblocks.raft import snapshots
from flashblocks.raft.journal import Journal, JournalDamaged
from flashblocks.raft.snapshots import FAILED, IDLE, WRITING, WRITTEN, SnapshotStore, first_index_to_keep
from flashblocks.replicated_state.state import read_snapshot
from flashblocks.replicated_state.state_machine import Claim
from tests.power_loss import power_loss_at_exit
from tests.raft.scripted_member import snapshot_up_to
from tests.raft.snapshot_stores import LAST, PREVIOUS, Clock, machine_with_blocks, store_in, write


def test_one_thread_writes_every_snapshot_even_after_an_unexpected_error(tmp_path, monkeypatch):
    threads = []

    def parts(state):
        threads.append(threading.current_thread())
        if len(threads) == 1:
            raise MemoryError
        return [b"state"]

    monkeypatch.setattr(snapshots, "snapshot_parts", parts)
    monkeypatch.setattr(snapshots, "RETRY_S", 0)
    store = store_in(tmp_path)
    assert (write(store), store.failure) == ((FAILED, 5), "snapshot cannot be written: MemoryError()")
    assert (write(store), store.failure) == ((WRITTEN, 5), None)
    store.close()
    assert threads[0] is threads[1]
    assert not threads[0].is_alive()


def test_large_snapshot_is_synced_in_steps(tmp_path, monkeypatch):
    sizes = []
    monkeypatch.setattr(snapshots, "SYNC_BYTES", 1_000_000)
    monkeypatch.setattr(os, "fdatasync", lambda descriptor: sizes.append(os.fstat(descriptor).st_size))
    store = store_in(tmp_path, machine_with_blocks(5, bytes(700_000)))
    write(store)
    store.close()
    assert [size // 700_000 for size in sizes] == [2, 3, 5]


def test_snapshot_is_written_in_background_and_read_back(tmp_path):
    machine = machine_with_blocks()
    store = store_in(tmp_path, machine)
    assert store.load() is None
    assert store.checkSerializing() == (IDLE, None)
    expected = machine.snapshot()
    assert write(store) == (WRITTEN, 5)
    assert store.checkSerializing() == (IDLE, None)
    read = store.load()
    assert read is not None
    assert (read.header.last, read.header.previous, read.state_bytes) == (LAST, PREVIOUS, expected)
    store.close()


def test_state_may_change_while_snapshot_is_written(tmp_path, monkeypatch):
    machine = machine_with_blocks()
    gate = threading.Event()
    store = store_in(tmp_path, machine)
    expected = machine.snapshot()
    replace = snapshots.sync_directory
    monkeypatch.setattr(snapshots, "sync_directory", lambda directory: (gate.wait(10), replace(directory)))
    store.serialize((None, LAST, PREVIOUS, None), 8)
    machine.apply(Claim(2, "b"))
    assert store.checkSerializing() == (WRITING, 5)
    assert store.getTransmissionData(SimpleNamespace(id="b")) is None
    gate.set()
    store.close()
    assert store.checkSerializing()[0] == WRITTEN
    read = store.load()
    assert read is not None
    assert read.state_bytes == expected


def test_write_failure_is_reported_once_after_retry_delay(tmp_path):
    clock = Clock()
    store = store_in(tmp_path / "data", clock=clock)
    (tmp_path / "data").rmdir()
    assert write(store) == (WRITING, 5)
    assert "cannot be written" in (store.failure or "")
    clock.now += snapshots.RETRY_S
    assert store.checkSerializing() == (FAILED, 5)
    assert store.checkSerializing() == (IDLE, None)
    (tmp_path / "data").mkdir()
    assert write(store)[0] == WRITTEN
    assert store.failure is None


def transmit(sender: SnapshotStore, receiver: SnapshotStore, alter=lambda chunk: chunk) -> bool:
    node = SimpleNamespace(id="b")
    done = False
    for _ in range(100):
        data = sender.getTransmissionData(node)
        assert data is not None
        done = receiver.setTransmissionData((alter(data[0]), data[1], data[2]))
        if data[2]:
            break
    return done


def test_snapshot_is_transferred_in_chunks(tmp_path):
    sender = store_in(tmp_path / "a")
    receiver = store_in(tmp_path / "b")
    write(sender)
    assert transmit(sender, receiver)
    assert receiver.load() == sender.load()
    assert transmit(sender, receiver)


def test_rejects_snapshot_corrupted_in_transit(tmp_path):
    sender = store_in(tmp_path / "a")
    receiver = store_in(tmp_path / "b")
    write(sender)
    assert not transmit(sender, receiver, alter=lambda chunk: chunk[:-1])
    assert receiver.load() is None
    assert receiver.setTransmissionData((b"middle", False, False)) is False
    assert receiver.setTransmissionData(None) is False


def test_sends_no_chunk_while_link_is_backlogged(tmp_path):
    waiting = {"b": snapshots.LINK_BACKLOG_BYTES_MAX + 1}
    store = store_in(tmp_path, backlog=lambda node: waiting[node])
    write(store)
    assert store.getTransmissionData(SimpleNamespace(id="b")) is None
    waiting["b"] = 0
    chunk = store.getTransmissionData(SimpleNamespace(id="b"))
    assert chunk is not None
    assert chunk[1:] == (True, False)
    store.close()


@pytest.mark.parametrize("position", [0, 12, 40, -1, -40])
def test_rejects_corrupted_snapshot_file(tmp_path, position):
    store = store_in(tmp_path)
    write(store)
    data = bytearray((tmp_path / "snapshot").read_bytes())
    data[position] ^= 4
    (tmp_path / "snapshot").write_bytes(data)
    with pytest.raises(JournalDamaged):
        store.load()


def test_retained_log_tail_is_bounded_in_entries_and_bytes(tmp_path):
    log = Journal(tmp_path, 1_000_000, 1)
    for index in range(11, 111):
        log.add(bytes(1000), index, 1)
    assert first_index_to_keep(log, applied_index=100, entries_max=20, bytes_max=10**9) == 80
    assert first_index_to_keep(log, applied_index=100, entries_max=20, bytes_max=5_500) == 95
    assert first_index_to_keep(log, applied_index=100, entries_max=2000, bytes_max=10**9) == 11
    log._destroy()


def test_received_snapshot_replaces_a_written_one_unless_it_is_earlier(tmp_path):
    def snapshot_at(index):
        sender = store_in(tmp_path / "sender", machine_with_blocks(index, b"payload"))
        sender.serialize((None, (b"", index, 2), (b"", index - 1, 2), None), 0)
        sender.close()
        return (tmp_path / "sender" / "snapshot").read_bytes()

    store = store_in(tmp_path / "receiver")
    write(store)
    for index, blocks in ((8, 3), (9, 9), (11, 11), (10, 11)):
        assert store.setTransmissionData((snapshot_at(index), True, True))
        assert len(read_snapshot(store_in(tmp_path / "receiver").load().state_bytes).sealed_blocks) == blocks
    store.close()


def test_written_snapshot_survives_a_power_loss_and_no_earlier_one_replaces_it_after_the_restart(tmp_path):
    machine = machine_with_blocks(0)
    earlier = snapshot_up_to(tmp_path, LAST[1] - 1, 2)
    with power_loss_at_exit(tmp_path):
        write(store_in(tmp_path, machine))
    restarted = store_in(tmp_path, machine)
    assert restarted.load().header.last == LAST
    restarted.setTransmissionData((earlier, True, False))
    restarted.setTransmissionData((b"", False, True))
    assert restarted.load().header.last == LAST
    restarted.close()
