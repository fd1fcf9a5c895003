"""Tests for the rotation of log and span files."""

import errno
import os

import pytest

from flashblocks.tracing.rotating_file import RotatingFile


def test_restarted_writers_continue_and_rotate_the_same_files(tmp_path):
    for number in range(7):
        RotatingFile(tmp_path / "log", 4, 2).append(b"%d\n" % number)
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"log": "6\n", "log.1": "4\n5\n"}


def test_a_deleted_file_is_created_again(tmp_path):
    file = RotatingFile(tmp_path / "log", 100, 2)
    file.append(b"deleted\n")
    (tmp_path / "log").unlink()
    file.append(b"kept\n")
    assert (tmp_path / "log").read_text() == "kept\n"


def test_a_full_disk_leaves_no_unfinished_line(tmp_path, monkeypatch):
    def write_part(descriptor, data):
        os.write(descriptor, data[:2])
        raise OSError(errno.ENOSPC, "full")

    file = RotatingFile(tmp_path / "log", 100, 2)
    file.append(b"first\n")
    with monkeypatch.context() as patch:
        patch.setattr("flashblocks.tracing.rotating_file.write_all", write_part)
        with pytest.raises(OSError, match="full"):
            file.append(b"lost\n")
    file.append(b"last\n")
    assert (tmp_path / "log").read_text() == "first\nlast\n"
