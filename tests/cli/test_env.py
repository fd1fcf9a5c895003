"""``flashblocks env``: the variables that it prints, and their effect on later commands in the same shell."""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from flashblocks.actors.cluster import ray_environment
from flashblocks.actors.cluster.ray_actor import WAKE_PIPE, create_wake_pipe
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, RunDirectory, claim_name
from flashblocks.actors.local.ray_access import LOCAL_VARIABLES
from flashblocks.actors.local.start import write_state
from flashblocks.cli.main import main
from tests.support.endpoints import write_endpoints

TOKEN = "5ec2e7"


@pytest.fixture(autouse=True)
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[RunDirectory]:
    """The run directory of a single-machine cluster, under a root with a space in its short path."""
    monkeypatch.setenv(ROOT_VARIABLE, f"/tmp/fb e{os.getpid()}")
    for name in (*LOCAL_VARIABLES, "RAY_AUTH_TOKEN"):
        monkeypatch.delenv(name, raising=False)
    claim = claim_name("default")
    directory = claim.directory
    write_state(claim, directory.temporary_data, True, ())
    directory.pid_dir.mkdir()
    create_wake_pipe(directory.pid_dir)
    (directory.path / ray_environment.TOKEN_FILE).write_text(TOKEN)
    write_endpoints(directory.endpoints, ray={"address": "127.0.0.1:40001"})
    yield directory
    claim.release()
    directory.remove()


def export_variables(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    assert main(["env", "--json"]) == 0
    variables: dict[str, str] = json.loads(capsys.readouterr().out)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    return variables


def test_output_sets_up_a_shell_and_wakes_the_actors(cluster: RunDirectory, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["env"]) == 0
    script = capsys.readouterr().out
    assert TOKEN not in script
    show = 'echo $RAY_ADDRESS $RAY_AUTH_MODE ${RAY_AUTH_TOKEN-unset} $(cat "$RAY_AUTH_TOKEN_PATH")'
    done = subprocess.run(["sh", "-c", f"RAY_AUTH_TOKEN=old; {script} {show}"], capture_output=True, check=True)
    assert done.stdout.decode().split() == ["127.0.0.1:40001", "token", "unset", TOKEN]
    assert not (cluster.pid_dir / WAKE_PIPE).exists()


@pytest.mark.parametrize("dashboard", [None, "http://127.0.0.1:8265"])
def test_says_when_ray_list_needs_the_dashboard(cluster, capsys, dashboard) -> None:
    write_endpoints(cluster.endpoints, ray={"address": "127.0.0.1:40001", "dashboard": dashboard})
    assert main(["env"]) == 0
    assert ("flashblocks up --dashboard" in capsys.readouterr().err) == (dashboard is None)


def test_later_commands_do_not_use_the_private_clusters_token(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    export_variables(capsys, monkeypatch)
    monkeypatch.setenv("HOME", str(tmp_path))
    assert main(["ray", "token"]) == 0
    assert (tmp_path / ".ray" / "auth_token").exists()
    assert "RAY_ADDRESS" not in os.environ


def test_multi_host_cluster_keeps_the_users_token_file(
    cluster: RunDirectory, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    state = cluster.read_state()
    assert state is not None
    cluster.state.write_bytes(msgspec.json.encode(msgspec.structs.replace(state, ray_address="192.0.2.10:6379")))
    monkeypatch.setenv("RAY_AUTH_TOKEN_PATH", "/etc/ray/token")
    variables = export_variables(capsys, monkeypatch)
    assert variables["RAY_ADDRESS"] == "192.0.2.10:6379"
    assert variables["RAY_NAMESPACE"] == "flashblocks"
    assert variables["RAY_AUTH_TOKEN_PATH"] == "/etc/ray/token"
    assert "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER" not in variables


def test_starting_cluster_is_reported(cluster: RunDirectory, capsys: pytest.CaptureFixture[str]) -> None:
    cluster.endpoints.unlink()
    assert main(["env"]) == 1
    output = capsys.readouterr()
    assert (output.out, "still starting" in output.err) == ("", True)


def test_dashboard_without_its_packages_says_how_to_install_them(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ray_environment, "DASHBOARD_MODULES", ("package_that_is_not_installed",))
    assert main(["up", "--name", "second", "--dashboard"]) == 1
    assert "pip install 'ray[default]==" in capsys.readouterr().err
