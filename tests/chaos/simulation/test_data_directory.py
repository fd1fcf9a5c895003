"""What a simulated disk keeps through a kill and through a power loss."""

import os

import pytest

from flashblocks.actors.outbox.journal import OutboxJournal
from flashblocks.chaos.simulation.data_directory import SECTOR_BYTES, DataDirectory


@pytest.fixture
def disk(tmp_path):
    directory = DataDirectory(tmp_path)
    yield directory
    directory.close()


def sync(disk, path):
    descriptor = os.open(path, os.O_RDONLY)
    disk.sync(descriptor)
    os.close(descriptor)


def write_durably(disk, name, content):
    (disk.path / name).write_bytes(content)
    sync(disk, disk.path / name)
    sync(disk, disk.path)


def files(disk):
    return {path.name: path.read_bytes() for path in disk.path.iterdir()}


def test_kill_keeps_what_was_written_and_nothing_that_cleanup_code_writes(disk):
    journal = OutboxJournal(disk.path / "outbox")
    journal.add(1.0, b"before")
    with disk.killing(object()):
        journal.add(2.0, b"after")
    journal.close()
    reopened = OutboxJournal(disk.path / "outbox")
    assert [raw for _, raw in reopened.load()] == [b"before"]
    reopened.close()


@pytest.mark.parametrize("keeps_directory", [False, True])
def test_synced_file_survives_a_power_loss_although_cleanup_code_has_replaced_it(disk, keeps_directory):
    write_durably(disk, "snapshot", b"old")
    with disk.killing(object()):
        (disk.path / "snapshot.new").write_bytes(b"new")
        (disk.path / "snapshot.new").replace(disk.path / "snapshot")
    disk.lose_power(iter([keeps_directory, False]).__next__)
    assert files(disk) == {"snapshot": b"old"}


def test_power_loss_undoes_unsynced_writes_creations_and_deletions(disk):
    write_durably(disk, "log", b"synced")
    write_durably(disk, "old", b"old")
    (disk.path / "log").write_bytes(b"synced, and more")
    (disk.path / "old").unlink()
    (disk.path / "new").write_bytes(b"new")
    sync(disk, disk.path / "new")  # but not its directory
    disk.lose_power(lambda: False)
    assert files(disk) == {"log": b"synced", "old": b"old"}


def test_renamed_file_is_empty_if_only_its_directory_was_synced(disk):
    write_durably(disk, "vote", b"term 1")
    (disk.path / "vote.tmp").write_bytes(b"term 2")
    (disk.path / "vote.tmp").replace(disk.path / "vote")
    sync(disk, disk.path)
    disk.lose_power(lambda: False)
    assert files(disk) == {"vote": b""}


def test_power_loss_can_tear_a_write(disk):
    write_durably(disk, "log", b"a" * 2 * SECTOR_BYTES)
    (disk.path / "log").write_bytes(b"b" * 5 * SECTOR_BYTES)
    disk.lose_power(iter([True, False, True, True, False]).__next__)  # the directory, then four sectors
    assert files(disk) == {"log": b"a" * SECTOR_BYTES + b"b" * 2 * SECTOR_BYTES}


def test_what_survives_one_power_loss_survives_the_next(disk):
    (disk.path / "log").write_bytes(b"lucky")
    disk.lose_power(lambda: True)
    disk.lose_power(lambda: False)
    assert files(disk) == {"log": b"lucky"}
