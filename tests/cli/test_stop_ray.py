"""When `down --stop-ray` refuses. tests/hosts/test_upgrade_and_stop.py runs it on hosts."""

import os
from collections.abc import Iterator

import msgspec
import pytest

from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, RunDirectory, running_clusters
from flashblocks.actors.hosts.ray_watchdog import WatchdogConfig, WatchdogFiles
from flashblocks.actors.hosts.start import TeardownResult
from flashblocks.cli.main import main
from tests.actors.hosts.example_spec import cluster_spec


@pytest.fixture(autouse=True)
def two_clusters(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path / "run"))
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr("flashblocks.cli.down.tear_down", lambda *_: TeardownResult(is_still_running=True))
    monkeypatch.setattr("flashblocks.cli.stop_ray.stop_ray", lambda _: pytest.fail("Ray must keep running"))
    for name in ("default", "second"):
        RunDirectory(name).create()
        state = msgspec.structs.replace(cluster_spec().run_state(), name=name)
        RunDirectory(name).state.write_bytes(msgspec.json.encode(state))


@pytest.fixture
def watchdog() -> Iterator[WatchdogFiles]:
    files = WatchdogFiles("127.0.0.1")
    files.create_root()
    lock = files.try_lock()
    yield files
    os.close(lock)


def test_machine_without_ray_is_told_where_to_run_it(capsys) -> None:
    assert main(["down", "--stop-ray"]) == 1
    assert "run: ray exec cluster.yaml 'flashblocks down --stop-ray'" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("role", "options", "reason"),
    [
        ("--address=head", ["--all"], "works only on a head"),
        ("--head", [], "would also end second"),
        ("--head", ["--name", "second"], "would also end default"),
        ("--head", ["--all"], "still running, and nothing was changed"),
    ],
)
def test_ray_is_not_stopped_under_a_running_cluster(role, options, reason, watchdog, capsys) -> None:
    watchdog.config.write_bytes(msgspec.json.encode(WatchdogConfig(command=["ray", "start", role], environment={})))
    assert main(["down", "--stop-ray", *options]) == 1
    assert reason in "".join(capsys.readouterr())
    assert running_clusters().keys() == {"default", "second"}
