"""`status` does not wait for a disk that hangs."""

import json
import os

import pytest

from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, claim_name
from flashblocks.cli.disk_guard import DiskGuard
from flashblocks.cli.main import main
from tests.support.endpoints import write_endpoints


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


@pytest.mark.extended
def test_status_names_a_disk_that_hangs(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv(ROOT_VARIABLE, f"/tmp/fbd{os.getpid()}")
    claim = claim_name("one")
    write_endpoints(claim.directory.endpoints, name="one", data_dir=str(tmp_path), jwt_secret=str(tmp_path / "jwt.hex"))
    for name in ("size.json", "jwt.hex"):
        os.mkfifo(tmp_path / name)
    try:
        assert main(["status", "--json"]) == 3
    finally:
        claim.release()
        claim.directory.remove()
    (warning,) = json.loads(capsys.readouterr().out)["warnings"]
    assert warning.startswith(f"a disk of {tmp_path}")
    os.wait()
