"""``flashblocks ray``: the generated command, address detection and the private token."""

import os
import shutil
import socket
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from flashblocks.actors.hosts.ray_watchdog import WatchdogFiles
from flashblocks.cli.host_ray import app
from flashblocks.cli.main import main
from flashblocks.cli.output import CommandError


@pytest.mark.extended
@pytest.mark.skipif(os.geteuid() != 0 or shutil.which("ip") is None, reason="needs root and ip")
def test_local_addresses_are_those_of_ipv4_outside_loopback() -> None:
    code = "from flashblocks.actors.hosts.host_addresses import local_addresses; print(local_addresses())"
    script = 'set -e; ip link set lo up; "$@"; ip address add 10.77.3.11/24 dev lo; "$@"'
    command = ["unshare", "--net", "sh", "-c", script, "sh", sys.executable, "-c", code]
    assert subprocess.check_output(command, text=True).splitlines() == ["[]", "['10.77.3.11']"]


def test_a_dry_run_prints_environment_and_command(capsys: pytest.CaptureFixture[str]) -> None:
    arguments = [
        "start",
        "--head-address",
        "10.0.0.1",
        "--node-address",
        "10.0.0.21",
        "--edge",
        "10.0.0.21",
        "--dry-run",
    ]
    assert app(arguments) == 0
    printed = capsys.readouterr().out
    assert "RAY_AUTH_MODE=token" in printed
    assert "--address=10.0.0.1:6379 --node-ip-address=10.0.0.21" in printed
    assert """'--resources={"edge": 1.0}'""" in printed


def test_launcher_resources_override_host_role(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAY_OVERRIDE_RESOURCES", '{"edge": 1}')
    assert app(["start", "--head-address", "10.0.0.1", "--node-address", "10.0.0.21", "--dry-run"]) == 0
    printed = capsys.readouterr().out
    assert "--resources={}" in printed
    assert """RAY_OVERRIDE_RESOURCES='{"edge": 1}'""" in printed, "it is kept for a restart from another shell"


def test_token_is_created_once_and_private(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / ".ray" / "auth_token"
    monkeypatch.setenv("RAY_AUTH_TOKEN_PATH", str(path))
    assert app(["token"]) == 0
    token = path.read_text()
    assert len(token) == 64
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    path.chmod(0o644)
    assert app(["token"]) == 0
    assert path.read_text() == token
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_start_fails_without_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("RAY_AUTH_TOKEN_PATH", raising=False)
    with pytest.raises(CommandError, match="flashblocks ray token"):
        app(["start", "--head-address", "10.0.0.1", "--node-address", "10.0.0.11"])
    assert not (tmp_path / ".flashblocks").exists()


def test_explains_invalid_options() -> None:
    with pytest.raises(CommandError, match="either --head or --head-address"):
        app(["start", "--node-address", "10.0.0.11", "--dry-run"])
    with pytest.raises(CommandError, match="expected JSON"):
        app(["start", "--head-address", "h", "--node-address", "10.0.0.11", "--resources", "sequencer", "--dry-run"])


def test_stop_fails_while_ray_is_left(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("flashblocks.cli.host_ray.STOPPED_S_MAX", 0)
    monkeypatch.setattr("flashblocks.cli.host_ray.own_address", lambda: "127.0.0.3")
    files = WatchdogFiles("127.0.0.2")
    files.create_root()
    with open(files.try_lock()):
        assert main(["ray", "stop", "--node-address", "127.0.0.2"]) == 1
        assert main(["ray", "stop"]) == 1
        assert "Ray is still running on 127.0.0.2" in capsys.readouterr().err
    assert main(["ray", "stop"]) == 0


@pytest.mark.parametrize(
    ("edge", "resources"),
    [
        ("edge-1", '{"edge": 1.0}'),
        ("10.77.3.11", '{"edge": 1.0}'),  # its second address
        ("alias", '{"edge": 1.0}'),
        ("other, edge-1", '{"edge": 1.0, "edge_hosts": 2.0}'),
        ("other,10.0.0.22,127.0.0.2", '{"sequencer": 1.0}'),
    ],
)
def test_edge_host_is_found_by_any_name_or_address(edge, resources, tmp_path, monkeypatch, capsys) -> None:
    def resolve(name, _):
        if name == "typo":
            raise socket.gaierror("Name or service not known")
        return [(0, 0, 0, "", ({"edge-1": "10.0.0.21", "alias": "127.0.1.1", "other": "10.0.0.22"}.get(name, name), 0))]

    monkeypatch.setattr("flashblocks.cli.host_ray.local_addresses", lambda: ["10.77.3.11"])
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    start = ["start", "--head-address", "10.0.0.1", "--node-address", "10.0.0.21", "--dry-run", "--edge"]
    assert app([*start, edge]) == 0
    assert f"--resources={resources}" in capsys.readouterr().out
    with pytest.raises(CommandError, match="--edge typo: cannot resolve"):
        app([*start, f"{edge},typo"])


def test_head_of_the_launcher_keeps_its_first_token(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("RAY_AUTH_TOKEN_PATH", str(token := tmp_path / "token"))
    monkeypatch.setattr("flashblocks.cli.host_ray._start_watchdog", lambda *_: 0)
    start = ["start", "--head", "--node-address", "10.0.0.1"]
    for text in ("first", "second"):
        token.write_text(text)
        assert app([*start, "--autoscaling-config", "config.yaml"]) == 0
        assert token.read_text() == "first"
    assert "the cluster keeps its Ray token" in capsys.readouterr().err
    token.write_text("replaced by hand")
    assert app(start) == 0
    assert token.read_text() == "replaced by hand"
