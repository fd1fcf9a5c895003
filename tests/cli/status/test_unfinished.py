"""Unfinished operations, as `up` and `status` find them."""

import pytest

from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.cluster.size import SIZE_FILE, encode_size
from flashblocks.cli.status.unfinished import OperationRecord, find_unfinished
from tests.support.endpoints import make_endpoints


@pytest.fixture
def directory(tmp_path, monkeypatch):
    monkeypatch.setattr("flashblocks.actors.cluster.run_directory.run_root", lambda: tmp_path)
    run = RunDirectory("x")
    run.path.mkdir()
    return run


def record(directory, monkeypatch, command):
    monkeypatch.setattr("sys.argv", ["main.py", *command.split()])
    return OperationRecord(directory, command.split()[0])


def test_operation_is_unfinished_from_its_first_change_until_it_succeeds(directory, tmp_path, monkeypatch):
    endpoints = make_endpoints(data_dir=str(tmp_path))
    interrupted = record(directory, monkeypatch, "scale --proxies 3")
    assert find_unfinished(directory, endpoints) == {}
    interrupted.begin()
    record(directory, monkeypatch, "scale").finish()  # it only shows the size
    assert find_unfinished(directory, endpoints) == {"scale": "flashblocks scale --proxies 3"}
    record(directory, monkeypatch, "scale --proxies 3").finish()
    assert find_unfinished(directory, endpoints) == {}


def test_data_directory_shows_a_scale_and_a_rotation_after_a_restart(directory, tmp_path):
    (tmp_path / SIZE_FILE).write_bytes(encode_size(ClusterOptions(groups=3, joining_groups=2)))
    (tmp_path / "jwt.hex.next").touch()
    assert find_unfinished(directory, make_endpoints(data_dir=str(tmp_path))) == {
        "scale": "flashblocks scale --groups 3 (or --groups 1)",
        "rotate-secrets": "flashblocks rotate-secrets",
    }
