"""`flashblocks ray config` in this editable installation. test_installed.py and tests/hosts run it from a wheel."""

import shutil
import sys
from pathlib import Path

import pytest

from flashblocks.cli import launcher_file
from flashblocks.cli.main import main
from tests.cli.cluster_files import ROOT, load, yaml

TOKEN = "~/.ray/auth_token"


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.delenv("RAY_AUTH_TOKEN_PATH", raising=False)


def read_token(file):
    return Path(yaml.safe_load(Path(file).read_text())["file_mounts"][TOKEN]).expanduser().read_text()


def test_file_is_that_of_the_checkout_with_absolute_paths():
    assert main(["ray", "config"]) == 0
    text = Path("cluster.yaml").read_text()
    expected = load("cluster.yaml")
    for target, source in expected["file_mounts"].items():
        expected["file_mounts"][target] = source if source.startswith("~") else str(ROOT.resolve() / source)
    expected["cluster_name"] = name = yaml.safe_load(text)["cluster_name"]
    expected["file_mounts"][TOKEN] = f"~/.flashblocks/tokens/{name}"
    assert yaml.safe_load(text) == expected
    assert text.count("# ADDRESS") == 3


def test_each_file_has_its_own_name_and_a_private_token_outside_the_project():
    files = [Path(directory, "cluster.yaml") for directory in ("staging", "production")]
    for file in files:
        file.parent.mkdir()
        assert main(["ray", "config", str(file)]) == 0
    assert len({yaml.safe_load(file.read_text())["cluster_name"] for file in files}) == 2
    assert len(set(map(read_token, files))) == 2
    assert {path for path in Path().rglob("*") if path.is_file()} == set(files)
    assert not any(read_token(file) in file.read_text() for file in files)
    tokens = Path("~/.flashblocks/tokens").expanduser()
    assert {path.stat().st_mode & 0o077 for path in (tokens, *tokens.iterdir())} == {0}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_token_command_changes_only_the_token_of_the_file_that_it_is_given(encoding, capsys):
    assert main(["ray", "config", "own.yaml"]) == main(["ray", "config", "other.yaml"]) == 0
    shutil.copy(ROOT / "cluster.yaml", "shared.yaml")
    assert main(["ray", "token"]) == 0
    assert "flashblocks ray token FILE" in capsys.readouterr().err
    files = ("own.yaml", "other.yaml", "shared.yaml")
    for file in files:
        before = {each: read_token(each) for each in files}
        Path("saved.yaml").write_text(Path(file).read_text(), encoding=encoding, newline="\r\n")
        assert main(["ray", "token", "saved.yaml"]) == 0
        assert read_token(file) == before[file]
        assert main(["ray", "token", "--replace", "saved.yaml"]) == 0
        assert [each for each in files if read_token(each) != before[each]] == [file]


@pytest.mark.parametrize(
    ("text", "reason"), [("a: [", "not valid YAML"), ("", "name a launcher file"), ("file_mounts: {}", "mounts no ~/")]
)
def test_token_command_refuses_another_kind_of_file(text, reason, capsys):
    Path("cluster.yaml").write_text(text)
    assert main(["ray", "token", "cluster.yaml"]) == 1
    assert reason in capsys.readouterr().err
    assert not Path.home().exists()


def test_file_is_not_left_without_its_token(capsys):
    Path.home().touch()
    assert main(["ray", "config"]) == 1
    assert str(Path.home()) in capsys.readouterr().err
    assert not any(Path().iterdir())


@pytest.mark.parametrize("is_activated", [True, False])
def test_next_commands_can_be_pasted(is_activated, monkeypatch, capsys):
    programs = Path(sys.executable).parent
    monkeypatch.setenv("PATH", str(programs) if is_activated else "")
    assert main(["ray", "config", "my hosts.yaml"]) == 0
    prefix = "" if is_activated else f"{programs}/"
    assert f"\n  {prefix}ray up -y 'my hosts.yaml'\n" in capsys.readouterr().out


@pytest.mark.parametrize(("name", "reason"), [("cluster.yaml", "name another file"), ("no/file", "No such file")])
def test_refused_path_changes_nothing(name, reason, capsys):
    Path("cluster.yaml").write_text("my addresses")
    assert main(["ray", "config", name]) == 1
    assert reason in capsys.readouterr().err
    assert {path.name: path.read_text() for path in Path().iterdir()} == {"cluster.yaml": "my addresses"}
    assert not Path.home().exists()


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
