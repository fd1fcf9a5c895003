"""The helper that writes a data directory's files."""

import errno
import os
import stat

import pytest

from flashblocks.wire.durable import make_directory, write_file


@pytest.fixture
def synced(monkeypatch):
    """The paths that were passed to fsync, in order."""
    paths = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: paths.append(os.readlink(f"/proc/self/fd/{descriptor}")))
    return paths


def test_content_is_synced_before_the_rename_and_the_directory_after_it(tmp_path, synced):
    write_file(tmp_path / "chain.json", b"{}")
    assert (tmp_path / "chain.json").read_bytes() == b"{}"
    assert synced[0].startswith(f"{tmp_path}/.chain.json.")
    assert synced[1:] == [str(tmp_path)]


def test_file_that_need_not_be_durable_is_not_synced(tmp_path, synced):
    write_file(tmp_path / "endpoints.json", b"{}", durable=False)
    assert synced == []


def test_private_file_is_readable_only_by_its_owner(tmp_path):
    (tmp_path / "jwt.hex").write_bytes(b"old")
    write_file(tmp_path / "jwt.hex", b"new", private=True)
    assert stat.S_IMODE((tmp_path / "jwt.hex").stat().st_mode) == 0o600


def test_failed_write_keeps_the_old_content_and_leaves_no_other_file(tmp_path, monkeypatch):
    def fail(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    (tmp_path / "size.json").write_bytes(b"old")
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="No space"):
        write_file(tmp_path / "size.json", b"new")
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"size.json": b"old"}


def test_each_new_directory_is_synced_into_its_parent(tmp_path, synced):
    make_directory(tmp_path / "a" / "b")
    make_directory(tmp_path / "a" / "b")
    assert synced == [str(tmp_path), str(tmp_path / "a")]
