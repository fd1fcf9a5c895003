"""`status` does not wait for a disk that hangs."""

import os

import pytest

from flashblocks.cli.disk_guard import DiskGuard


def test_returns_the_result_or_raises_the_error(tmp_path):
    (tmp_path / "file").write_text("content")
    guard = DiskGuard(60)
    assert guard.call((tmp_path / "file").read_text, str) == "content"
    with pytest.raises(FileNotFoundError):
        guard.call((tmp_path / "missing").read_text, str)
    assert not guard.has_timed_out


def test_falls_back_from_the_first_hang_on(tmp_path):
    os.mkfifo(tmp_path / "hangs")
    guard = DiskGuard(0.01)
    assert guard.call((tmp_path / "hangs").read_text, lambda: "fallback") == "fallback"
    assert guard.call((tmp_path / "second").touch, lambda: "fallback") == "fallback"
    assert guard.has_timed_out
    assert not (tmp_path / "second").exists()
    os.wait()
