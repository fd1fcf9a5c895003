"""Tests of the Makefile's installers, without a network. `.ci/first_use.py` runs them with one."""

import importlib
import sys
from pathlib import Path

import pytest

from flashblocks.actors.cluster import jaeger


@pytest.fixture
def load(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "scripts")
    return importlib.import_module


@pytest.fixture
def installer(load, tmp_path, monkeypatch):
    """Return install_jaeger.py for an empty environment in `tmp_path`, with downloads that succeed."""
    module = load("install_jaeger")

    def unpack(*_):
        binary = module.STAGING / "prefix" / "bin" / jaeger.JAEGER_V1
        binary.parent.mkdir(parents=True, exist_ok=True)
        binary.write_text(f"#!/bin/sh\necho {jaeger.JAEGER_V1}\n")
        binary.chmod(0o700)

    monkeypatch.setenv("PATH", str(tmp_path / "path"))
    monkeypatch.setattr("platform.machine", lambda: module.MACHINE)
    monkeypatch.setattr(module, "STAGING", tmp_path / "staging")
    monkeypatch.setattr(module, "run_step", unpack)
    for each in (module, jaeger):
        monkeypatch.setattr(each, "INSTALLED_JAEGER", tmp_path / jaeger.JAEGER_V1)
    return module


def test_jaeger_is_installed_once_where_up_finds_it(installer, tmp_path, capsys):
    installer.STAGING.mkdir()  # left by an installation that was killed
    installer.install()
    installer.install()
    assert capsys.readouterr().out.count("installing Jaeger") == 1
    assert list(tmp_path.iterdir()) == [Path(jaeger.find_jaeger("jaeger")[0])]


@pytest.mark.parametrize(("help_text", "version"), [("Jaeger backend v2", 2), ("another program", 1)])
def test_a_jaeger_on_the_path_is_used_if_it_works(installer, tmp_path, help_text, version):
    program = tmp_path / "path" / "jaeger"
    program.parent.mkdir()
    program.write_text(f"#!/bin/sh\necho {help_text}\n")
    program.chmod(0o700)
    installer.install()
    assert jaeger.find_jaeger("jaeger")[1] == version
    assert installer.INSTALLED_JAEGER.exists() == (version == 1)


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_an_unfinished_download_leaves_nothing(installer, tmp_path, monkeypatch, is_interrupted):
    unpack = installer.run_step

    def fail(*_):
        unpack()
        raise KeyboardInterrupt if is_interrupted else installer.StepFailed("no route")

    monkeypatch.setattr(installer, "run_step", fail)
    advice = r"(?s)no route.*Connect to the network.*/download/"
    with pytest.raises(KeyboardInterrupt) if is_interrupted else pytest.raises(SystemExit, match=advice):
        installer.install()
    assert list(tmp_path.iterdir()) == []


def test_arm_gets_the_download_page(installer, monkeypatch):
    monkeypatch.setattr("platform.machine", lambda: "aarch64")
    with pytest.raises(SystemExit, match=r"(?s)aarch64.*/download/"):
        installer.install()


def test_a_step_shows_its_progress_and_raises_its_errors(load, tmp_path, monkeypatch, capsys):
    steps = load("steps")
    monkeypatch.setattr(steps, "PROGRESS_INTERVAL_S", 0.01)

    def describe(output):
        (tmp_path / output).touch()
        return output

    script = f"printf seen; until [ -e {tmp_path}/seen ]; do sleep 0.01; done; echo broken >&2; exit 1"
    with pytest.raises(steps.StepFailed, match=r"^broken$"):
        steps.run_step(["sh", "-c", script], describe)
    assert " s  seen\n" in capsys.readouterr().out


def test_a_half_installed_package_is_installed_again_and_counted(load, tmp_path, monkeypatch):
    packages = load("install_packages")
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
