"""Tests of snapshots: written in the background, transferred in chunks, and loaded only if intact."""

import os
import threading

import pytest

from flashblocks.raft import snapshot_format, snapshots
from flashblocks.raft.journal import JournalDamaged
from flashblocks.raft.snapshots import FAILED, IDLE, WRITING, WRITTEN, SnapshotStore
from flashblocks.replicated_state.state_machine import Claim
from tests.raft.scripted_member import snapshot_up_to
from tests.raft.snapshot_stores import LAST, PREVIOUS, Clock, encoder_of, machine_with_blocks, store_in, write
from tests.support.power_loss import power_loss_at_exit


def test_one_thread_writes_every_snapshot_even_after_an_unexpected_error(tmp_path, monkeypatch):
    threads = []

    def parts(state):
        threads.append(threading.current_thread())
        if len(threads) == 1:
            raise MemoryError
        yield b"state"

    monkeypatch.setattr(snapshot_format, "snapshot_parts", parts)
    monkeypatch.setattr(snapshots, "RETRY_S", 0)
    store = store_in(tmp_path)
    assert (write(store), store.failure) == ((FAILED, None), "snapshot cannot be written: MemoryError()")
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
    assert [size // 1_000_000 for size in sizes] == [1, 2, 3]


@pytest.mark.parametrize("has_another_name", [False, True])
def test_large_snapshot_is_freed_in_steps_once_it_has_been_replaced(tmp_path, monkeypatch, has_another_name):
    sizes, truncate = [], os.ftruncate
    monkeypatch.setattr(
        os, "ftruncate", lambda descriptor, size: (sizes.append(size >> 20), truncate(descriptor, size))
    )
    with (tmp_path / "snapshot").open("wb") as former:
        former.truncate(14 << 20)
    if has_another_name:
        (tmp_path / "backup").hardlink_to(tmp_path / "snapshot")
    store = store_in(tmp_path)
    assert write(store)[0] == WRITTEN
    store.close()
    assert (sizes, store.load().header.last) == ([] if has_another_name else [10, 6, 2], LAST)


def test_writer_pauses_between_its_steps_until_it_is_waited_for(tmp_path, monkeypatch):
    clock, synced = Clock(), threading.Event()

    def sync_slowly(descriptor):
        clock.now += 1000
        synced.set()

    monkeypatch.setattr(os, "fdatasync", sync_slowly)
    monkeypatch.setattr(snapshots, "PAUSE_S_MAX", 1000)
    store = store_in(tmp_path, clock=clock)
    store.serialize()
    assert synced.wait(60) and store.checkSerializing() == (WRITING, None)
    store.wait_for_write()
    assert store.checkSerializing()[0] == WRITTEN
    store.close()


def test_snapshot_is_written_in_background_and_read_back(tmp_path):
    machine = machine_with_blocks()
    store = store_in(tmp_path, machine)
    assert store.load() is None
    assert store.checkSerializing() == (IDLE, None)
    assert write(store) == (WRITTEN, 5)
    assert store.checkSerializing() == (IDLE, None)
    read = store.load()
    assert read is not None
    assert (read.header.last, read.header.previous, read.state) == (LAST, PREVIOUS, machine.state)
    store.close()


def test_state_may_change_while_snapshot_is_written(tmp_path, monkeypatch):
    machine = machine_with_blocks()
    gate = threading.Event()
    store = store_in(tmp_path, machine)
    expected = machine.state
    replace = snapshots.sync_directory
    monkeypatch.setattr(snapshots, "sync_directory", lambda directory: (gate.wait(10), replace(directory)))
    store.serialize()
    machine.apply(Claim(2, "b"))
    assert store.checkSerializing() == (WRITING, None)
    gate.set()
    store.close()
    assert store.checkSerializing()[0] == WRITTEN
    read = store.load()
    assert read is not None
    assert read.state == expected


def test_write_failure_is_reported_once_after_retry_delay(tmp_path):
    clock = Clock()
    store = store_in(tmp_path / "data", clock=clock)
    (tmp_path / "data").rmdir()
    assert write(store) == (WRITING, None)
    assert "cannot be written" in (store.failure or "")
    clock.now += snapshots.RETRY_S
    assert store.checkSerializing() == (FAILED, None)
    assert store.checkSerializing() == (IDLE, None)
    (tmp_path / "data").mkdir()
    assert write(store)[0] == WRITTEN
    assert store.failure is None


def transmit(machine, receiver: SnapshotStore, chunk_bytes=100_000, alter=lambda chunk: chunk) -> bool:
    encoder, is_first = encoder_of(machine), True
    while chunk := encoder.read(chunk_bytes):
        assert not receiver.setTransmissionData((alter(chunk), is_first, False))
        is_first = False
    return receiver.setTransmissionData((b"", False, True))


@pytest.mark.parametrize("chunk_bytes", [1, 7, 31, 32, 33, 100_000])
def test_snapshot_is_transferred_in_chunks_of_any_size(tmp_path, chunk_bytes):
    machine = machine_with_blocks(3, b"payload" * 50)
    receiver = store_in(tmp_path)
    for _ in range(2):
        assert transmit(machine, receiver, chunk_bytes)
        assert receiver.take_received().state == receiver.load().state == machine.state


def test_rejects_snapshot_corrupted_in_transit(tmp_path):
    receiver = store_in(tmp_path)
    assert not transmit(machine_with_blocks(), receiver, alter=lambda chunk: chunk[:-1])
    assert receiver.load() is None
    assert receiver.setTransmissionData((b"middle", False, False)) is False
    assert receiver.setTransmissionData(None) is False


@pytest.mark.parametrize("position", [0, 12, 40, -1, -40])
def test_rejects_corrupted_snapshot_file(tmp_path, position):
    store = store_in(tmp_path)
    write(store)
    data = bytearray((tmp_path / "snapshot").read_bytes())
    data[position] ^= 4
    (tmp_path / "snapshot").write_bytes(data)
    with pytest.raises(JournalDamaged):
        store.load()


def test_received_snapshot_replaces_a_written_one_unless_it_is_earlier(tmp_path):
    def snapshot_at(index):
        return encoder_of(machine_with_blocks(index, b"payload"), (b"", index, 2)).read(1 << 20)

    store = store_in(tmp_path / "receiver")
    write(store)
    for index, blocks in ((8, 3), (9, 9), (11, 11), (10, 11)):
        assert store.setTransmissionData((snapshot_at(index), True, True))
        assert len(store_in(tmp_path / "receiver").load().state.sealed_blocks) == blocks
    store.close()


def test_written_snapshot_survives_a_power_loss_and_no_earlier_one_replaces_it_after_the_restart(tmp_path):
    machine = machine_with_blocks(0)
    earlier = snapshot_up_to(LAST[1] - 1, 2)
    with power_loss_at_exit(tmp_path):
        write(store_in(tmp_path, machine))
    restarted = store_in(tmp_path, machine)
    assert restarted.load().header.last == LAST
    restarted.setTransmissionData((earlier, True, False))
    restarted.setTransmissionData((b"", False, True))
    assert restarted.load().header.last == LAST
    restarted.close()
