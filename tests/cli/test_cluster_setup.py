"""cluster-setup.sh, on a small tree and with a fake pip."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from flashblocks.actors.hosts.ray_probe import Mode
from flashblocks.actors.hosts.ray_tls import NodeTls

pytestmark = [pytest.mark.extended, pytest.mark.skipif(shutil.which("rsync") is None, reason="needs rsync")]

ROOT = Path(__file__).parents[2]
SCRIPT = ROOT / "cluster-setup.sh"
MODIFIED_AT = 1_700_000_000
# Each program fails if its arguments contain $FAILING.
PYTHON = """#!/bin/bash
[[ $1 == -m ]] && install -D "$0" "$3/bin/python" && mkdir -p "$3/lib/${0##*/}"
[[ $* == *$FAILING* ]] && exit 1
[[ $1 == --version ]] && exec echo "Python ${0##*/python}.1"
cp "$(dirname "$0")/pip" "$3/bin"
"""
PIP = """#!/bin/bash
[[ $* == *--no-deps* ]] && mkdir ~/flashblocks/build && rm -rf ~/installed
[[ $* == *$FAILING* ]] && exit 1
[[ $* == *"--require-hashes -r $HOME/flashblocks/requirements.lock" ]] && exit
[[ $* == *"--require-hashes -r $HOME/flashblocks/cli/install/pytest.lock" ]] && exec touch ~/pytest
cp -r ~/flashblocks/raft ~/installed && echo "the package is installed"
"""


class Host:
    """A home directory, which is updated as Ray's launcher would."""

    def __init__(self, directory: Path) -> None:
        self.home = directory / "home"
        self._sources = directory / "sources"
        for name in ("flashblocks", "bin"):
            (self.home / name).mkdir(parents=True)
        for name, text in (("python3.13", PYTHON), ("python3.14", PYTHON), ("python3.15", PYTHON), ("pip", PIP)):
            (self.home / "bin" / name).write_text(text)
            (self.home / "bin" / name).chmod(0o700)

    def run(self, command: str, failing: str = "no argument") -> str:
        variables = {"HOME": str(self.home), "PATH": f"{self.home}/bin:{os.defpath}", "FAILING": failing}
        return subprocess.check_output(["bash", "-c", command], env=variables, cwd=self.home, text=True)

    def update(self, tree: str, failing: str = "no argument") -> bool:
        """Install *tree* with cluster.yaml. Return whether the package was replaced."""
        modules = {f"only_in_{tree}.py": "", "shared.py": tree}
        files = {"pyproject.toml": "", SCRIPT.name: SCRIPT.read_text()}
        shutil.rmtree(self._sources, ignore_errors=True)
        (self._sources / "raft").mkdir(parents=True)
        for name, text in (files | {f"raft/{name}": text for name, text in modules.items()}).items():
            (self._sources / name).write_text(text)
            os.utime(self._sources / name, (MODIFIED_AT, MODIFIED_AT))
        config = yaml.safe_load((ROOT / "cluster.yaml").read_text())
        for target, source in config["file_mounts"].items():
            if source in (*files, "raft"):
                self.run(f"rsync -a {self._sources / source}{'' if source in files else '/'} {target}")
        output = "".join(self.run(command, failing) for command in config["setup_commands"])
        assert {path.name: path.read_text() for path in (self.home / "installed").iterdir()} == modules
        return "the package is installed" in output


def test_package_is_installed_only_when_the_tree_has_changed(tmp_path: Path) -> None:
    host = Host(tmp_path)
    assert [host.update(tree) for tree in "aab"] == [True, False, True]
    assert (host.home / ".bashrc").read_text().count("flashblocks/venv") == 1


@pytest.mark.parametrize("failing", ["--version", "-m venv", "--require-hashes", "--no-deps"])
def test_failed_step_ends_the_setup_and_is_repeated(failing: str, tmp_path: Path) -> None:
    host = Host(tmp_path)
    with pytest.raises(subprocess.CalledProcessError):
        host.update("a", failing=failing)
    assert not (host.home / ".bashrc").exists()
    assert host.update("a")


def test_environment_of_an_older_python_is_refused_and_left_unchanged(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.update("a")
    host.run("rm -r ~/.flashblocks/venv && python3.13 -m venv ~/.flashblocks/venv")
    list_files = "find .bashrc .flashblocks installed -printf '%p %C@\\n'"
    before = host.run(list_files)
    with pytest.raises(subprocess.CalledProcessError):
        host.update("b")
    refusal = host.run(f"! bash ~/flashblocks/.{SCRIPT.name} 2>&1")
    assert host.run(list_files) == before
    assert "needs Python 3.14" in refusal and "has python3.13" in refusal
    host.run(refusal.partition("On every host: ")[2].splitlines()[0])
    assert host.update("b")


@pytest.mark.parametrize("python", ["python3.13", "python3.15", "missing"])
def test_other_python_creates_no_environment_but_may_be_named_once_one_exists(python: str, tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.update("a")
    setup = f"bash ~/flashblocks/.{SCRIPT.name} {python} 2>&1"
    host.run(setup)
    host.run("rm -r ~/.flashblocks/venv")
    assert f"{python} is not Python 3.14" in host.run(f"! {setup}")
    assert not (host.home / ".flashblocks/venv").exists()


def test_same_tree_is_installed_again_after_a_failed_update_or_an_installation_by_hand(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.update("a")
    with pytest.raises(subprocess.CalledProcessError):
        host.update("b", failing="--no-deps")
    assert host.update("a")
    host.run("touch -d tomorrow ~/.flashblocks/venv/bin/flashblocks")
    assert host.update("a")


@pytest.mark.parametrize("failing", ["no argument", "pytest.lock"])
def test_only_the_head_gets_pytest_and_is_set_up_without_it_too(failing: str, tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.update("a")
    assert not (host.home / "pytest").exists()
    (host.home / "ray_bootstrap_config.yaml").touch()
    assert host.update("b", failing=failing)
    assert (host.home / "pytest").exists() == (failing != "pytest.lock")
    assert host.run(". ~/.bashrc && printenv RAY_AUTH_MODE") == "token\n"


def test_shells_get_the_tls_variables_once_ray_has_written_them(tmp_path: Path, monkeypatch) -> None:
    host = Host(tmp_path)
    host.update("a")
    host.update("b")
    show = ". ~/.bashrc && echo ${RAY_USE_TLS-unset} ${RAY_TLS_CA_CERT-}"
    assert host.run(show) == "unset\n"
    monkeypatch.setenv("HOME", str(host.home))
    node = NodeTls("127.0.0.1")
    node.record_mode(Mode.TLS)
    node.prepare_start({"RAY_AUTH_TOKEN": "ab"}, "")
    assert host.run(show) == f"1 {node.credentials}\n"
    assert host.run(f"export RAY_USE_TLS=0; {show}") == "0\n"
    assert (host.home / ".bashrc").read_text().count("|| .") == 1


def test_last_line_of_the_users_bashrc_stays_intact_without_a_newline(tmp_path: Path) -> None:
    host = Host(tmp_path)
    (host.home / ".bashrc").write_text("PATH=~/.flashblocks/venv/bin:$PATH\nexport EDITOR=vi")
    host.update("a")
    assert host.run(". ~/.bashrc && printenv EDITOR RAY_AUTH_MODE") == "vi\ntoken\n"


def test_read_only_bashrc_that_has_the_path_does_not_end_the_setup(tmp_path: Path) -> None:
    host = Host(tmp_path)
    (host.home / ".bashrc").symlink_to("/proc/self/environ")  # not even root can write it
    assert host.update("a", failing="a variable with the text flashblocks/venv")


def test_script_leaves_a_checkout_alone(tmp_path: Path) -> None:
    host = Host(tmp_path)
    shutil.copy(SCRIPT, host.home / "flashblocks")
    assert "run: make setup" in host.run(f"! bash ~/flashblocks/{SCRIPT.name} 2>&1")
    assert os.listdir(host.home / "flashblocks") == [SCRIPT.name]
