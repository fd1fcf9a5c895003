"""`flashblocks ray config` in this editable installation. test_installed.py and tests/hosts run it from a wheel."""

import sys
from pathlib import Path

import pytest

from flashblocks.cli import launcher_file
from flashblocks.cli.main import main
from tests.cli.cluster_files import ROOT, load, yaml


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")


def test_file_is_that_of_the_checkout_with_absolute_paths():
    assert main(["ray", "config"]) == 0
    text = Path("cluster.yaml").read_text()
    expected = load("cluster.yaml")
    for target, source in expected["file_mounts"].items():
        expected["file_mounts"][target] = source if source.startswith("~") else str(ROOT.resolve() / source)
    assert yaml.safe_load(text) == expected
    assert text.count("# ADDRESS") == 3


@pytest.mark.parametrize("is_activated", [True, False])
def test_next_commands_can_be_pasted(is_activated, monkeypatch, capsys):
    programs = Path(sys.executable).parent
    monkeypatch.setenv("PATH", str(programs) if is_activated else "")
    assert main(["ray", "config", "my hosts.yaml"]) == 0
    prefix = "" if is_activated else f"{programs}/"
    assert f"\n  {prefix}flashblocks ray token\n  {prefix}ray up -y 'my hosts.yaml'\n" in capsys.readouterr().out


@pytest.mark.parametrize(("name", "reason"), [("cluster.yaml", "name another file"), ("no/file", "No such file")])
def test_refused_path_changes_nothing(name, reason, capsys):
    Path("cluster.yaml").write_text("my addresses")
    assert main(["ray", "config", name]) == 1
    assert reason in capsys.readouterr().err
    assert {path.name: path.read_text() for path in Path().iterdir()} == {"cluster.yaml": "my addresses"}


@pytest.mark.parametrize(("is_linked", "reason"), [(False, "lacks cluster.yaml"), (True, "--link-mode copy")])
def test_installation_that_cannot_be_deployed_gets_no_file(is_linked, reason, tmp_path, monkeypatch, capsys):
    package = tmp_path / "flashblocks"
    (package / launcher_file.PROJECT_FILES).mkdir(parents=True)
    if is_linked:
        (package / "__init__.py").symlink_to(ROOT / "flashblocks" / "__init__.py")
    monkeypatch.setattr(launcher_file, "PACKAGE", package)
    assert main(["ray", "config"]) == 1
    assert reason in capsys.readouterr().err
    assert not any(Path().iterdir())
