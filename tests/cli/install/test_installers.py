"""Tests of the installers, without a network. `.ci/first_use.py` and test_jaeger_command.py run them with one."""

import importlib
import os
import re
import signal
import sys
from pathlib import Path

import pytest

from flashblocks.actors.cluster import jaeger
from flashblocks.cli.install import jaeger as installer
from flashblocks.cli.install import steps
from flashblocks.cli.main import main


@pytest.fixture
def environment(tmp_path, monkeypatch):
    """Return the program directory of an empty environment, in which downloads succeed."""
    directory = tmp_path / "bin"
    directory.mkdir()

    def unpack(_, __, variables):
        binary = Path(variables["TMPDIR"], "prefix", "bin", jaeger.JAEGER_V1)
        binary.parent.mkdir(parents=True, exist_ok=True)
        binary.write_text(f"#!/bin/sh\necho {jaeger.JAEGER_V1}\n")
        binary.chmod(0o700)

    monkeypatch.setenv("PATH", str(tmp_path / "path"))
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setattr("platform.machine", lambda: installer.MACHINE)
    monkeypatch.setattr(installer, "run_step", unpack)
    monkeypatch.setattr(jaeger, "INSTALLED_JAEGER", directory / jaeger.JAEGER_V1)
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGHUP)}
    yield directory
    for number, handler in handlers.items():
        signal.signal(number, handler)


def install():
    """Return the exit status of `flashblocks jaeger install`."""
    try:
        return main(["jaeger", "install"])
    except SystemExit as exited:
        return exited.code


def test_jaeger_is_installed_once_where_up_finds_it(environment, capsys):
    for _ in range(2):
        (environment / installer.STAGING_NAME).mkdir()  # left by an installation that was killed
        assert install() == 0
    output = capsys.readouterr().out
    assert output.count("installing Jaeger") == output.count("put v2 on the PATH") == 1
    assert list(environment.iterdir()) == [Path(jaeger.find_jaeger("jaeger")[0])]


def test_jaeger_goes_to_the_home_directory_if_the_environment_is_read_only(environment, tmp_path, monkeypatch):
    access = os.access
    monkeypatch.setattr(os, "access", lambda path, mode: path != environment and access(path, mode))  # root may write
    assert install() == 0
    assert list(environment.iterdir()) == []
    assert jaeger.find_jaeger("jaeger") == (f"{tmp_path}/home/.local/share/flashblocks/jaeger-all-in-one", 1)


@pytest.mark.parametrize(("help_text", "version"), [("Jaeger backend v2", 2), ("another program", 1)])
def test_a_jaeger_on_the_path_is_used_if_it_works(environment, tmp_path, help_text, version):
    program = tmp_path / "path" / "jaeger"
    program.parent.mkdir()
    program.write_text(f"#!/bin/sh\necho {help_text}\n")
    program.chmod(0o700)
    assert install() == 0
    assert jaeger.find_jaeger("jaeger")[1] == version
    assert any(environment.iterdir()) == (version == 1)


@pytest.mark.parametrize(
    ("error", "status", "advice"),
    [
        (steps.StepFailed("no route"), 1, "no route.*Connect to the network.*/download/"),
        (OSError(28, "No space left on device"), 1, "No space left.*/download/"),
        (KeyboardInterrupt(), 130, "repeat the command"),
    ],
)
def test_an_unfinished_download_leaves_nothing(environment, monkeypatch, capsys, error, status, advice):
    unpack = installer.run_step

    def fail(*arguments):
        unpack(*arguments)
        raise error

    monkeypatch.setattr(installer, "run_step", fail)
    assert install() == status
    assert re.search(advice, capsys.readouterr().err, re.DOTALL)
    assert list(environment.iterdir()) == []


def test_arm_gets_the_download_page(environment, monkeypatch, capsys):
    monkeypatch.setattr("platform.machine", lambda: "aarch64")
    assert install() == 1
    assert re.search("aarch64.*/download/", capsys.readouterr().err)


def test_a_step_shows_its_progress_and_raises_its_errors(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(steps, "PROGRESS_INTERVAL_S", 0.01)

    def describe(output):
        (tmp_path / output).touch()
        return output

    script = f"printf seen; until [ -e {tmp_path}/seen ]; do sleep 0.01; done; echo broken >&2; exit 1"
    with pytest.raises(steps.StepFailed, match=r"^broken$"):
        steps.run_step(["sh", "-c", script], describe)
    assert " s  seen\n" in capsys.readouterr().out


def test_a_half_installed_package_is_installed_again_and_counted(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "scripts")
    packages = importlib.import_module("install_packages")
    for name in ("done", "half"):
        (tmp_path / f"{name}.dist-info").mkdir()
    (tmp_path / "done.dist-info" / "INSTALLER").touch()
    shown = []

    def pip(_, describe, __):
        shown.append(describe("Collecting half==1\nCollecting new==2\n"))
        (tmp_path / "half.dist-info").mkdir()
        (tmp_path / "half.dist-info" / "INSTALLER").touch()
        shown.append(describe("Installing collected packages: half, new\n"))

    monkeypatch.setattr(packages, "SITE_PACKAGES", tmp_path)
    monkeypatch.setattr(packages, "run_step", pip)
    monkeypatch.setattr(sys, "argv", ["", "requirements.lock"])
    packages.install()
    assert shown == ["downloading package 2, new", "installed 1 of 2 packages"]
    assert (tmp_path / "done.dist-info").exists()
